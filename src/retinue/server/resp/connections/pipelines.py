"""A connection's turn: it parses its input a chunk at a time, and starts the requests. `scheduler.py` gives turns."""

import logging
import math
from typing import TYPE_CHECKING

from retinue.plumbing import clock
from retinue.server.resp.commands.table import WRITE
from retinue.server.resp.connections import dispatch
from retinue.server.resp.connections.fast_path import GET_NAMES, SET_START_BYTES, SET_STARTS, try_gets, try_sets
from retinue.server.resp.connections.requests import CHUNK_BYTES, NO_INPUT, PEEK_BYTES

if TYPE_CHECKING:
    from retinue.server.resp.connections.connection import RespConnection

log = logging.getLogger(__name__)

QUEUE_LIMIT, INPUT_LIMIT_BYTES = 4096, 1 << 20
"""The numbers of requests and of bytes in flight above which no more input is parsed."""


def take_turn(connection: RespConnection, ends_s: float) -> None:
    """Parse and start requests until `ends_s`, or until one must wait."""
    requests = connection.requests
    backlog, parser = requests.backlog, requests.parser
    while not connection.closed:
        if backlog and backlog[0][0] in GET_NAMES and try_gets(connection):
            connection.scheduler.turn_ends_s = ends_s
        while backlog and dispatch.start(connection, backlog[0]):
            connection.scheduler.turn_ends_s = ends_s
            if backlog:  # Closing the connection empties the backlog.
                request = backlog.popleft()
                if connection.slots and not connection.closing:
                    connection.slots[-1].request = request
        if connection.closing or parser.error:
            requests.unparsed = NO_INPUT
        if backlog or not requests.unparsed or not _take_chunk(connection, ends_s):
            break
    if parser.foreign and not connection.transport.is_closing():
        # A cross-protocol request from a browser, or a client that expects TLS: none of it may run as a command.
        log.warning("a client at %s speaks %s on the Redis port: closed", connection.address, parser.foreign)
        connection.closing = True
        connection.abort()
    if connection.read_paused_at_s is not None and not connection.write_paused:
        connection.read_paused_at_s = clock.node_s()
        connection.resume_reading()
    if not (connection.slots or backlog or requests.unparsed):
        connection.schedule_flush()


def _take_chunk(connection: RespConnection, ends_s: float) -> bool:
    """Handle the next chunk of a connection's unparsed input. Returns false if the connection must wait.

    A pipeline of `SET`s starts on its fast path. Other requests are parsed, and join those that wait to start.
    """
    scheduler, requests, slots = connection.scheduler, connection.requests, connection.slots
    if not slots:
        requests.in_flight_bytes = requests.parser.buffered_bytes
    elif len(slots) > QUEUE_LIMIT or requests.in_flight_bytes > INPUT_LIMIT_BYTES:
        return False
    if clock.node_s() > scheduler.turn_ends_s:
        scheduler.wait_for_time(connection)
        return False
    if _is_at_set(connection) and not scheduler.is_stalled:
        # If the SETs stay unparsed, they can still take their fast path when the wait is over.
        if slots and (connection.has_barrier or scheduler.is_contended):
            return False
        if scheduler.allowance <= 0:
            scheduler.wait_for_window(connection)
            return False
        if not slots and try_sets(connection):
            return True
    requests.parse(CHUNK_BYTES if scheduler.allowance > 0 or scheduler.turn_ends_s < math.inf else PEEK_BYTES)
    if not requests.backlog:
        scheduler.turn_ends_s = ends_s
    return True


def _is_at_set(connection: RespConnection) -> bool:
    """Whether the unparsed input begins with a `SET` that would be submitted."""
    requests = connection.requests
    if bytes(requests.unparsed[:SET_START_BYTES]) not in SET_STARTS or requests.parser.buffered_bytes:
        return False
    return connection.role >= WRITE and not (connection.transaction.begun or connection.write_paused)
