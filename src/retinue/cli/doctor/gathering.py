"""Asking the nodes: first the given addresses, then the members that they list."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, wait
from functools import partial
from typing import Any, TypeVar

import msgspec

from retinue.cli.doctor.reports import Failure, Links, Member, Report, Status
from retinue.client.blocking import call
from retinue.client.exchange import NotSent, Response, parse_address
from retinue.errors import Forbidden, RetinueError, SettingsError, Unauthorized, Unreachable

TIMEOUT_S = 2.0
MAX_ROUNDS = 4
"""A listed member may know a newer list."""

_PATHS = ("/status", "/config", "/links")
_T = TypeVar("_T")
_Timed = tuple[Response, float, float]


class Survey(msgspec.Struct, frozen=True):
    """The reports from one cluster."""

    reference: Report | None
    """The node that knows most: the leader, if it responds. `None` if no node responds."""
    members: list[Member]
    nodes: dict[str, Report]
    """The members that responded, by name."""
    others: dict[str, Report | Failure]
    """By URL: what gave no report, or that of no member."""

    def label(self, name: str) -> str:
        """The operator's name for a member, or else the cluster's."""
        return next((member.label for member in self.members if member.name == name), "") or name


def survey_cluster(urls: Sequence[str], token: str) -> Survey:
    """Ask all members. Raises `SettingsError` for an unusable address or CA."""
    results = _ask(dict.fromkeys((parse_address(url).url for url in urls), token))
    given = set(results)
    for _ in range(MAX_ROUNDS):
        survey = _arrange(results)
        unasked = {each.url for each in survey.members if each.name not in survey.nodes} - results.keys()
        if survey.reference is None or not unasked:
            break
        # A token goes to an address that the user did not give only if TLS verifies both the list and that node.
        is_verified = survey.reference.url.startswith("https://")
        tokens = {url: token if is_verified and url.startswith("https://") else "" for url in sorted(unasked)}
        results |= _ask(tokens, listed=True, withheld=bool(token))
    survey = _arrange(results)
    relevant = given | {member.url for member in survey.members}
    return msgspec.structs.replace(survey, others={url: each for url, each in survey.others.items() if url in relevant})


def _arrange(results: Mapping[str, Report | Failure]) -> Survey:
    """Take the cluster to which most nodes belong, and match its members with the reports."""
    reports = [each for each in results.values() if isinstance(each, Report)]
    if not reports:
        return Survey(None, [], {}, dict(results))
    clusters = Counter(each.status.cluster_id for each in reports if each.status.cluster_id)
    cluster_id = max(clusters, key=clusters.__getitem__, default="")
    ours = sorted((each for each in reports if each.status.cluster_id == cluster_id), key=_knowledge, reverse=True)
    members = ours[0].status.members or [Member(ours[0].status.node, ours[0].url)]
    nodes = {}
    for member in members:
        named = [each for each in ours if each.status.node == member.name and not each.status.removed]
        if named:
            nodes[member.name] = next((each for each in named if each.url == member.url), named[0])
    matched = {each.url for each in ours if each.status.node in nodes}
    matched -= {member.url for member in members if member.name not in nodes}
    others = {url: each for url, each in results.items() if url not in matched}
    return Survey(ours[0], members, nodes, others)


def _knowledge(report: Report) -> tuple[bool, int, bool, int]:
    status = report.status
    return not status.removed, status.epoch, status.node_type == "leader", status.trusted


def _ask(tokens: Mapping[str, str], *, listed: bool = False, withheld: bool = False) -> dict[str, Report | Failure]:
    """Ask these addresses concurrently, each with its token."""
    calls = {url: [_begin(partial(_get, url, path, token)) for path in _PATHS] for url, token in tokens.items()}
    wait([future for futures in calls.values() for future in futures], TIMEOUT_S)
    results: dict[str, Report | Failure] = {}
    for url, futures in calls.items():
        try:
            results[url] = _report(url, *futures)
        except TimeoutError:
            results[url] = Failure(url, f"No response within {TIMEOUT_S:g} s.")
        except Unreachable as error:
            results[url] = _unreachable(url, error)
        except (Unauthorized, Forbidden):
            cure = "Set RETINUE_TOKEN to a token that this node knows; the role read is enough."
            if withheld and not tokens[url]:
                cure = "Without TLS, the token is sent only to the addresses in --url: add this one."
            results[url] = Failure(url, "It needs a valid token.", cure)
        except RetinueError as error:
            if isinstance(error, SettingsError) and not listed:
                raise
            results[url] = Failure(url, error.detail, "Check the address, and the log of that node.")
        except (ValueError, msgspec.MsgspecError):
            results[url] = Failure(url, "The response is not that of a retinue node.", "Check the address.")
    return results


def _unreachable(url: str, error: Unreachable) -> Failure:
    """A failure with a remedy of its own, such as a certificate of another CA, is not that of a node that is down."""
    failure = error.__context__
    if not isinstance(failure, NotSent):
        return Failure(url, error.detail)
    remedy = "" if failure.remedy == NotSent("").remedy else f"{failure.remedy[0].upper()}{failure.remedy[1:]}."
    return Failure(url, f"No connection ({failure}).", remedy)


def _begin(function: Callable[[], _T]) -> Future[_T]:
    """Run a function in a daemon thread: a slow resolver or a trickling response must not delay the exit."""
    future: Future[_T] = Future()

    def run() -> None:
        try:
            future.set_result(function())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def _get(url: str, path: str, token: str) -> _Timed:
    asked_ms = time.time() * 1000
    # The longer timeout only ends the thread, so that a silent node always gets the same message.
    response = call(url, "GET", path, token=token, timeout_s=2 * TIMEOUT_S)
    return response, asked_ms, time.time() * 1000


def _report(url: str, status: Future[_Timed], config: Future[_Timed], links: Future[_Timed]) -> Report:
    response, asked_ms, responded_ms = status.result(0)
    own = msgspec.convert(response.checked().json(), Status)
    settings = msgspec.convert(config.result(0)[0].checked().json(), dict[str, Any])
    response = links.result(0)[0]
    probes = (
        [] if response.status == 404 else msgspec.convert(response.checked().json(), Links).links
    )  # an earlier release
    return Report(url, own, settings, probes, asked_ms, responded_ms)
