"""PostgreSQL probe: a WAL message, which standbys flush like a write but which touches no table.

The message is committed locally. `pg_stat_replication` is then polled for the standbys that have flushed it, which is
what a synchronous commit waits for. One probe covers all quorums, because it observes every standby.

No statement changes session state: behind a pooler such as PgBouncer, the application would inherit it.
"""

import asyncio
import re
import socket
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any
from urllib.parse import SplitResult

import psycopg
from psycopg.conninfo import conninfo_to_dict

from retinue.errors import ClusterError, SettingsError
from retinue.lab.advice.probes import (
    LIGHT_LOAD_AND_PROMOTION,
    NEVER_MS,
    PAUSE_S,
    RESPONSE_TIMEOUT_S,
    TIMEOUT_MS,
    Probed,
    every_quorum,
    rounds,
)
from retinue.lab.advice.probes.standby_names import Receiver, ReceiverKind, Replication
from retinue.lab.targets.engines.postgres import connect, execute

MIN_POLL_S = 0.0005
POLL_FRACTION = 0.05
"""The poll interval is this fraction of the time since the probe began, which keeps the relative error small."""

_RECEIVERS = """
SELECT pid, application_name, state, flush_lsn IS NOT NULL, replay_lsn IS NOT NULL,
  EXISTS (SELECT FROM pg_replication_slots WHERE active_pid = receiver.pid AND slot_type = 'logical')
FROM pg_stat_replication AS receiver ORDER BY application_name
"""

_SETTINGS = """
SELECT setting, current_setting('synchronous_commit'),
  source = 'command line' OR current_setting('allow_alter_system', true) IS NOT DISTINCT FROM 'off',
  ARRAY(SELECT DISTINCT split_part(item, '=', 2) FROM pg_db_role_setting, unnest(setconfig) AS item
        WHERE split_part(item, '=', 1) = 'synchronous_commit'),
  (SELECT source IN ('database', 'user', 'database user', 'client', 'session')
   FROM pg_settings WHERE name = 'synchronous_commit')
FROM pg_settings WHERE name = 'synchronous_standby_names'
"""

_MESSAGE = (
    "SELECT set_config('synchronous_commit', 'local', true), pg_logical_emit_message(true, 'retinue-lab-advice', '')"
)
"""The SQL statement of one latency probe, which writes an empty message to the WAL.

It sets `synchronous_commit` to `local` only for its own transaction.
"""


async def probe(url: SplitResult, probes: int) -> Probed:
    """Probe the primary at `url`. Raises `ClusterError`, and `SettingsError` for a URL that libpq cannot read."""
    address = f"postgresql://{url.netloc}{url.path}?{url.query}"  # `geturl` drops the slashes before an empty host
    given = _parameters(address)
    defaults: dict[str, object] = {"connect_timeout": RESPONSE_TIMEOUT_S}
    if "," in str(given.get("host", "")):
        defaults["target_session_attrs"] = "primary"
    options = {name: value for name, value in defaults.items() if name not in given}
    # psycopg would prepare repeated statements, which stay on a pooled server connection.
    async with await connect(address, prepare_threshold=None, **options) as connection:
        return await _probe_all(connection, probes)


def _parameters(address: str) -> Mapping[str, object]:
    """Parse a URL with libpq. Its error messages are dropped, because they quote parts of passwords."""
    with suppress(psycopg.Error, UnicodeError):
        given: Mapping[str, object] = conninfo_to_dict(address)
        if re.fullmatch(r"[\d,]*", str(given.get("port", ""))) and "@" not in str(given.get("host", "")):
            return given
    raise SettingsError(
        "--url is not a PostgreSQL URL that libpq can read: check its port and the names of its parameters, and "
        "percent-encode special characters in the password, such as %25 for % and %26 for &."
    )


async def _query(connection: Any, query: str, *values: object) -> list[Any]:
    """Run a statement and return its rows. Raises `ClusterError`, also on a timeout.

    The timeout shuts the socket down. Cancelling the task is not enough: psycopg would wait for the server to confirm.
    """
    expired = False

    def expire() -> None:
        nonlocal expired
        expired = True
        with suppress(OSError, psycopg.Error), socket.socket(fileno=socket.dup(connection.fileno())) as duplicate:
            duplicate.shutdown(socket.SHUT_RDWR)

    timer = asyncio.get_running_loop().call_later(RESPONSE_TIMEOUT_S, expire)
    try:
        return await execute(connection, query, *values)
    except ClusterError:
        if expired:
            raise ClusterError(
                f"PostgreSQL did not respond within {RESPONSE_TIMEOUT_S:g} s: check its load and the network."
            ) from None
        raise
    finally:
        timer.cancel()


