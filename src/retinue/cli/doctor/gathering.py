"""Collecting the nodes' reports: first from the given addresses, then from the members that they list."""

import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import Future, wait
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import msgspec

from retinue.cli.doctor.reports import Failure, Machine, NodeReport
from retinue.client.blocking import call
from retinue.client.dialing import wait_for_names
from retinue.client.exchange import NotSent, Response, parse_address
from retinue.client.trust import Ca
from retinue.cluster.home import addresses, process
from retinue.cluster.home.files import Home
from retinue.core.origin import supersedes
from retinue.errors import Forbidden, RetinueError, SettingsError, Unauthorized, Unreachable
from retinue.node.links.handshake import PROTOCOLS, UPGRADE_STEP
from retinue.plumbing.status import Links, MemberStatus, Status

TIMEOUT_S = 2.0
MAX_ROUNDS = 4
"""How many times newly listed members are queried. Each of them may know a newer list of members."""

_PATHS = ("/status", "/config", "/links")
_Timed = tuple[Response, float, float]


class Survey(msgspec.Struct, frozen=True):
    """The reports from one cluster."""

    reference: NodeReport | None
    """The report of the best-informed node, which is the leader if it responds. `None` if no node responds."""
    members: list[MemberStatus]
    nodes: dict[str, NodeReport]
    """The members that responded, by name."""
    others: dict[str, NodeReport | Failure]
    """By URL, the addresses that gave no report, and the reports of nodes that are not members."""
    machine: Machine | None = None
    """This machine, if the survey began at its home."""
    local_dir: str = ""
    """The directory of the local cluster, if that is the surveyed cluster; otherwise empty."""

    own: NodeReport | None = None
    """The report of this machine's node, whether or not that is a member."""
    waiting: dict[str, NodeReport] = {}
    """The reports of nodes that serve no data because their files are damaged. They are not in `nodes` or `others`.

    The key is the member name if that is known, and otherwise this machine's label or the node's address.
    """

    @property
    def has_homes(self) -> bool:
        """Whether the cluster was made by `init` and `join`, judging by its settings."""
        settings = {} if self.reference is None else self.reference.settings
        home = Home(Path(settings.get("data_dir") or "").parent)
        has_layout = Path(settings.get("peer_secret_file") or "") == home.secret_file
        is_like_home = has_layout and settings.get("tls") and settings.get("require_token")
        return self.machine is not None or bool(is_like_home and not self.local_dir)

    @property
    def reports(self) -> dict[str, NodeReport]:
        """The reports of all members that responded, including those that serve no data because of damaged files."""
        return self.waiting | self.nodes

    @property
    def leader(self) -> NodeReport | None:
        """The leader's report, if it has given one."""
        reference = self.reference
        return reference if reference is not None and self.nodes and reference.status.node_type == "leader" else None

    def url(self, name: str) -> str:
        """The address at which the cluster lists a member."""
        return next(member.url for member in self.members if member.name == name)

    def label(self, name: str) -> str:
        """The operator's label for a member, or its member name if it has no label."""
        return next((member.label for member in self.members if member.name == name), "") or name


def survey_home(home: Home, hints: Sequence[str] = (), token: str = "", home_option: str = "") -> Survey:
    """Collect the reports of this machine's node, of the members that its home lists, and of the nodes at `hints`."""
    identity, url = home.identity(), process.own_url(home)
    is_running = process.running(home) is not None
    lost = identity.address if addresses.is_address_gone(identity) else ""
    machine = Machine(identity.name, url, identity.url, is_running, identity.is_joining, lost, home_option)
    own_url = url if is_running and not lost else ""  # Otherwise another node may respond there.
    urls = [*filter(None, [own_url]), *home.member_urls(), *hints]
    survey = survey_cluster(urls, token or home.operator_token(), home.ca_file, own_url)
    # A damaged node may have forgotten its name, but its home still has it.
    if survey.own is not None and survey.own.is_waiting:
        own, listed = survey.own, (each.name for each in survey.members if each.label == identity.name)
        waiting = {name: each for name, each in survey.waiting.items() if each.url not in (own_url, identity.url)}
        name = next(listed, None) or _member_at(survey.members, identity.url) or identity.name
        survey = msgspec.structs.replace(survey, waiting=waiting if name in survey.nodes else waiting | {name: own})
    return msgspec.structs.replace(survey, machine=machine)


