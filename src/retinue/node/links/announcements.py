"""The announcements of long steps (`core/long_steps.py`) on a link.

An announcement skips the link's queue, and simulated delays and loss. Only the event loop can write to a link. So the
watcher process sends its announcements on connections of their own, each as a `Bypass`. That is signed for one link,
and its number makes a replay useless.
"""

import hmac
from typing import TYPE_CHECKING

from retinue.core.events import FrameArriving, Received
from retinue.core.messages import LongStep
from retinue.core.sizes import LARGE_BYTES
from retinue.node.links.frames import encode_frame
from retinue.node.links.handshake import Bypass, split_address
from retinue.plumbing import clock, resolver

if TYPE_CHECKING:
    from retinue.node.links.link import Link
    from retinue.node.links.peers import Peers
    from retinue.node.links.watcher_program import Target

REPEAT_FRACTION = 0.1
"""An announcement is repeated only after this part of its duration."""

ARRIVING_S = 0.1
"""The shortest time between two `FrameArriving` events of a link."""

PROOF_BYTES = 32


class Announcements:
    """The announcements in both directions of one link."""

    def __init__(self, link: Link, peers: Peers) -> None:
        self.busy_until_s = 0.0
        """The time until which the peer may be silent, because it has announced a long step."""
        self._link, self._peers = link, peers
        self._last = LongStep(0, 0, 0)
        self._repeat_s = self._arriving_s = self._large_frame_s = 0.0
        self._received_number = 0
        self._targets: tuple[object, list[Target]] = None, []  # cached, with their inputs

    def _carries(self, step: LongStep) -> bool:
        link = self._link
        is_usable = link.protocol is not None and not link.is_closed
        return is_usable and (link.dialed or not step.needs_dialed_link) and not self._peers.network.cut(link.peer)

    def send(self, step: LongStep) -> None:
        """Announce a long step, or its end, to the peer at once.

        Nothing is sent if the peer cannot use the announcement, or has just got the same one.
        """
        last, now_s = self._last, clock.node_s()
        if not self._carries(step) or step.number < last.number:
            return
        self._last = step
        if (step.epoch, step.duration_ms) == (last.epoch, last.duration_ms) and now_s < self._repeat_s:
            return
        self._repeat_s = now_s + REPEAT_FRACTION * step.duration_ms / 1000
        self._link.send_first(encode_frame(step))

    def targets(self, step: LongStep, address: str | None) -> list[Target]:
        """The targets by which the watcher process announces a long step to the peer at `address`, if any.

        The watcher looks up no names, so there is a target for each IP address at which the peer may listen.
        """
        if address is None or not self._carries(step):
            return []
        link, credentials = self._link, self._peers.credentials
        tls = credentials.for_watcher() if credentials.tls else None
        if link.dialed:
            remotes = [(link.remote, link.remote_port)]
        else:
            host, port = split_address(address)
            remotes = [(each.with_scope, port) for each in resolver.known_addresses(host)]
        sources = step, remotes, tls, link.secret
        if self._targets[0] != sources:
            frame = encode_frame(Bypass(self._peers.identity().name, step, bytes(PROOF_BYTES)))
            signed, unproven = self._signed(step), bytes(frame[:-PROOF_BYTES])
            self._targets = sources, [(remote, tls, link.secret, signed, unproven) for remote in remotes]
        return self._targets[1]

    def _signed(self, step: LongStep, *, is_own: bool = True) -> bytes:
        """The bytes that are signed to authenticate a `Bypass` frame with this announcement.

        They name the sender's end of the link, so that the frame cannot be reflected to its sender.
        """
        link = self._link
        return b"bypass" + link.proof(link.secret, of_dialer=link.dialed == is_own) + encode_frame(step)

    def accept(self, step: LongStep) -> bool:
        """Note the peer's announcement of a long step. Returns false if it, or a later one, has arrived already."""
        if step.number <= self._received_number:
            return False
        self._received_number, self.busy_until_s = step.number, clock.node_s() + step.duration_ms / 1000
        return True

    def accept_bypass(self, bypass: Bypass) -> None:
        """Treat an announcement as if it had arrived on this link, if the peer has signed it for this link."""
        proof = hmac.digest(self._link.secret, self._signed(bypass.step, is_own=False), "sha256")
        if hmac.compare_digest(bypass.proof, proof) and self.accept(bypass.step):
            self._link.last_received_s = clock.node_s()
            self._peers.on_received([Received(self._link.peer, bypass.step)])

    def frame_arriving(self, size_bytes: int) -> None:
        """Note that more bytes of an incomplete frame have arrived. The peer's heartbeats wait behind that frame.

        The arrival of a large frame also counts as a long step.
        """
        now_s = self._link.last_received_s
        if size_bytes >= LARGE_BYTES and now_s >= self._large_frame_s:
            self._large_frame_s = now_s + ARRIVING_S
            self._peers.on_large_frame()
        if now_s >= self._arriving_s:
            self._arriving_s = now_s + ARRIVING_S
            self._peers.on_event(FrameArriving(self._link.peer))
