"""The rules of the clients, against scripted nodes: which node is asked next, and what the caller is told."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import msgspec
import pytest

from retinue import errors
from retinue.client.exchange import NotSent, Request, Response, ResponseLost
from retinue.client.router import KeyValue, Router, Steps, WriteReceipt
from retinue.client.watching import Watching
from retinue.errors import RetinueError

A, B, C = (f"http://10.0.0.{number}:8000" for number in (1, 2, 3))
STRANGER = "http://10.0.0.9:8000"
RECEIPT = {"version": 7, "committed": True, "acks": 2, "required_quorum": 2, "session": "1.7"}

DOWN, SILENT = NotSent("Connection refused"), ResponseLost("no answer came")
NO_LEADER, NO_QUORUM, UNKNOWN = (kind("No.") for kind in (errors.NoLeader, errors.NoQuorum, errors.QuorumTimeout))
BUSY, DISK_LOW = errors.Overloaded("No."), errors.DiskLowError("No.")
CONDITION = errors.ConditionFailed("No.", current=4)

Said = dict[str, Any] | Exception | Response


def leads(url: str) -> RetinueError:
    """The refusal of a follower that knows who leads."""
    return errors.NotLeader("Ask the leader.", leader=url)


def rules(*, token: bool = False, retry: bool = True) -> Router:
    return Router(f"{A},{B},{C}", shows_token=token, timeout_s=5, retry=retry)


def respond(said: Said) -> Response:
    if isinstance(said, Response):
        return said
    if isinstance(said, RetinueError):
        return Response(said.status, {}, msgspec.json.encode(said.problem()), 0.0)
    assert isinstance(said, dict)
    return Response(200, said.pop("headers", {}), msgspec.json.encode(said), 0.0)


def play(steps: Steps[Any], script: Sequence[Said]) -> tuple[Any, list[Request]]:
    """Let the nodes say this one after another; the result or the error of the operation, and what was asked."""
    asked: list[Request] = []
    try:
        asked.append(next(steps))
        for said in script:
            answer = steps.throw(said) if isinstance(said, NotSent | ResponseLost) else steps.send(respond(said))
            asked.append(answer)
    except StopIteration as end:
        return end.value, asked
    except RetinueError as error:
        return error, asked
    raise AssertionError(f"it asks on: {asked[-1]}")


def put(client: Router, **options: Any) -> Steps[WriteReceipt]:
    return client.put("color", "blue", **options)


def read(client: Router, level: str = "", token: str = "") -> Steps[KeyValue | None]:
    return client.get("color", read=level, min_version=token)


@pytest.mark.parametrize(
    ("script", "nodes", "pauses"),
    [
        ([RECEIPT], [A], []),
        ([leads(C), RECEIPT], [A, C], []),
        ([DOWN, leads(C), RECEIPT], [A, B, C], []),
        ([NO_LEADER, DOWN, RECEIPT], [A, B, C], []),
        # The old leader is dead and its followers still point to it; then B is promoted.
        ([DOWN, leads(A), leads(A), DOWN, RECEIPT], [A, B, C, A, B], [3]),
        # The old leader is cut off, or hangs, and C leads.
        ([NO_QUORUM, leads(C), RECEIPT], [A, B, C], []),
        ([DISK_LOW, leads(C), RECEIPT], [A, B, C], []),
        ([SILENT, leads(C), RECEIPT], [A, B, C], []),
        ([UNKNOWN, leads(A), leads(A), RECEIPT], [A, B, C, A], [3]),
        ([BUSY, BUSY, RECEIPT], [A, A, A], [1, 2]),
    ],
)
def test_a_write_finds_the_leader(script: list[Said], nodes: list[str], pauses: list[int]) -> None:
    client = rules()
    receipt, asked = play(put(client), [dict(said) if isinstance(said, dict) else said for said in script])
    assert (receipt.version, client.session) == (7, "1.7")
    assert [request.address.url for request in asked] == nodes
    assert [number for number, request in enumerate(asked) if request.pause_s] == pauses
    assert len({request.headers["Idempotency-Key"] for request in asked}) == 1
    # The next write goes to this leader at once.
    assert next(put(client)).address.url == nodes[-1]


@pytest.mark.parametrize(
    ("script", "kind"),
    [
        ([CONDITION], errors.ConditionFailed),
        ([errors.InvalidValue("No.")], errors.InvalidValue),
        ([DOWN, DOWN, DOWN], errors.Unreachable),
        ([DOWN, leads(A), leads(A)], errors.NoLeader),
        ([errors.NotLeader("No.")] * 3, errors.NotLeader),
        ([NO_QUORUM], errors.NoQuorum),
        ([SILENT], errors.QuorumTimeout),
        ([UNKNOWN], errors.QuorumTimeout),
    ],
)
def test_what_the_caller_is_told_without_retries(script: list[Said], kind: type[RetinueError]) -> None:
    error, asked = play(put(rules(retry=False)), script)
    assert type(error) is kind
    assert len(asked) == len(script)


@pytest.mark.parametrize("refusal", [CONDITION, errors.InvalidValue("No."), errors.Forbidden("No.")])
@pytest.mark.parametrize("doubt", [SILENT, UNKNOWN])
def test_no_refusal_is_definite_after_an_unknown_outcome(doubt: Said, refusal: Said) -> None:
    error, _ = play(put(rules()), [doubt, refusal])
    assert type(error) is errors.QuorumTimeout


def test_retries_end() -> None:
    client = Router(A, shows_token=False, timeout_s=0.2, retry=True)
    error, asked = play(put(client), [BUSY] * 9)
    assert type(error) is errors.Overloaded
    # No time passes here: only the pause that would outlast the time limit ends the operation.
    assert len(asked) < 6
    assert all(0 < request.pause_s <= 0.2 for request in asked[1:])
    late = Router(f"{A},{B}", shows_token=False, timeout_s=0, retry=True)
    error, asked = play(put(late), [SILENT])
    assert type(error) is errors.QuorumTimeout
    assert len(asked) == 1
    late = Router(f"{A},{B}", shows_token=False, timeout_s=0.01, retry=True)
    error, _ = play(put(late), [NO_QUORUM, leads(A)])
    assert type(error) is errors.NoQuorum


def test_a_token_goes_only_to_named_nodes() -> None:
    error, asked = play(put(rules(token=True, retry=False)), [leads(STRANGER), leads(STRANGER), DOWN])
    assert type(error) is errors.NotLeader
    assert STRANGER in error.detail
    assert [request.address.url for request in asked] == [A, B, C]
    hurried = Router(f"{A},{B}", shows_token=True, timeout_s=0.02, retry=True)
    error, _ = play(put(hurried), [UNKNOWN, leads(STRANGER)])
    assert type(error) is errors.QuorumTimeout
    # B is a proxy of the leader.
    receipt, asked = play(put(rules(token=True)), [leads(STRANGER), dict(RECEIPT)])
    assert (receipt.version, asked[-1].address.url) == (7, B)
    _, asked = play(put(rules()), [leads(STRANGER), dict(RECEIPT)])
    assert asked[-1].address.url == STRANGER


def test_reads_carry_the_newest_session() -> None:
    client = rules()
    play(put(client), [dict(RECEIPT)])
    found = {"key": "color", "value": "blue", "version": 9, "headers": {"retinue-session": "2.9"}}
    value, asked = play(read(client), [DOWN, found])
    assert (value.value, value.version, client.session) == ("blue", 9, "2.9")
    assert [(request.address.url, request.path) for request in asked] == [
        (A, "/kv/color?min_version=1.7"),
        (B, "/kv/color?min_version=1.7"),
    ]
    absent, asked = play(read(client), [errors.KeyNotFound("No.", session="2.8")])
    assert (absent, client.session) == (None, "2.9")
    assert asked[0].address.url == B
    assert next(read(client, "strong")).path == "/kv/color?read=strong"
    # The token of another client counts where it is newer than what this client has seen.
    assert next(read(client, token="3.10")).path == "/kv/color?min_version=3.10"
    assert next(read(client, token="1.4")).path == "/kv/color?min_version=2.9"


def test_a_write_that_may_be_lost_is_not_waited_for() -> None:
    client = rules()
    play(put(client, w=0), [{**RECEIPT, "committed": False}])
    assert client.session == ""


def test_a_list_has_the_writes_of_its_client() -> None:
    client = rules()
    play(put(client), [dict(RECEIPT)])
    item = {"key": "b", "value": "/w==", "encoding": "base64", "version": 7}
    old: Said = {"items": [], "next": None, "version": 6}
    new: Said = {"items": [item], "next": "b", "version": 7}
    last = {"items": [{"key": "c", "value": 1, "version": 3}], "next": None, "version": 8}
    listing, asked = play(client.scan("p/"), [old, new, last])
    assert [(item.key, item.value) for item in listing] == [("b", b"\xff"), ("c", 1)]
    assert (listing.next, listing.version) == (None, 8)
    assert [request.path for request in asked] == [
        "/kv?prefix=p%2F&limit=1000",
        "/kv?prefix=p%2F&limit=1000&read=committed&min_version=7",
        "/kv?prefix=p%2F&after=b&limit=1000",
    ]


def test_nothing_is_older_than_a_list_that_was_read() -> None:
    client = rules()
    first: Said = {"items": [{"key": "a", "value": 1, "version": 3}], "next": "a", "version": 9}
    old: Said = {"items": [], "next": None, "version": 6}
    last: Said = {"items": [], "next": None, "version": 9}
    _, asked = play(client.scan(), [first, DOWN, old, last])
    assert [request.path for request in asked[1:]] == ["/kv?after=a&limit=1000"] * 2 + [
        "/kv?after=a&limit=1000&read=committed&min_version=9"
    ]
    assert next(read(client)).path == "/kv/color?min_version=9"


def test_a_stale_list_of_a_replaced_leader_is_not_accepted() -> None:
    client = rules()
    play(put(client), [dict(RECEIPT)])
    stale: Said = {"items": [], "next": None, "version": 6}
    fresh: Said = {"items": [{"key": "color", "value": "blue", "version": 7}], "next": None, "version": 7}
    listing, asked = play(client.scan(), [stale, stale, leads(C), fresh])
    assert (len(listing), asked[-1].address.url) == (1, C)


@pytest.mark.parametrize("status", [500, 502, 503, 504, 520])
@pytest.mark.parametrize("body", [b"", b"<html>Bad Gateway</html>", b'{"message": "no healthy upstream"}'])
def test_a_5xx_of_a_proxy_is_a_lost_response(status: int, body: bytes) -> None:
    failed = Response(status, {}, body, 0.0)
    assert type(play(put(rules(retry=False)), [failed])[0]) is errors.QuorumTimeout
    assert type(play(read(rules(retry=False)), [failed] * 3)[0]) is errors.Unreachable
    receipt, asked = play(put(rules()), [failed, dict(RECEIPT)])
    assert receipt.version == 7
    assert asked[0].headers["Idempotency-Key"] == asked[1].headers["Idempotency-Key"]


@pytest.mark.parametrize(
    "said",
    [Response(200, {}, b'{"status":"succ', 0.0), {"ok": True}, RetinueError("This node failed.", outcome="unknown")],
    ids=["cut short", "another server", "internal error"],
)
def test_a_write_without_a_receipt_has_an_unknown_outcome(said: Said) -> None:
    assert type(play(put(rules(retry=False)), [said])[0]) is errors.QuorumTimeout


def test_a_late_response_of_the_old_cluster_does_not_bring_it_back() -> None:
    client = rules()
    play(put(client), [{**RECEIPT, "headers": {"retinue-cluster": "old"}}])
    late = put(client)
    next(late)
    play(put(client), [{**RECEIPT, "version": 2, "session": "1.2", "headers": {"retinue-cluster": "new"}}])
    with pytest.raises(StopIteration):
        late.send(respond({**RECEIPT, "session": "1.8", "headers": {"retinue-cluster": "old"}}))
    request = next(read(client))
    assert (request.path, request.headers) == ("/kv/color?min_version=1.2", {"retinue-cluster": "new"})


def test_a_session_that_the_leader_has_lost_starts_again() -> None:
    client = rules()
    play(put(client), [{**RECEIPT, "headers": {"retinue-cluster": "same"}}])
    unknown = errors.Conflict("No.", cluster="same", last_version=8, session="1.8")
    assert type(play(read(client, token="1.99"), [unknown])[0]) is errors.Conflict
    assert client.session == "1.7"
    lost = errors.Conflict("No.", cluster="same", last_version=5, session="2.5")
    found, asked = play(read(client), [lost, {"key": "color", "value": "red", "version": 3}])
    assert (found.value, asked[-1].path) == ("red", "/kv/color?min_version=2.5")


def event(version: int, key: str, value: object = None, *, last: bool = True) -> bytes:
    data = {"key": key, "version": version, "epoch": 1} | ({} if value is None else {"value": value})
    name = b"delete" if value is None else b"put"
    return (b"id: %d\n" % version if last else b"") + b"event: %b\ndata: %b\n\n" % (name, msgspec.json.encode(data))


STREAM = Response(200, {"content-type": "text/event-stream"}, b"", 0.0)


def test_a_watch_delivers_every_change_of_a_key_in_one_version_once() -> None:
    watching = Watching(rules(), "", None)
    play(watching.connect(), [{"items": [], "next": None, "version": 4}, STREAM])
    begun = event(5, "k", 1, last=False) + event(5, "k", last=False) + event(5, "k", 2, last=False)
    assert watching.feed(begun) == []
    _, asked = play(watching.connect(), [STREAM])
    assert asked[0].path == "/watch?since=4"
    changes = watching.feed(begun + event(5, "k", 3))
    assert [(change.value, change.deleted) for change in changes] == [(1, False), (None, True), (2, False), (3, False)]


def test_a_watch_shows_nothing_older_than_a_later_page_of_its_list() -> None:
    watching = Watching(rules(), "", None)
    first: Said = {"items": [{"key": "a", "value": 0, "version": 1}], "next": "a", "version": 4}
    play(watching.connect(), [first, {"items": [], "next": None, "version": 7}, STREAM])
    changes = watching.feed(event(5, "b", 1) + event(6, "a", 1) + event(7, "b") + event(8, "b", 2))
    assert [(change.key, change.version) for change in changes] == [("a", 6), ("b", 8)]


def test_a_change_of_one_node_goes_nowhere_else() -> None:
    client = rules()
    error, asked = play(client.request("PATCH", "/config", {"loss": 0}), [DOWN])
    assert type(error) is errors.Unreachable
    assert [request.address.url for request in asked] == [A]
    status, asked = play(client.request("GET", "/status", None, 0.5), [DOWN, {"role": "leader"}])
    assert status == {"role": "leader"}
    assert (asked[-1].address.url, asked[-1].timeout_s) == (B, 0.5)


@pytest.mark.parametrize(
    "begin",
    [
        lambda: Router(" , ", shows_token=False, timeout_s=1, retry=True),
        lambda: next(rules().request("PUT", "/kv/a b")),
        lambda: next(rules().request("GET", "/kv/a\r\nX-Other:1")),
        lambda: next(rules().request("GET", "kv")),
        lambda: next(put(rules(), if_version=1, if_absent=True)),
        lambda: next(put(rules(), request_id="a\nb")),
        lambda: next(rules().scan(limit=0)),
        lambda: next(rules().scan("\udcff")),
        lambda: next(read(rules(), token="\udcff")),
        *(lambda value=value: next(rules().batch({"k": value})) for value in (float("nan"), object(), "\udcff", 1j)),
    ],
)
def test_bad_usage_is_told_before_anything_is_sent(begin: Callable[[], object]) -> None:
    with pytest.raises(RetinueError) as refused:
        begin()
    assert refused.value.exit_code == errors.EXIT_USAGE
