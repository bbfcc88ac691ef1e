"""A version names one value of one cluster: entity tags, session tokens and the cluster id."""

from __future__ import annotations

import pytest

from tests.serving import Served


@pytest.mark.parametrize(
    ("method", "condition", "deleted", "status"),
    [
        ("PUT", {"If-None-Match": "*"}, False, 412),
        ("PUT", {"If-Match": '"1"'}, False, 412),
        ("PUT", {"If-Match": "*"}, True, 412),
        ("DELETE", {"If-Match": '"1"'}, False, 412),
        ("DELETE", {}, True, 404),
    ],
)
def test_a_failed_condition_has_a_session_token(
    alone: Served, method: str, condition: dict[str, str], deleted: bool, status: int
) -> None:
    alone("PUT", "/kv/refused", b"first")
    last = alone("DELETE", "/kv/refused") if deleted else alone("PUT", "/kv/refused", b"second")
    refused = alone(method, "/kv/refused", b"third" if method == "PUT" else None, condition)
    assert refused.status == status
    assert refused.headers["Retinue-Session"] == refused.json()["session"] == last.json()["session"]
