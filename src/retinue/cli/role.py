"""The role of a node whose settings name none.

The exercise gives its followers only a `follower_id`. Earlier releases made such a node a leader, and one that has
data as a leader stays one.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from retinue.errors import DataDirError, StoreDamaged
from retinue.node.storage.inspecting import stored_state
from retinue.plumbing.settings import DATA_PARENT, Settings, collect


def load_with_role(flags: Mapping[str, object], environ: Mapping[str, str], toml_path: Path | None = None) -> Settings:
    """Load a node's settings. A node with a `follower_id`, and neither a role nor followers, becomes a follower.

    The exception is a node whose data is that of a leader. It stays a leader, with a warning.
    """
    values, sources = collect(flags, environ, toml_path)
    if "role" in values or values.get("followers") or values.get("follower_id", "") in ("", "leader"):
        return Settings(**values, sources=sources)
    if not _has_led(values):
        return Settings(**values, role="follower", sources=sources)
    settings = Settings(**values, sources=sources)
    settings.warnings.append(
        f"{sources['follower_id']} is ignored, because {settings.data_dir} has the data of a leader. To make this node "
        "a follower, give it an empty data directory. To keep it as a leader, set ROLE=leader."
    )
    return settings


def _has_led(values: Mapping[str, Any]) -> bool:
    """Whether the data directory holds a leader's data, from which a node can start without the setting `followers`."""
    if values.get("memory") or ("data_dir" not in values and (DATA_PARENT / values["follower_id"]).exists()):
        return False
    data_dir = values.get("data_dir", DATA_PARENT / "leader")
    try:
        hard = stored_state(data_dir)
    except StoreDamaged:
        if "data_dir" in values:
            return False  # As a follower, the node keeps the files and waits for a member that has the data.
        raise DataDirError(
            f"{data_dir} is damaged, and may have the data of this node: set ROLE=leader if it has, and ROLE=follower "
            "otherwise."
        ) from None
    if hard is None or hard.name != "leader" or not hard.cluster_id:
        return False
    # The default directory may also be that of this follower's own leader.
    return "data_dir" in values or hard.nodes == 1 or bool(hard.configuration and hard.configuration.roster)
