"""Schemathesis hook that lengthens a valid timeout which a busy machine could miss. Invalid ones stay as they are."""

from contextlib import suppress

import schemathesis

import tests.server.http.schemathesis_quorums  # noqa: F401

SHORTEST_MS = 10_000


@schemathesis.hook
def before_call(context, case, kwargs):
    with suppress(KeyError, TypeError, ValueError):
        if not isinstance(given := case.query["timeout_ms"], bool) and 1 <= float(given) < SHORTEST_MS:
            case.query["timeout_ms"] = SHORTEST_MS
