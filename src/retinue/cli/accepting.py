"""`retinue promote --accept-loss`: let a cluster's only node go on without the writes that it has lost."""

import argparse
import os
from contextlib import suppress
from pathlib import Path

from retinue.cli import output
from retinue.cli.changes import STALLED_S, waiting_for
from retinue.cli.options import option_value
from retinue.client.blocking import Client
from retinue.errors import BadRequest, ClusterError, Conflict, DataDirError, NotServing, Unreachable
from retinue.node.storage import consent
from retinue.node.storage.watermark import WATERMARK_NAME
from retinue.plumbing.parsing import path
from retinue.plumbing.platforms import require_posix
from retinue.plumbing.polling import Polls
from retinue.plumbing.processes import alive

_POLL_S = 0.05
_NEW_STORE = "the node to write its new store; `retinue doctor` names any obstacle"
_STALLED = "The loss is accepted, but the node does not go on yet: `retinue doctor` says why."


def accept_loss(parsed: argparse.Namespace) -> int:
    """Accept the loss that the node in `--data-dir` has reported. If that node runs, wait until it has acted on it."""
    require_posix("retinue promote --data-dir")
    if not parsed.accept_loss or parsed.url or parsed.home:
        raise BadRequest("--data-dir needs --accept-loss, and cannot be combined with --url or --home.")
    data_dir = option_value("--data-dir", parsed.data_dir, path).absolute()
    if not os.access(data_dir, os.R_OK | os.W_OK | os.X_OK):
        raise DataDirError(f"{data_dir} is no directory that this user can write: correct it, or run as its owner.")
    try:
        kept_version = consent.accept(data_dir)
    except OSError as error:
        raise DataDirError(f"{data_dir} cannot be written ({error.strerror}): run this command again.") from None
    if kept_version is None:
        _check_is_of_node(data_dir)
        message = (
            f"The node in {data_dir} has asked for no consent, so nothing was changed. A node looks for a loss at its "
            "start. If it then refuses to serve, do what its error says."
        )
    elif _await_node(data_dir):
        message = "The loss is accepted, and the node goes on."
    else:
        message = "The loss is accepted. The node goes on when you start it, or open its store."
    fields = {"status": "success", "message": message, "data_dir": str(data_dir), "kept_version": kept_version}
    return output.result(parsed, fields, lambda: output.print_line(message))


def await_reload(client: Client) -> None:
    """Wait until a node that has accepted its loss over HTTP passes its health check."""
    with waiting_for(_NEW_STORE):
        for _ in Polls(_POLL_S, STALLED_S):
            with suppress(NotServing, Unreachable):
                client.request("GET", "/health")
                return
    raise ClusterError(_STALLED)


def _check_is_of_node(data_dir: Path) -> None:
    if not any((data_dir / name).exists() for name in (WATERMARK_NAME, "lock")):
        raise Conflict(f"{data_dir} is not the data directory of a node: give the one that the node's error names.")


def _await_node(data_dir: Path) -> bool:
    """Wait until the node has opened its new store. Returns false if no node runs."""
    from retinue.node.storage.directory import lock_holder  # not at the top: Windows has no store

    if (node := lock_holder(data_dir)) is None:
        return False
    with waiting_for(_NEW_STORE):
        for _ in Polls(_POLL_S, STALLED_S):
            if not consent.is_pending(data_dir):
                return True
            if not alive(node):
                return False
    raise ClusterError(_STALLED)
