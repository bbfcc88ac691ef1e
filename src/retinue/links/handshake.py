"""How two nodes get to know each other on a new connection, before anything else passes.

    acceptor  Challenge(oldest protocol, nonce, newest protocol)
    dialer    Offer(protocol, who I am, who I take you for, all members, my nonce, proof, both ranges of protocols)
    acceptor  Welcome(who I am, what I have promised, proof)   or   Refusal(sentence)

The link speaks the newest version of the protocol that both nodes know. A node from before the negotiation names no
newest version in its challenge, ignores that of another node, and sends and expects a `Hello` in place of an `Offer`.

A proof is an HMAC-SHA256, keyed with the secret that all nodes share, over both nonces and over everything the frame
says. The two directions have different labels, so that a proof cannot be sent back to its maker. A refusal is not
proven: it is logged and shown in the status, and makes the dialer try again more slowly.

What we leave out: encryption, and integrity after the handshake. Give the links TLS where the network is not yours.
"""

from __future__ import annotations

import hmac
import secrets
from typing import NamedTuple

import msgspec

from retinue.links.frames import FrameError


class Protocols(NamedTuple):
    """The versions of the peer protocol that a node speaks: these two, and all between."""

    oldest: int
    newest: int

    def __str__(self) -> str:
        return f"version {self.oldest}" if self.oldest == self.newest else f"versions {self.oldest} to {self.newest}"

    def negotiate(self, other: Protocols) -> int | None:
        """The newest version that both speak; `None` if there is none."""
        version = min(self.newest, other.newest)
        return version if version >= max(self.oldest, other.oldest) else None


PROTOCOLS = Protocols(6, 6)
"""A new kind of message or entry, or a field that must not be dropped, raises `newest`. A message may use it only on a
link of that version, and an entry only when the links to all members have it. Raising `oldest` ends rolling upgrades
from the releases below it."""

NONCE_BYTES = 32

# A Hello has the list of all members: this is room for several hundred.
HANDSHAKE_LIMIT_BYTES = 64 * 2**10

# Connecting and the handshake take a few round trips.
HANDSHAKE_TIMEOUT_S = 5.0

# Characters of a refusal that are kept and logged.
SENTENCE_LIMIT = 400


class Member(msgspec.Struct, frozen=True, array_like=True):
    """One node as the others reach it: `peer_address` is "host:port" of its peer links ("[host]:port" for IPv6)."""

    name: str
    peer_address: str
    http_url: str


class Identity(msgspec.Struct, frozen=True):
    """What a node says of itself. `cluster_id` is empty while it belongs to none; `promised` is an epoch."""

    name: str
    node_id: str
    cluster_id: str
    promised: int
    http_url: str


class Challenge(msgspec.Struct, frozen=True, array_like=True, tag="challenge"):
    """The acceptor's first frame. `protocol` is the oldest version that it speaks; `newest` is 0 if it cannot say."""

    protocol: int
    nonce: bytes
    newest: int = 0

    @property
    def protocols(self) -> Protocols:
        """The versions that the acceptor speaks."""
        return Protocols(self.protocol, self.newest or self.protocol)


class Hello(msgspec.Struct, frozen=True, array_like=True, tag="hello"):
    """The dialer's first frame. `protocol` is the version of the link.

    Never add a field: an older acceptor would drop it before it checks the proof, and report a wrong secret.
    """

    protocol: int
    cluster_id: str
    node_id: str
    name: str
    your_name: str
    members: tuple[Member, ...]
    nonce: bytes
    proof: bytes = b""


class Offer(Hello, frozen=True, array_like=True, tag="offer"):
    """A `Hello` for an acceptor that negotiates. Its proof also covers the ranges from which the version was chosen."""

    dialer: Protocols = PROTOCOLS
    acceptor: Protocols = PROTOCOLS


class Welcome(msgspec.Struct, frozen=True, array_like=True, tag="welcome"):
    """The acceptor takes the link."""

    cluster_id: str
    node_id: str
    name: str
    promised: int
    http_url: str
    proof: bytes = b""


class Refusal(msgspec.Struct, frozen=True, array_like=True, tag="refusal"):
    """The acceptor does not take the link, for the reason in one sentence."""

    sentence: str


HandshakeFrame = Challenge | Hello | Offer | Welcome | Refusal

_decoder: msgspec.msgpack.Decoder[HandshakeFrame] = msgspec.msgpack.Decoder(HandshakeFrame)
_encoder = msgspec.msgpack.Encoder()


def decode_handshake(payload: bytes | memoryview) -> HandshakeFrame:
    """What is in a frame before the link is open. Raises `FrameError`."""
    try:
        return _decoder.decode(payload)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise FrameError(f"a frame of {len(payload)} bytes does not belong to a handshake: {error}") from None


def printable(sentence: str) -> str:
    """A stranger's sentence, made fit for a log line and a terminal."""
    return "".join(c if c.isprintable() else "?" for c in sentence[:SENTENCE_LIMIT])


def new_challenge(protocols: Protocols = PROTOCOLS) -> Challenge:
    """A challenge that was never used before."""
    return Challenge(protocols.oldest, secrets.token_bytes(NONCE_BYTES), protocols.newest)


