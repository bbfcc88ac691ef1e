"""Whether the local cluster or the default home is meant, if a machine has both and neither is named."""

from __future__ import annotations

import argparse
from contextlib import suppress
from pathlib import Path

from retinue.backup.reading import open_backup
from retinue.client.blocking import call
from retinue.cluster.local import Cluster
from retinue.cluster.lookup import DEFAULT_DATA_DIR
from retinue.core.origin import base_version, supersedes
from retinue.errors import RetinueError
from retinue.home import process
from retinue.home.files import Home

_MARKER = "precedes-home"
"""An empty file in a local cluster that a plain `stop` has stopped, so that a plain `start` starts it again."""


def local_cluster_precedes(parsed: argparse.Namespace, running: Cluster | None, home: Home) -> bool:
    """Whether a subcommand is about the local cluster, which is `running` unless it is stopped."""
    if running is None:
        return precedes_while_stopped()
    return parsed.subcommand != "backup" or not (_may_be_trial(running) or _is_of_home(parsed.file, running, home))


def precedes_while_stopped() -> bool:
    """Whether `start`, `restart`, `stop` and `logs` mean the local cluster, although it does not run."""
    return (DEFAULT_DATA_DIR / _MARKER).exists()


def record_stop(cluster: Cluster, *, has_preceded: bool) -> None:
    """Record whether `stop` has chosen this cluster by its precedence."""
    with suppress(OSError):
        if has_preceded:
            (cluster.data_dir / _MARKER).touch()
        else:
            (cluster.data_dir / _MARKER).unlink()


def _may_be_trial(cluster: Cluster) -> bool:
    """A trial of a restore must not end the backups of the real cluster."""
    cluster_id = _cluster_id(cluster)
    return not cluster_id or base_version(cluster_id) > 0


def _cluster_id(cluster: Cluster) -> str:
    for name in filter(cluster.running, cluster.names):
        with suppress(RetinueError):
            return str(cluster.request(name, "GET", "/status").checked().json_object["cluster_id"])
    return ""


def _is_of_home(file: str, cluster: Cluster, home: Home) -> bool:
    """Whether a file is an earlier backup of the home's cluster. If its node is down, any but the local one's is."""
    saved = ""
    with suppress(RetinueError, OSError):
        if file != "-" and Path(file).is_file():
            with open_backup(Path(file)) as reader:
                saved = reader.header.cluster_id
            status = call(process.own_url(home), "GET", "/status", token=home.operator_token(), ca=home.ca_file)
            present = str(status.checked().json_object["cluster_id"])
            return present == saved or supersedes(present, saved)
    return saved not in ("", _cluster_id(cluster))