async def _probe_all(connection: Any, probes: int) -> Probed:
    before = await _replication(connection)
    standbys = {standby.pid: standby.name for standby in before.standbys}
    latencies_ms: list[list[float]] = [[] for _ in range(len(standbys) + 1)]
    total_ms = dict.fromkeys(standbys, 0.0)
    for _ in rounds(probes):
        local_ms, flushed_ms = await _probe(connection, standbys)
        for quorum, latency_ms in enumerate([local_ms, *sorted(flushed_ms.values())]):
            latencies_ms[quorum].append(latency_ms)
        for pid, latency_ms in flushed_ms.items():
            total_ms[pid] += latency_ms
        await asyncio.sleep(PAUSE_S)
    after = await _replication(connection)
    if (after.standbys, after.setting) != (before.standbys, before.setting):
        raise ClusterError("The standbys or synchronous_standby_names changed during the probes: try again.")
    server, withheld = connection.info, after.why_no_line()
    return Probed(
        cluster=f"PostgreSQL {server.server_version // 10000} at {server.host}:{server.port}",
        choices=every_quorum(latencies_ms),
        replicas=[standbys[pid] for pid in sorted(standbys, key=total_ms.__getitem__)],
        settings=() if withheld else after.lines(),
        withheld=withheld,
        warnings=after.warnings(),
        write_quorum=after.write_quorum,
        configured=after.wanted.needed,
        lower_bound=after.level == "remote_apply",
        note=LIGHT_LOAD_AND_PROMOTION,
    )


async def _replication(connection: Any) -> Replication:
    """Read the primary's replication state. Raises `ClusterError` if no standby is visible."""
    ((in_recovery, user),) = await _query(connection, "SELECT pg_is_in_recovery(), quote_ident(current_user)")
    if in_recovery:
        raise ClusterError("This PostgreSQL server is a standby: give the address of its primary.")
    rows = await _query(connection, _RECEIVERS)
    if any(state is None for _, _, state, *_ in rows):
        raise ClusterError(f"{user} may not see the standbys: use another user, or run GRANT pg_monitor TO {user}.")
    ((setting, level, fixed, overrides, is_own_level),) = await _query(connection, _SETTINGS)
    receivers = [Receiver(pid, name, _role(*facts)) for pid, name, *facts in rows if facts[0] != "backup"]
    level = None if is_own_level else level
    replication = Replication(receivers=receivers, setting=setting, level=level, overrides=overrides, fixed=fixed)
    if not replication.standbys:
        others = f" It sends WAL only to {', '.join(map(str, receivers))}." if receivers else ""
        raise ClusterError(f"This PostgreSQL server has no connected standby: there is nothing to wait for.{others}")
    return replication


def _role(state: str, flushes: bool, replays: bool, logical: bool) -> ReceiverKind:
    if logical:
        return ReceiverKind.LOGICAL
    if state != "streaming":
        return ReceiverKind.STARTING
    return ReceiverKind.STANDBY if flushes and replays else ReceiverKind.ARCHIVER


async def _probe(connection: Any, standbys: Mapping[int, str]) -> tuple[float, dict[int, float]]:
    """Send one message; return the ms until it committed locally, and until each standby had flushed it."""
    begun_s = time.perf_counter()

    def elapsed_ms() -> float:
        return (time.perf_counter() - begun_s) * 1000

    await _query(connection, _MESSAGE)
    local_ms = elapsed_ms()
    flushed_ms = dict.fromkeys(standbys, NEVER_MS)
    lsn = (await _query(connection, "SELECT pg_current_wal_flush_lsn()::text"))[0][0]
    earlier_ms = local_ms
    while NEVER_MS in flushed_ms.values() and earlier_ms < TIMEOUT_MS:
        flushed = await _query(connection, "SELECT pid FROM pg_stat_replication WHERE flush_lsn >= %s::pg_lsn", lsn)
        polled_ms = elapsed_ms()
        for (pid,) in flushed:
            if flushed_ms.get(pid) == NEVER_MS:
                flushed_ms[pid] = (earlier_ms + polled_ms) / 2  # The standby flushed between the two polls.
        earlier_ms = polled_ms
        await asyncio.sleep(max(MIN_POLL_S, POLL_FRACTION * polled_ms / 1000))
    return local_ms, flushed_ms
