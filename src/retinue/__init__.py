"""retinue: a key-value store that one leader replicates to its followers, with a write quorum you choose.

The public API is `__all__` and the exceptions of `retinue.errors`; docs/python.md is its reference.
"""

from __future__ import annotations

import importlib
import sys
from typing import TYPE_CHECKING

from retinue._moved import OldPathFinder

if TYPE_CHECKING:
    from retinue.client.asynchronous import AsyncClient
    from retinue.client.blocking import Client
    from retinue.client.locks import AsyncLock, Lock
    from retinue.client.results import KeyValue, Listing, WriteReceipt
    from retinue.client.watching import KeyChange

__all__ = [
    "AsyncClient",
    "AsyncLock",
    "Client",
    "KeyChange",
    "KeyValue",
    "Listing",
    "Lock",
    "WriteReceipt",
    "__version__",
]
__version__ = "0.3.0"

_CLIENT_MODULES = {
    "AsyncClient": "asynchronous",
    "AsyncLock": "locks",
    "Client": "blocking",
    "KeyChange": "watching",
    "KeyValue": "results",
    "Listing": "results",
    "Lock": "locks",
    "WriteReceipt": "results",
}

sys.meta_path.insert(0, OldPathFinder())


def __getattr__(name: str) -> object:
    """Import the client on first use, so that importing the core brings in no sockets."""
    if name not in _CLIENT_MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"retinue.client.{_CLIENT_MODULES[name]}"), name)
