"""The operator's names of members, where output is for people."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any

from retinue.cluster.local import Cluster
from retinue.errors import RetinueError


def labels_of(members: Iterable[Mapping[str, Any]]) -> dict[str, str]:
    """The labels in `GET /members` or `GET /status`, by member name."""
    return {each["name"]: each["label"] for each in members if each.get("label")}


def local_labels(cluster: Cluster) -> dict[str, str]:
    """The labels in a local cluster. Only a member that was added can have one."""
    from retinue.storage.inspecting import stored_state  # not at the top: Windows has no store

    names = cluster.names if cluster.members_changed else ()
    for name in (running := [*filter(cluster.running, names)]):
        with suppress(RetinueError):
            return labels_of(cluster.request(name, "GET", "/members").checked().json_object["members"])
    for name in () if running else names:
        with suppress(RetinueError):
            if (hard := stored_state(cluster.node_dir(name))) is not None and hard.configuration is not None:
                return {member: each.label for member, each in hard.configuration.roster.items() if each.label}
    return {}
