"""The options that a run cannot apply to its target. Each is reported with the reason, so none is silently ignored."""

from collections.abc import Mapping
from typing import Any

from retinue.lab.options import NETWORK_FIELDS, ExperimentSettings
from retinue.lab.targets.contract import Target
from retinue.lab.targets.opening import Where


def unapplied(
    requested: Mapping[str, Any], settings: ExperimentSettings, where: Where, target: Target
) -> dict[str, str]:
    """Why each of the `requested` settings, from options or a preset, has no effect under the effective `settings`."""
    reasons = dict.fromkeys(_other_network(requested, settings), _why_other_network(settings, where))
    if requested.get("followers") != settings.followers:
        reasons["followers"] = f"the running cluster has {settings.followers}"
    if target.virtual:
        reasons["memory"] = "the simulator has its own model of a disk"
    elif where.url and requested.get("memory") != target.memory:
        reasons["memory"] = "a running server keeps the storage that it was started with"
    for name in ("quorum", "quorums"):
        if where.write_quorum and requested.get(name) != getattr(settings, name, None):
            reasons[name] = "--write-quorum takes its place"
    if settings.distribution in ("exponential", "lognormal") and not settings.has_spread:
        reasons.setdefault("distribution", "the delays have no range: give a larger --max-delay-ms")
    if settings.distribution == "fixed" and 0 < settings.min_delay_ms < settings.max_delay_ms:
        reasons.setdefault("min_delay_ms", "a fixed delay is that of --max-delay-ms")
    reasons = {name: why for name, why in reasons.items() if name in requested}
    if where.restart and not settings.other_server:
        reasons["restart"] = "retinue changes its write quorum without a restart"
    return reasons


def _other_network(requested: Mapping[str, Any], settings: ExperimentSettings) -> list[str]:
    """The requested settings of the network that are not in force."""
    # A cluster reports equal distances as one fixed delay.
    is_same = not settings.has_spread and {*requested.get("distances_ms", ())} == {settings.max_delay_ms}
    names = ("delivery",) if is_same else NETWORK_FIELDS
    return [name for name in names if name in requested and requested[name] != getattr(settings, name)]


def _why_other_network(settings: ExperimentSettings, where: Where) -> str:
    if where.engine:
        return "TCP delivers in order"
    if not settings.delay_known:
        return "this server's delay is unknown: state it with --max-delay-ms"
    return (
        f"the cluster has {settings.delays}, and changing that takes an admin token, or a restart of its nodes with "
        "MIN_DELAY and MAX_DELAY"
    )