def make_hello(
    challenge: Challenge,
    identity: Identity,
    your_name: str,
    members: tuple[Member, ...],
    secret: bytes,
    protocols: Protocols = PROTOCOLS,
) -> Hello:
    """The answer to `challenge` by the node `identity`, which takes the acceptor for `your_name`."""
    nonce = secrets.token_bytes(NONCE_BYTES)
    version = protocols.negotiate(challenge.protocols)
    assert version is not None, "the challenge was not refused"
    fields = (version, identity.cluster_id, identity.node_id, identity.name, your_name, members, nonce)
    hello = Offer(*fields, dialer=protocols, acceptor=challenge.protocols) if challenge.newest else Hello(*fields)
    return msgspec.structs.replace(hello, proof=_proof(secret, b"dialer", challenge.nonce, nonce, hello))


def make_welcome(challenge: Challenge, hello: Hello, identity: Identity, secret: bytes) -> Welcome:
    """The acceptor's last word: it is `identity`."""
    welcome = Welcome(identity.cluster_id, identity.node_id, identity.name, identity.promised, identity.http_url)
    return msgspec.structs.replace(welcome, proof=_proof(secret, b"acceptor", challenge.nonce, hello.nonce, welcome))


def refuse_challenge(challenge: Challenge, protocols: Protocols = PROTOCOLS) -> str:
    """Why the dialer goes no further, in one sentence; empty if it does."""
    if protocols.negotiate(challenge.protocols) is None:
        return (
            f"The node there speaks {challenge.protocols} of the peer protocol, this one {protocols}: "
            "upgrade the node with the older release."
        )
    if len(challenge.nonce) != NONCE_BYTES:
        return "The node there sent a challenge of the wrong size."
    return ""


def refuse_hello(hello: Hello, challenge: Challenge, identity: Identity, secret: bytes) -> str:
    """Why the acceptor `identity` does not take the link, in one sentence; empty if it does."""
    own = challenge.protocols
    offered = hello.dialer if isinstance(hello, Offer) else Protocols(hello.protocol, hello.protocol)
    if own.negotiate(offered) is None:
        return (
            f"The caller speaks {offered} of the peer protocol, this node {own}: "
            "upgrade the node with the older release."
        )
    expected = _proof(secret, b"dialer", challenge.nonce, hello.nonce, msgspec.structs.replace(hello, proof=b""))
    if len(hello.nonce) != NONCE_BYTES or not hmac.compare_digest(expected, hello.proof):
        return "The peer secrets differ: give all nodes of the cluster the same peer secret."
    if isinstance(hello, Offer) and (hello.acceptor, hello.protocol) != (own, own.negotiate(offered)):
        return "The versions of the peer protocol were changed in transit: check what is between the two nodes."
    if hello.node_id == identity.node_id:
        return (
            f"The address of {printable(hello.your_name)} leads back to {printable(hello.name)} itself: "
            "correct the list of followers."
        )
    if hello.name == hello.your_name:
        return f"The caller has the name {printable(hello.name)} itself: correct the list of followers."
    return _foreign(hello.cluster_id, identity.cluster_id)


def refuse_name(hello: Hello, identity: Identity) -> str:
    """Why a name does not fit the node `identity` that has heard it, in one sentence; empty if it does."""
    if hello.your_name != identity.name:
        return (
            f"The node called is {printable(identity.name)}, the caller takes it for {printable(hello.your_name)}: "
            "correct the list of followers or their order."
        )
    return ""


def refuse_welcome(welcome: Welcome, hello: Hello, challenge: Challenge, secret: bytes) -> str:
    """Why the dialer does not use the link after all, in one sentence; empty if it does."""
    blank = msgspec.structs.replace(welcome, proof=b"")
    if not hmac.compare_digest(_proof(secret, b"acceptor", challenge.nonce, hello.nonce, blank), welcome.proof):
        return "The node there does not know the peer secret: give all nodes of the cluster the same peer secret."
    if welcome.name != hello.your_name:
        return (
            f"The node there is {printable(welcome.name)}, not {printable(hello.your_name)}: "
            "correct the list of followers or their order."
        )
    return _foreign(hello.cluster_id, welcome.cluster_id)


def _foreign(dialer_cluster: str, acceptor_cluster: str) -> str:
    if dialer_cluster and acceptor_cluster and dialer_cluster != acceptor_cluster:
        return (
            f"The node called belongs to cluster {printable(acceptor_cluster)}, the caller to cluster "
            f"{printable(dialer_cluster)}: correct the address, or empty the data directory of the node that joins."
        )
    return ""


def _proof(secret: bytes, side: bytes, challenge: bytes, nonce: bytes, frame: Hello | Welcome) -> bytes:
    content = b"".join((b"retinue peer link, ", side, b"\0", challenge, nonce, _encoder.encode(frame)))
    return hmac.digest(secret, content, "sha256")


def split_address(address: str) -> tuple[str, int]:
    """Host and port of "host:port" or "[IPv6]:port". Raises `ValueError` with one sentence."""
    host, colon, port = address.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ValueError(f"The peer address {address!r} is ambiguous: write an IPv6 address as [host]:port.")
    if not colon or not host or not port.isascii() or not port.isdigit() or not 0 < int(port) < 65536:
        raise ValueError(f"The peer address {address!r} is not host:port with a port from 1 to 65535.")
    return host, int(port)
