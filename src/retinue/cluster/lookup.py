"""Finding the local cluster that runs, and the addresses that a subcommand uses."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path

from retinue.cluster.local import Cluster
from retinue.parsing import cleaned, path, unquoted
from retinue.platforms import IS_WINDOWS
from retinue.settings import PREFIX

DEFAULT_URL = "http://127.0.0.1:8000"
DEFAULT_DATA_DIR = Path(".retinue")
_CHECKOUT = Path(__file__).parents[3]


def data_dir_from(environ: Mapping[str, str]) -> str | Path:
    """The directory of the local cluster: from the environment, else the default."""
    given = (environ.get(name, "") for name in (f"{PREFIX}DATA_DIR", "DATA_DIR"))
    return next(filter(cleaned, given), DEFAULT_DATA_DIR)


def addresses(given: str | None, environ: Mapping[str, str]) -> tuple[str, ...]:
    """The node addresses that a subcommand uses. Its token is sent to no other address.

    They come from `given` (comma-separated), else from `RETINUE_URL`, else from the running local cluster: in the
    directory that the environment names, or in this program's checkout.
    """
    named = given or environ.get(f"{PREFIX}URL") or ""
    urls = tuple(_as_url(url) for text in re.split(r"[,;\s]+", unquoted(named)) if (url := unquoted(text)))
    if urls or (cluster := running_cluster(environ)) is None:
        return urls or (DEFAULT_URL,)
    return tuple(cluster.url(name) for name in sorted(cluster.names, key=lambda name: not cluster.running(name)))


def running_cluster(environ: Mapping[str, str]) -> Cluster | None:
    """The local cluster that subcommands use if they are given no address."""
    return _running(data_dir_from(environ)) or _running(_CHECKOUT / DEFAULT_DATA_DIR)


def _as_url(text: str) -> str:
    """Normalise an address to the form that nodes advertise, so that the two can be compared."""
    return (text if "://" in text else f"http://{text}").rstrip("/")


def _running(directory: str | Path) -> Cluster | None:
    """The cluster in this directory, if any of its nodes is running.

    The directory must belong to this user, because another user could put any address in it.
    """
    if IS_WINDOWS:
        return None
    try:
        data_dir = path(directory)
        owned = data_dir.stat().st_uid == os.getuid()
    except (OSError, ValueError):
        return None
    cluster = Cluster.load(data_dir) if owned else None
    return cluster if cluster is not None and any(map(cluster.running, cluster.names)) else None