def survey_cluster(urls: Sequence[str], token: str, ca: Ca = None, own_url: str = "") -> Survey:
    """Collect the reports of the nodes at `urls` and of all members. Raises `SettingsError` for a bad address or CA."""
    results = _ask(dict.fromkeys((parse_address(url).url for url in urls), token), ca)
    given = set(results)
    for _ in range(MAX_ROUNDS):
        survey = _arrange(results, given)
        unasked = {each.url for each in survey.members if each.name not in survey.nodes} - results.keys()
        if survey.reference is None or not unasked:
            break
        # A token goes to an address that the user did not give only if TLS verifies both the list and that node.
        is_verified = survey.reference.url.startswith("https://")
        tokens = {url: token if is_verified and url.startswith("https://") else "" for url in sorted(unasked)}
        results |= _ask(tokens, ca, listed=True, withheld=bool(token))
    survey = _arrange(results, given)
    relevant = given | {member.url for member in survey.members}
    others, own = {url: each for url, each in survey.others.items() if url in relevant}, results.get(own_url)
    return msgspec.structs.replace(survey, others=others, own=own if isinstance(own, NodeReport) else None)


def _arrange(results: Mapping[str, NodeReport | Failure], given: Collection[str]) -> Survey:
    """Build a survey from the results by URL.

    A damaged node's list of members is used only if no intact member responds.
    """
    damaged = {url: each for url, each in results.items() if isinstance(each, NodeReport) and each.is_waiting}
    survey = _arrange_intact({url: each for url, each in results.items() if url not in damaged}, given)
    if damaged and not survey.nodes:
        best = max(damaged.values(), key=lambda each: len(each.status.members))
        members = best.status.members if len(best.status.members) > 1 else survey.members
        survey = msgspec.structs.replace(survey, reference=best, members=members)
    waiting = {_waiting_name(survey, each): each for each in damaged.values()}
    return msgspec.structs.replace(survey, waiting=waiting)


def _waiting_name(survey: Survey, report: NodeReport) -> str:
    """The member at a damaged node's address, or else that address. The node itself may have forgotten its name."""
    unmatched = [each for each in survey.members if each.name not in survey.nodes]
    name = _member_at(unmatched, report.url) or _member_at(unmatched, report.settings.get("advertise_url"))
    return name or urlsplit(report.url).netloc


def _member_at(members: Sequence[MemberStatus], url: str | None) -> str | None:
    return next((each.name for each in members if each.url == url), None)


def _arrange_intact(results: Mapping[str, NodeReport | Failure], given: Collection[str]) -> Survey:
    """Build a survey from the results of undamaged nodes, by matching the members of their cluster with the reports.

    That cluster is the one to which most nodes belong, or the one that has superseded it by `retinue recover`. It must
    have a node at a `given` address, because behind a tunnel the members' addresses may lead to another cluster.
    """
    reports = [each for each in results.values() if isinstance(each, NodeReport)]
    if not reports:
        return Survey(None, [], {}, dict(results))
    serving = [each for each in reports if each.status.cluster_id and not each.status.is_shut_out]
    clusters = Counter(each.status.cluster_id for each in serving or reports if each.status.cluster_id)
    current = [old for old in clusters if not any(supersedes(new, old) for new in clusters)]
    meant = {each.status.cluster_id for each in reports if each.url in given}
    related = [new for new in current if any(new == old or supersedes(new, old) for old in meant)]
    cluster_id = max(related or current, key=clusters.__getitem__, default="")
    ours = sorted((each for each in reports if each.status.cluster_id == cluster_id), key=_knowledge, reverse=True)
    members = ours[0].status.members or [MemberStatus(ours[0].status.node, ours[0].url)]
    if not cluster_id and len(members) == 1:  # A node without data knows neither the members nor its own name.
        return Survey(ours[0], [], {}, dict(results))
    ours, reference, nodes = [each for each in ours if not each.status.is_shut_out], ours[0], {}
    for member in members:
        named = [each for each in ours if each.status.node == member.name]
        if named:
            nodes[member.name] = next((each for each in named if each.url == member.url), named[0])
    matched = {each.url for each in ours if each.status.node in nodes}
    matched -= {member.url for member in members if member.name not in nodes}
    others = {url: each for url, each in results.items() if url not in matched}
    return Survey(reference, members, nodes, others)


