"""Long steps (`core/long_steps.py`) on a link: an announcement must leave before the event loop is blocked.

It skips the link's queue, and simulated delays and loss. It cannot skip what the transport has buffered, or the rest
of a large frame, and only the event loop writes those. So a thread then sends it on a connection of its own too, as a
`Bypass`. That is signed for one link, and its number makes a replay useless.
"""

from __future__ import annotations

import hmac
import socket
import threading
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING

from retinue import clock
from retinue.core.events import FrameArriving, Received
from retinue.core.messages import LongStep
from retinue.links.frames import encode_frame
from retinue.links.handshake import HANDSHAKE_LIMIT_BYTES, HANDSHAKE_TIMEOUT_S, LONG_STEPS_PROTOCOL, Bypass

if TYPE_CHECKING:
    from ssl import SSLContext

    from retinue.links.link import Link
    from retinue.links.peers import Peers

REPEAT_FRACTION = 0.1
"""An announcement is repeated only after this part of its duration."""

ARRIVING_S = 0.1
"""The interval of `FrameArriving`."""

BYPASS_WAIT_S = 0.1
"""How long a step waits for the thread, which its calls into C could keep from running."""


class Announcements:
    """The announcements in both directions of one link."""

    def __init__(self, link: Link, peers: Peers) -> None:
        self.busy_until_s = 0.0
        """The peer may be silent until then."""
        self._link, self._peers = link, peers
        self._last = LongStep(0, 0, 0)
        self._repeat_s = self._arriving_s = 0.0
        self._received_number = 0
        self._thread: threading.Thread | None = None

    def send(self, step: LongStep) -> None:
        """Send an announcement or an end at once, unless the peer cannot use it or knows as much."""
        link, last, now_s = self._link, self._last, clock.node_s()
        is_understood = (link.protocol or 0) >= LONG_STEPS_PROTOCOL
        if not is_understood or link.is_closed or self._peers.network.cut(link.peer) or step.number < last.number:
            return
        if step.needs_dialed_link and not link.dialed:
            return
        self._last = step
        if (step.epoch, step.duration_ms) == (last.epoch, last.duration_ms) and now_s < self._repeat_s:
            return
        self._repeat_s = now_s + REPEAT_FRACTION * step.duration_ms / 1000
        # Only a large frame fills a link that the peer has dialed, and that frame follows its announcement.
        if not link.send_first(encode_frame(step)) and step.duration_ms and link.dialed:
            self._bypass(step)

    def _bypass(self, step: LongStep) -> None:
        if self._thread is not None and self._thread.is_alive():
            return
        credentials = self._peers.credentials
        frame = encode_frame(Bypass(self._peers.identity().name, step, self._proof(step)))
        tls = (credentials.for_dialing(), credentials.link_name) if credentials.tls else None
        address = self._link.remote, self._link.remote_port
        self._thread = threading.Thread(target=_send_alone, args=(address, tls, frame), name="bypass", daemon=True)
        with suppress(RuntimeError):  # The process may have no thread left.
            self._thread.start()
            self._thread.join(BYPASS_WAIT_S)

    def _proof(self, step: LongStep) -> bytes:
        link = self._link
        signed = b"bypass" + link.proof(link.secret, of_dialer=True) + encode_frame(step)
        return hmac.digest(link.secret, signed, "sha256")

    def accept(self, step: LongStep) -> bool:
        """Note what the peer has announced. False if that or a later one has arrived already."""
        if step.number <= self._received_number:
            return False
        self._received_number, self.busy_until_s = step.number, clock.node_s() + step.duration_ms / 1000
        return True

    def accept_bypass(self, bypass: Bypass) -> None:
        """Treat an announcement as if it had arrived on this link, if the peer has signed it for this link."""
        if hmac.compare_digest(bypass.proof, self._proof(bypass.step)) and self.accept(bypass.step):
            self._peers.on_received([Received(self._link.peer, bypass.step)])

    def large_frame_arriving(self) -> None:
        """Announce a step, because the frame will need one, and the peer's heartbeats get no response until then."""
        if self._link.last_received_s >= self._arriving_s:
            self._arriving_s = self._link.last_received_s + ARRIVING_S
            self._peers.before_long_step()
            self._peers.on_event(FrameArriving(self._link.peer))


def _send_alone(address: tuple[str, int], tls: tuple[SSLContext, str] | None, frame: bytes) -> None:
    """Connect, send one frame, and wait until the peer has closed the connection. A failure risks only an election."""
    with suppress(OSError), ExitStack() as stack:
        connection = stack.enter_context(socket.create_connection(address, HANDSHAKE_TIMEOUT_S))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls is not None:
            connection = stack.enter_context(tls[0].wrap_socket(connection, server_hostname=tls[1]))
        connection.sendall(frame)
        while connection.recv(HANDSHAKE_LIMIT_BYTES):
            pass
