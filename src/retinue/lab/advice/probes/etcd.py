"""etcd probe: delete a key that does not exist.

Every member logs it like a write, but it changes no key and no revision. A linearizable read would be faster than a
write, because it does not wait for the disk.

A write waits for a majority. The quorum changes only with the cluster size, and its latency then depends on where the
members are. So each usual size is a choice, but only the current one has latencies. The leader reports the round-trip
times to the members.
"""

import asyncio
import math
import os
import re
import secrets
import shlex
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from typing import Any
from urllib.parse import SplitResult, unquote

from retinue.client.exchange import tls_context
from retinue.errors import ClusterError, QuorumTimeout, SettingsError, Unauthorized
from retinue.lab.advice.probes import NEVER_MS, PAUSE_S, TIMEOUT_MS, Choice, Probed, literal, rounds
from retinue.lab.targets.engines.etcd import Gateway, in_base64
from retinue.lab.urls import http_url

USUAL_MEMBERS = (3, 5, 7)

KEY_PREFIX = "retinue-lab-advice-"

NOTE = "These times hold for a light load, and for these members and this leader. Keep the number of members odd."


def present_certificate() -> None:
    """Load the certificates named in etcdctl's environment variables. Raises `SettingsError`."""
    context = tls_context()
    try:
        if authority := os.environ.get("ETCDCTL_CACERT"):
            context.load_verify_locations(authority)
        if certificate := os.environ.get("ETCDCTL_CERT"):
            context.load_cert_chain(certificate, os.environ.get("ETCDCTL_KEY"))
    except OSError as error:
        raise SettingsError(
            f"The files in ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY cannot be used: {error.strerror or error}."
        ) from None


async def probe(url: SplitResult, probes: int) -> Probed:
    """Probe the cluster whose leader is at `url`. Raises `ClusterError`, and `Unauthorized` for missing rights."""
    with closing(Gateway(http_url("--url", url.geturl()))) as leader:
        if url.username:
            await leader.log_in(unquote(url.username), unquote(url.password or ""))
        with _needing("the role root, without which this version does not show its status."):
            status = await leader.status()
            members = (await leader.request("/v3/cluster/member/list", {}))["members"]
        voters = [member for member in members if not member.get("isLearner")]
        _check(leader.url, status, voters)
        with _needing(f"this permission: etcdctl role grant-permission ROLE --prefix=true write {KEY_PREFIX}"):
            latencies_ms = await _probe(leader, probes)
        distances_ms, active = await leader.round_trips_ms(), await leader.active_peers()
    followers = [member for member in voters if member["ID"] != status["leader"]]
    down = [member for member in followers if active is not None and member["ID"] not in active]
    for member in down:
        distances_ms.pop(member["ID"], None)
    followers.sort(key=lambda member: (member in down, distances_ms.get(member["ID"], math.inf)))
    now = len(voters)
    withheld = _why_no_new_member(members, down, known=active is not None)
    return Probed(
        cluster=f"etcd {status['version']} at {leader.url}",
        choices=[
            Choice(size // 2, size, latencies_ms if size == now else [], spare=(size - 1) // 2 - len(down))
            for size in sorted({*USUAL_MEMBERS, now})
        ],
        replicas=[_name(member) for member in followers],
        distances_ms=[distances_ms.get(member["ID"]) for member in followers],
        settings=() if withheld else _lines(leader.url, members, needs_user=bool(url.username)),
        withheld=withheld,
        write_quorum=now // 2,
        note=NOTE,
    )


def _name(member: Mapping[str, Any]) -> str:
    return str(member.get("name") or f"{int(member['ID']):x}")


@contextmanager
def _needing(right: str) -> Iterator[None]:
    """Name the missing permission if etcd denies a request in the block."""
    try:
        yield
    except ClusterError as error:
        if "permission denied" not in error.detail:
            raise
        raise Unauthorized(f"{error.detail} The user needs {right}") from None


def _why_no_new_member(members: Sequence[Mapping[str, Any]], down: Sequence[Mapping[str, Any]], *, known: bool) -> str:
    """Why adding a member might not be safe now; empty if it is."""
    if down:
        return (
            f"The leader has no connection to {', '.join(map(_name, down))}; the table accounts for that. Repair or "
            "remove those members first: a new member can raise the majority."
        )
    if not known:
        return "The leader does not serve /metrics, so it is unknown whether all members run. The table assumes so."
    if learners := [_name(member) for member in members if member.get("isLearner")]:
        return f"The cluster has a learner already, {', '.join(learners)}: promote or remove it first."
    return ""


def _lines(url: str, members: Sequence[Mapping[str, Any]], *, needs_user: bool) -> tuple[tuple[str, str], ...]:
    """The `etcdctl` commands that add a member to the cluster, each with its purpose.

    The new member starts as a learner, because a voter that is not running could cost the majority.
    """
    tls = any(address.startswith("https:") for member in members for address in member.get("peerURLs", ()))
    etcdctl = f"etcdctl --endpoints={literal(shlex.quote(url))}{' --user=root' if needs_user else ''}"
    return (
        ("Add a member:", f"{etcdctl} member add NAME --learner --peer-urls={'https' if tls else 'http'}://HOST:2380"),
        ("When it runs, let it vote:", f"{etcdctl} member promote ID"),
    )


def _check(url: str, status: Mapping[str, Any], voters: Sequence[Mapping[str, Any]]) -> None:
    """Raise `ClusterError` if the member is not the leader, or the cluster rejects writes."""
    if alarms := re.findall(r"alarm:(\w+)", " ".join(status.get("errors", ()))):
        # With NOSPACE, deletions still work, so the probes would look normal.
        raise ClusterError(
            f"The etcd at {url} refuses writes because of the alarm {', '.join(sorted({*alarms}))}: remove its cause, "
            "then run etcdctl alarm disarm."
        )
    leader = status.get("leader", "0")
    if leader == status["header"]["member_id"]:
        return
    addresses = [address for member in voters if member["ID"] == leader for address in member.get("clientURLs", ())]
    known = addresses[0] if addresses else "which is currently unknown"
    raise ClusterError(f"The member at {url} does not lead: give the address of the leader, {known}.")


async def _probe(leader: Gateway, probes: int) -> list[float]:
    """Return the latency of each probe."""
    latencies_ms = []
    nothing = {"key": in_base64(f"{KEY_PREFIX}{secrets.token_hex(8)}")}
    for _ in rounds(probes):
        begun_s = time.perf_counter()
        try:
            await leader.request("/v3/kv/deleterange", nothing, TIMEOUT_MS / 1000)
            latencies_ms.append((time.perf_counter() - begun_s) * 1000)
        except QuorumTimeout:
            latencies_ms.append(NEVER_MS)
        await asyncio.sleep(PAUSE_S)
    return latencies_ms
