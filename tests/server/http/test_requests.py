"""Request parsing: paths, parameters and headers are validated strictly and decoded exactly once."""

import contextlib
from urllib.parse import urlencode

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from retinue.core.events import Condition
from retinue.errors import BadRequest
from retinue.plumbing.parsing import acknowledgements
from retinue.server.http.etags import matches
from retinue.server.http.schemas import ListQuery, ReadQuery, ReplicaQuery, WriteQuery
from tests.serving import Served, make_request


@given(st.dictionaries(st.sampled_from(["prefix", "after"]), st.text()))
def test_parameters_are_form_decoded(alone: Served, values: dict[str, str]) -> None:
    assert make_request(alone, query=urlencode(values)).query(ListQuery) == values


@pytest.mark.parametrize(
    ("schema", "query", "found"),
    [
        (WriteQuery, "", {}),
        (WriteQuery, "x=1&x=2&w=1&=&&y", {"w": 1}),
        (WriteQuery, "w=all&timeout_ms=6e4", {"w": "all", "timeout_ms": 60_000}),
        (WriteQuery, "w=majority&timeout_ms=1.5", {"w": "majority", "timeout_ms": 1.5}),
        (ReadQuery, "read=strong&min_version=2.7", {"read": "strong", "min_version": "2.7"}),
        (ListQuery, "after=null&limit=1000", {"after": "null", "limit": 1000}),
        (ReplicaQuery, "max_lag_ms=0", {"max_lag_ms": 0}),
    ],
)
def test_queries(alone: Served, schema: type[msgspec.Struct], query: str, found: dict[str, object]) -> None:
    assert make_request(alone, query=query).query(schema) == found


@given(st.binary(max_size=30), st.sampled_from([WriteQuery, ReadQuery, ListQuery]))
def test_any_query_is_read_or_refused(alone: Served, raw: bytes, schema: type[msgspec.Struct]) -> None:
    for name in schema.__struct_fields__:
        with contextlib.suppress(BadRequest):
            make_request(alone, query=f"{name}={raw.decode('latin-1')}").query(schema)


@pytest.mark.parametrize(("followers", "majority"), [(0, 0), (1, 1), (2, 1), (3, 2), (4, 2), (5, 3), (6, 3)])
def test_a_majority_of_all_nodes_counts_the_leader(followers: int, majority: int) -> None:
    assert acknowledgements("majority", followers) == majority
    assert majority + 1 > (followers + 1) / 2 >= majority
    assert acknowledgements("all", followers) == followers


@pytest.mark.parametrize(
    ("headers", "condition"),
    [
        ((), None),
        ((("If-Match", '"5"'),), Condition(versions=(5,))),
        ((("If-Match", "5"),), Condition(versions=(5,))),
        ((("If-Match", '"3", "4","5"'),), Condition(versions=(3, 4, 5))),
        ((("If-Match", 'W/"3"'),), Condition(versions=(3,))),
        ((("If-Match", '"a", W/"7", "8,9", "0", "0-0"'),), Condition(versions=(7, 0))),
        ((("If-Match", '"of another server"'),), Condition(versions=())),
        ((("If-Match", "*"),), Condition(present=True)),
        ((("If-None-Match", "*"),), Condition(absent=True)),
    ],
)
def test_conditions(alone: Served, headers: tuple[tuple[str, str], ...], condition: Condition | None) -> None:
    assert make_request(alone, *headers).condition() == condition


@pytest.mark.parametrize(
    "headers",
    [
        *[[("If-Match", text)] for text in ("a", '"1', '"1" "2"', '"1", *', "")],
        [("If-None-Match", '"1"')],
        [("If-Match", '"1"'), ("If-None-Match", "*")],
    ],
)
def test_bad_conditions_are_refused(alone: Served, headers: list[tuple[str, str]]) -> None:
    with pytest.raises(BadRequest):
        make_request(alone, *headers).condition()


def test_known_versions() -> None:
    for header, known in ((b'"1", W/"7"', True), (b"*", True), (b'W/"a,b","7"', True), (b'"77"', False)):
        assert matches(header, 7, 1, committed=True) is known


def test_request_ids(alone: Served) -> None:
    assert make_request(alone).request_id() == ""
    assert make_request(alone, ("Idempotency-Key", "a-1")).request_id() == "a-1"
    for text in ("", "a b", "x" * 256, "\u00e9", "a\tb"):
        with pytest.raises(BadRequest):
            make_request(alone, ("Idempotency-Key", text)).request_id()


def test_headers_that_must_be_unique(alone: Served) -> None:
    make_request(alone, ("Accept", "a"), ("Accept", "b")).check_headers()
    for name in ("Host", "Authorization", "Idempotency-Key", "If-Match", "Content-Type", "Origin"):
        with pytest.raises(BadRequest):
            make_request(alone, (name, "a"), (name, "a")).check_headers()


@pytest.mark.parametrize(
    ("accept", "preferred"),
    [
        ("application/octet-stream", True),
        ("application/json, application/octet-stream", False),
        ("application/octet-stream, application/json", True),
        ("application/json;q=0.5, application/octet-stream;q=0.9", True),
        ("application/octet-stream;q=0", False),
        ("application/octet-stream;q=x", False),
        ("*/*", False),
        ("application/octet-stream, */*;q=0.1", True),
    ],
)
def test_accept(alone: Served, accept: str, preferred: bool) -> None:
    assert make_request(alone, ("Accept", accept)).prefers("application/octet-stream") is preferred
