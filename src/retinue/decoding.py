"""Decoding with msgspec from several threads.

msgspec inspects a struct when it first decodes one. Before 0.23, a second thread that decodes the same struct meanwhile
finds half of the result, and crashes the process. A `Decoder` that a module creates on import is safe.
"""

import os
import threading
from typing import TypeVar

import msgspec

Schema = TypeVar("Schema")

_lock = threading.RLock()
_inspected: set[object] = set()

if hasattr(os, "register_at_fork"):  # A child must not inherit the lock from a thread that it does not have.
    os.register_at_fork(before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_lock.release)


def decodable(schema: Schema) -> Schema:
    """Return `schema` once msgspec has inspected it, so that any thread may pass it to `decode` or `convert`."""
    if schema not in _inspected:
        with _lock:
            msgspec.msgpack.Decoder(schema)
            _inspected.add(schema)
    return schema