def _knowledge(report: NodeReport) -> tuple[bool, int, bool, int]:
    status = report.status
    return not status.is_shut_out, status.epoch, status.node_type == "leader", status.trusted


def _ask(
    tokens: Mapping[str, str], ca: Ca, *, listed: bool = False, withheld: bool = False
) -> dict[str, NodeReport | Failure]:
    """Request the reports of these addresses concurrently. `tokens` maps each address to the token to send there."""
    wait_for_names(tokens)
    calls = {url: [_begin(partial(_get, url, path, token, ca)) for path in _PATHS] for url, token in tokens.items()}
    wait([future for futures in calls.values() for future in futures], TIMEOUT_S)
    results: dict[str, NodeReport | Failure] = {}
    for url, futures in calls.items():
        try:
            results[url] = _report(url, *futures)
        except TimeoutError:
            results[url] = Failure(url, f"No response within {TIMEOUT_S:g} s.", is_silent=True)
        except Unreachable as error:
            results[url] = _unreachable(url, error)
        except Unauthorized, Forbidden:
            cure = "Set RETINUE_TOKEN to a token that this node knows; the role read is enough."
            if withheld and not tokens[url]:
                cure = "Without TLS, the token is sent only to the addresses in --url: add this one."
            results[url] = Failure(url, "It needs a valid token.", cure)
        except RetinueError as error:
            if isinstance(error, SettingsError) and not listed:
                raise
            is_damaged = bool(error.fields.get("damaged"))
            cure = (
                "Run `retinue doctor` on its machine." if is_damaged else "Check the address, and the log of that node."
            )
            results[url] = Failure(url, error.detail, cure, is_damaged=is_damaged)
        except ValueError, msgspec.MsgspecError:
            results[url] = Failure(url, "The response is not that of a retinue node.", "Check the address.")
    return results


def _unreachable(url: str, error: Unreachable) -> Failure:
    """Convert a connection error to a `Failure`.

    Only an error with a specific remedy, such as a certificate of another CA, gets a cure. Any other counts as a node
    that is down.
    """
    failure = error.__context__
    if not isinstance(failure, NotSent):
        return Failure(url, error.detail)
    remedy = "" if failure.remedy == NotSent("").remedy else f"{failure.remedy[0].upper()}{failure.remedy[1:]}."
    return Failure(url, f"No connection ({failure}).", remedy)


def _begin[T](function: Callable[[], T]) -> Future[T]:
    """Run a function in a daemon thread: a trickling response must not delay the exit."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(function())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def _get(url: str, path: str, token: str, ca: Ca) -> _Timed:
    asked_ms = time.time() * 1000
    # The longer timeout only ends the thread, so that a silent node always gets the same message.
    response = call(url, "GET", path, token=token, ca=ca, timeout_s=2 * TIMEOUT_S)
    return response, asked_ms, time.time() * 1000


def _report(url: str, status: Future[_Timed], config: Future[_Timed], links: Future[_Timed]) -> NodeReport | Failure:
    response, asked_ms, responded_ms = status.result(0)
    fields = msgspec.convert(response.checked().json(), dict[str, Any])
    # Every release reports `takeover_quorum`, but the other fields of an old one may not suit `Status`.
    if "takeover_quorum" in fields and (fields.get("peer_protocol") or 0) < PROTOCOLS.oldest:
        return Failure(url, "Its release is too old.", UPGRADE_STEP, is_too_old=True)
    own = msgspec.convert(fields, Status)
    settings = msgspec.convert(config.result(0)[0].checked().json(), dict[str, Any])
    found = msgspec.convert(links.result(0)[0].checked().json(), Links)
    return NodeReport(url, own, settings, found.links, asked_ms, responded_ms, found.refused)
