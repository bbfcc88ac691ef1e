"""Logs the problems of a running node that need an operator, each once for as long as it lasts."""

import asyncio
import logging

from retinue.node.node import Node
from retinue.node.status.reports import are_jobs_paused, link_problems, why_not_serving
from retinue.node.status.tolerance import failures_survivable
from retinue.plumbing import clock
from retinue.plumbing.settings import START_GRACE_S
from retinue.plumbing.status import JOBS_PAUSED

log = logging.getLogger("retinue")

POLL_S = 3.0


async def log_problems(node: Node) -> None:
    """Run until cancelled. A problem is logged when two polls in a row find it, so a quick restart logs nothing.

    While the other members may still be starting, a problem with them is logged as information. If it lasts, it is
    logged again as a warning.
    """
    seen = _tolerance_warnings(node)
    logged = dict.fromkeys(seen, logging.WARNING)
    for warning in logged:
        log.warning("%s", warning)
    has_served = False
    while True:
        await asyncio.sleep(POLL_S)
        links = link_problems(node)
        reason = None if has_served else why_not_serving(node)
        has_served = reason is None
        if reason is not None:  # It has lasted since the start.
            links = [" ".join([reason, *links])]
            seen = seen + links
        is_starting = clock.node_s() < node.started_s + START_GRACE_S
        found = dict.fromkeys(links, logging.INFO if is_starting else logging.WARNING)
        found |= dict.fromkeys(_tolerance_warnings(node), logging.WARNING)
        if are_jobs_paused(node):
            found[JOBS_PAUSED] = logging.WARNING
        lasting = {problem: level for problem, level in found.items() if problem in seen}
        for problem, level in lasting.items():
            if logged.get(problem) != level:
                log.log(level, "%s", problem)
        seen, logged = list(found), lasting


def _tolerance_warnings(node: Node) -> list[str]:
    """The warning of a cluster that survives no failure, unless a new write quorum is about to take effect."""
    tolerance = failures_survivable(node)
    is_changing = node.replica.wanted_quorum not in (None, node.write_quorum)
    return [tolerance.warning] if tolerance and tolerance.warning and not is_changing else []
