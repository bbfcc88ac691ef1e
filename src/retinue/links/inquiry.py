"""Inquiries: two nodes exchange their standings (`core/standing.py`) on a connection that never becomes a link.

    acceptor  Challenge
    dialer    Inquiry(expected acceptor name, standing, nonce, proof)
    acceptor  Report(standing, proof)

Both standings are authenticated like a handshake. An inquiry displaces no link, and crosses the border of a cluster.

An acceptor that has a link to the caller's member first asks at that member's address. On a cloned machine, the
member's host name may resolve to the clone itself, so only another node can find the original.

A caller with a former secret (`node/admin/former_secrets.py`) is not believed. If its cluster is superseded, it gets
the id of the successor, and nothing else.
"""

from __future__ import annotations

import asyncio
import hmac
import secrets
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, cast

import msgspec

from retinue.core.origin import supersedes
from retinue.core.standing import Standing
from retinue.links.frames import FrameError, FrameReader, encode_frame
from retinue.links.handshake import (
    HANDSHAKE_LIMIT_BYTES,
    HANDSHAKE_TIMEOUT_S,
    INQUIRY_PROTOCOL,
    NONCE_BYTES,
    SECRETS_DIFFER,
    SUPERSEDED,
    Challenge,
    HandshakeFrame,
    Inquiry,
    InquiryResponse,
    decode_handshake,
    inquiry_proof,
    split_address,
)

if TYPE_CHECKING:
    from retinue.links.peers import Peers

PROBE_TIMEOUT_S = 0.5


class Inquiries:
    """Both ends of a node's inquiries.

    `standing` returns this node's, or `None` if it cannot tell now. `on_inquiry(standing, called)` gets that of a
    caller, and the name by which it has called this node.
    """

    def __init__(
        self, peers: Peers, standing: Callable[[], Standing | None], on_inquiry: Callable[[Standing, str], None]
    ) -> None:
        self._peers = peers
        self._standing = standing
        self._on_inquiry = on_inquiry
        self._process = secrets.token_hex(16)
        self._came_back: dict[bytes, bool] = {}  # by the nonce of each inquiry in flight: whether it reached this node

    async def ask(self, name: str, address: str, *, is_probe: bool = False) -> tuple[Standing | None, bool]:
        """The standing of the node at a member's address, if one responds, and whether that is this very process."""
        own, nonce = self._standing(), secrets.token_bytes(NONCE_BYTES)
        if own is None or self._peers.network.cut(name):
            return None, False
        found, self._came_back[nonce] = None, False
        try:
            with suppress(OSError, ValueError, FrameError, msgspec.MsgspecError):
                async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                    found = await self._exchange(address, Inquiry(name, self._encode(own), nonce, is_probe))
        finally:
            is_own = self._came_back.pop(nonce)
        return found, is_own

    def _encode(self, own: Standing, original: str = "") -> bytes:
        return msgspec.msgpack.encode(msgspec.structs.replace(own, process=self._process, original=original))

    async def _exchange(self, address: str, inquiry: Inquiry) -> Standing | None:
        peers, connection = self._peers, _Connection()
        secret, loop = peers.credentials.secret, asyncio.get_running_loop()
        transport, _ = await loop.create_connection(lambda: peers.encryption.dial(connection), *split_address(address))
        try:
            challenge = await connection.frames.get()
            if not isinstance(challenge, Challenge):
                return None
            if (peers.protocols.negotiate(challenge.protocols) or 0) < INQUIRY_PROTOCOL:
                return None
            proof = inquiry_proof(secret, challenge, inquiry.nonce, inquiry)
            connection.send(msgspec.structs.replace(inquiry, proof=proof))
            report = await connection.frames.get()
        finally:
            transport.abort()
        if not isinstance(report, InquiryResponse):
            return None
        is_genuine = hmac.compare_digest(report.proof, inquiry_proof(secret, challenge, inquiry.nonce, report))
        return msgspec.msgpack.decode(report.standing, type=Standing) if is_genuine else None

    async def respond(self, challenge: Challenge, inquiry: Inquiry, host: str) -> InquiryResponse | None:
        """The report for a caller at `host`; `None` if it knows no peer secret, or gets none for another reason."""
        peers = self._peers
        for secret in (*peers.credentials.trusted, *peers.credentials.former()):
            if hmac.compare_digest(inquiry.proof, inquiry_proof(secret, challenge, inquiry.nonce, inquiry)):
                break
        else:
            peers.refused.add(host, SECRETS_DIFFER)
            return None
        if inquiry.nonce in self._came_back:
            self._came_back[inquiry.nonce] = True
            return None
        try:
            caller = msgspec.msgpack.decode(inquiry.standing, type=Standing)
        except (msgspec.MsgspecError, UnicodeDecodeError):
            return None
        if peers.network.cut(caller.name):
            return None
        is_trusted, cluster_id = secret in peers.credentials.trusted, peers.identity().cluster_id
        standing = await self._exchange_with(caller, inquiry) if is_trusted else None
        if supersedes(cluster_id, caller.cluster_id):
            peers.refused.add(host, SUPERSEDED)
            standing = standing or msgspec.msgpack.encode(Standing("", "", cluster_id))
        elif not is_trusted:
            peers.refused.add(host, SECRETS_DIFFER)
        if standing is None:
            return None
        return InquiryResponse(standing, inquiry_proof(secret, challenge, inquiry.nonce, InquiryResponse(standing)))

    async def _exchange_with(self, caller: Standing, inquiry: Inquiry) -> bytes | None:
        """Consider the standing of a trusted caller, and return this node's, if it can tell now."""
        self._on_inquiry(caller, inquiry.your_name)
        original = "" if inquiry.is_probe else await self._find_original(caller)
        own = self._standing()
        return None if own is None else self._encode(own, original)

    async def _find_original(self, caller: Standing) -> str:
        """The address of the caller's member, if another process with the caller's id responds there."""
        own, peers = self._standing(), self._peers
        address = "" if own is None or own.cluster_id != caller.cluster_id else own.addresses.get(caller.name, "")
        if address and (peers.is_dialed_by(caller.name) or peers.dialed_link(caller.name)):
            with suppress(TimeoutError):
                async with asyncio.timeout(PROBE_TIMEOUT_S):
                    found, _ = await self.ask(caller.name, address, is_probe=True)
                if found is not None and found.node_id == caller.node_id and found.process != caller.process:
                    return address
        return ""


class _Connection(asyncio.Protocol):
    """The dialer's end. `frames` gets `None` when the connection ends, or sends anything but handshake frames."""

    def __init__(self) -> None:
        self.frames: asyncio.Queue[HandshakeFrame | None] = asyncio.Queue()
        self._reader = FrameReader(HANDSHAKE_LIMIT_BYTES)

    def send(self, frame: Inquiry) -> None:
        if not self._transport.is_closing():
            self._transport.write(encode_frame(frame))

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        try:
            for payload in self._reader.feed(data):
                self.frames.put_nowait(decode_handshake(payload))
        except FrameError:
            self._transport.abort()

    def connection_lost(self, error: Exception | None) -> None:
        self.frames.put_nowait(None)
