"""Which a subcommand means: the node of a home, or the local cluster."""

from __future__ import annotations

import argparse
import os

from retinue.home.files import Home, default_home, named_home
from retinue.parsing import cleaned
from retinue.platforms import IS_WINDOWS
from retinue.settings import PREFIX


def chosen_home(parsed: argparse.Namespace, *, has_local_cluster: bool) -> Home | None:
    """The home that `--home` names; else, unless the local cluster is meant, that of `RETINUE_HOME` or the default.

    The local cluster is meant by its directory, which `run.sh` always gives. Without that it precedes only the default
    home.
    """
    if given := getattr(parsed, "home", None):
        return named_home(given)
    if names_local_cluster(parsed) and (has_local_cluster or not hasattr(parsed, "url")):
        return None
    if (home := named_home()) is not None:
        return home
    return default_home() if not (has_local_cluster or IS_WINDOWS) and default_home().exists() else None


def names_local_cluster(parsed: argparse.Namespace) -> bool:
    """Whether an argument or variable is given that only the local cluster has."""
    variables = (os.environ.get(name, "") for name in ("DATA_DIR", f"{PREFIX}DATA_DIR"))
    options = () if hasattr(parsed, "url") else ("data_dir", "follower_count", "node")
    return any(map(cleaned, variables)) or any(getattr(parsed, option, None) for option in options)
