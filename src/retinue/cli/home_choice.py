"""Which a subcommand means: the node of a home, or the local cluster."""

from __future__ import annotations

import argparse
import os
import shlex

from retinue.cli import output
from retinue.client.blocking import call
from retinue.cluster.local import DEFAULT_DATA_DIR, DEFAULT_URL, running_cluster
from retinue.errors import SettingsError, Unreachable
from retinue.home.files import ROOT_HOME, Home, default_home, named_home
from retinue.parsing import cleaned
from retinue.platforms import IS_WINDOWS
from retinue.settings import PREFIX

_PROBE_TIMEOUT_S = 2.0


def chosen_home(parsed: argparse.Namespace, *, has_local_cluster: bool) -> Home | None:
    """The home that `--home` names; else, unless the local cluster is meant, that of `RETINUE_HOME` or the default.

    The local cluster is meant by its directory, which `run.sh` always gives. One that merely exists never takes the
    place of the default home: while it runs, this raises `SettingsError`.
    """
    if given := getattr(parsed, "home", None):
        return named_home(given)
    if names_local_cluster(parsed) and (has_local_cluster or not hasattr(parsed, "url")):
        if not _has_cluster_option(parsed):
            note_passed_over("DATA_DIR is set")
        return None
    if (named := named_home()) is not None:
        return named
    if IS_WINDOWS or not (home := default_home()).exists():
        return None
    if has_local_cluster:
        cluster = running_cluster(os.environ)
        for_cluster = f"DATA_DIR={shlex.quote(str(cluster.data_dir if cluster else DEFAULT_DATA_DIR))}"
        if cluster is not None and parsed.subcommand != "backup":  # A trial restore must not end the real backups.
            raise SettingsError(
                f"This machine has a node, and a local cluster runs too. Give --home {shlex.quote(str(home.path))} for "
                f"the node, or set {for_cluster} for the local cluster."
            )
        output.note(f"This is about the node in {home.path}. For the local cluster, set {for_cluster}.")
    return home


def note_passed_over(reason: str) -> None:
    """If this machine has a node, say that the subcommand is not about it."""
    if not IS_WINDOWS and (home := named_home() or default_home()).exists():
        output.note(f"This is about the local cluster, because {reason}. For the node, give --home {home.path}.")


def check_no_hidden_home() -> None:
    """Raise `Unreachable` if a subcommand would try the default URL in vain, on a machine with root's node."""
    if IS_WINDOWS or not os.path.isdir(ROOT_HOME) or os.access(ROOT_HOME, os.X_OK):  # noqa: PTH112 - never raises
        return
    try:
        call(DEFAULT_URL, "GET", "/livez", timeout_s=_PROBE_TIMEOUT_S)
    except Unreachable:
        raise Unreachable(
            f"This machine's node is in {ROOT_HOME}, which this user cannot read: run this with sudo, or set "
            "RETINUE_URL to a line from `retinue token create`."
        ) from None


def names_local_cluster(parsed: argparse.Namespace) -> bool:
    """Whether an argument or variable is given that only the local cluster has."""
    variables = (os.environ.get(name, "") for name in ("DATA_DIR", f"{PREFIX}DATA_DIR"))
    return any(map(cleaned, variables)) or _has_cluster_option(parsed)


def _has_cluster_option(parsed: argparse.Namespace) -> bool:
    options = () if hasattr(parsed, "url") else ("data_dir", "follower_count", "node")
    return any(getattr(parsed, option, None) for option in options)
