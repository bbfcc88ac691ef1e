"""The rules by which the directory of a local cluster does not lose its tokens or TLS unnoticed."""

from collections.abc import Set
from pathlib import Path

from retinue.cluster.local import state as cluster_state
from retinue.cluster.local.identity import STATE_FILE
from retinue.cluster.local.supervisor import SECRET_FILE, Supervisor
from retinue.errors import SettingsError
from retinue.plumbing.settings import DEFINITIONS, FILES_BY_PROTECTION, PROTECTIONS


def check_known(data_dir: Path, given: Set[str], turn_on: str, turn_off: str) -> None:
    """Raise `SettingsError` if a store that has used tokens or TLS has lost the state file with its settings.

    Nothing is raised if `given`, the names of the caller's settings, includes one for tokens or TLS. Such a store is
    recognised by its secret file: only a cluster with tokens or TLS generates one. `turn_on` and `turn_off` are the
    caller's options for tokens and TLS, for the message.
    """
    if given & FILES_BY_PROTECTION.keys() or cluster_state.read(data_dir) is not None:
        return
    if (data_dir / SECRET_FILE).exists() and cluster_state.has_had_data(data_dir):
        raise SettingsError(
            f"The store in {data_dir} has used tokens or TLS, but its {STATE_FILE} with the settings is missing: give "
            f"them again, such as {turn_on}. To serve it without them, give {turn_off}."
        )


def of_subcommands(nodes: Supervisor) -> dict[str, str]:
    """The TLS and token settings that subcommands have turned on in a directory, beyond those of `LocalCluster`."""
    if (state := cluster_state.read(nodes.data_dir)) is None:
        return {}
    own = state.own_settings if nodes.is_embedded else {}
    kept = dict(state.application.subcommand_protections)
    for setting in DEFINITIONS:
        text = state.settings.get(setting.name)
        if setting.name in PROTECTIONS and text and text != own.get(setting.name) and setting.parse(text):
            kept[setting.name] = text
    return kept
