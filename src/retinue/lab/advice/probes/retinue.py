"""retinue probe: write one key with every quorum, and delete it at the end."""

import os
import secrets
import shlex
import time
from urllib.parse import SplitResult

from retinue import tokens
from retinue.client.asynchronous import AsyncClient
from retinue.errors import ClusterError, KeyNotFound, QuorumTimeout, RetinueError
from retinue.lab.advice.probes import LIGHT_LOAD, NEVER_MS, TIMEOUT_MS, Probed, literal, probe_each
from retinue.lab.reports.invocation import as_typed
from retinue.lab.urls import http_url


async def probe(url: SplitResult, probes: int) -> Probed:
    """Probe the cluster whose leader is at `url`. Raises what the client raises, and `ClusterError`."""
    address = http_url("--url", url.geturl())
    async with AsyncClient(address, token=tokens.from_environment(), retry=False) as client:
        replicas, absent, write_quorum = await _followers(client, address)
        key = f"retinue-lab-advice-{secrets.token_hex(4)}"

        async def write(quorum: int) -> tuple[float, list[str]]:
            begun_s = time.perf_counter()
            try:
                receipt = await client.put(key, "", w=quorum, timeout_ms=TIMEOUT_MS)
            except QuorumTimeout:
                return NEVER_MS, []
            latency_ms = (time.perf_counter() - begun_s) * 1000
            return latency_ms, [follower["node"] for follower in receipt.answer["acked_by"]]

        try:
            choices, nearest = await probe_each(replicas, probes, write)
        finally:
            await _delete(client, key)
    line = literal(_config_command(address)) + " write_quorum={quorum}"
    with_token = ", with an admin token in RETINUE_TOKEN" if tokens.from_environment() else ""
    return Probed(
        cluster=f"the cluster at {address}",
        choices=choices,
        replicas=nearest,
        settings=() if absent else ((f"Change the write quorum{with_token}:", line),),
        withheld=f"The table leaves out {', '.join(absent)} (not live). Run this again when all followers are live."
        if absent
        else "",
        configured=write_quorum,
        write_quorum=write_quorum,
        note=LIGHT_LOAD,
    )


def _config_command(address: str) -> str:
    """The command that changes a setting of this cluster. It names the CA, which is no secret."""
    command = as_typed(f"retinue config --url {shlex.quote(address)}")
    ca = os.environ.get("RETINUE_CA")
    return f"RETINUE_CA={shlex.quote(ca)} {command}" if ca else command


async def _followers(client: AsyncClient, address: str) -> tuple[list[str], list[str], int]:
    """The followers that can acknowledge writes now, the voters that cannot, and the write quorum."""
    status = await client.status()
    if status["role"] != "leader":
        leader = status["leader_url"] or "which is currently unknown"
        raise ClusterError(f"The node at {address} does not lead: give the address of the leader, {leader}.")
    followers = [each["name"] for each in status["followers"] if each["voter"] and each["state"] == "live"]
    if not followers:
        raise ClusterError(f"The leader at {address} has no follower that is up to date: there is nothing to wait for.")
    absent = [each["name"] for each in status["followers"] if each["voter"] and each["name"] not in followers]
    return followers, absent, status["write_quorum"]


async def _delete(client: AsyncClient, key: str) -> None:
    try:
        await client.delete(key)
    except KeyNotFound:
        pass  # no probe was written
    except RetinueError as error:
        raise ClusterError(f"Could not delete the probe key {key}: delete it yourself. {error.detail}") from None
