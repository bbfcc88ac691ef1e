"""The frames on the link of a circuit, between `retinue proxy` and the leader.

A link begins as a Redis connection, with `PROXY OPEN`. After `+OK`, both sides send frames: the sizes of a header and
of a payload, the header in MessagePack, and the payload in the Redis protocol. So the proxy parses no reply.

A later release may append fields with defaults, or must choose another `VERSION`.
"""

import struct

import msgspec

VERSION = 2

RETRY, UNSUPPORTED, FOREIGN = "TRYAGAIN", "NOCIRCUITS", "WRONGCLUSTER"
"""The codes with which a node refuses `PROXY OPEN`."""

ROUND_BYTES = 1 << 20
"""The size at which a round takes no further request. A larger request begins a round of its own."""

_SIZES = struct.Struct(">IQ")
_SIZES_BYTES = _SIZES.size

# --- to the leader ---


class Round(msgspec.Struct, array_like=True, tag=0):
    """The header of a round, whose payload has whole requests. It confirms that all earlier replies were passed on.

    In a round, writes may follow a read. The leader then stores that read's reply for a later link, or pauses the round
    until the proxy has acknowledged the reply.
    """

    first: int
    continues: bool = False
    """Whether the client has sent these requests without waiting for the previous replies."""
    waited_ms: float = 0.0
    """How long ago the round was first sent; a blocking command gets the rest of its timeout."""
    held_since: int | None = None
    """If a failover has delayed the round: the newest committed version that the proxy knew when the round arrived.

    A new subscription in the round gets the pub/sub messages after that version.
    """
    is_empty: bool = False
    """Whether the round has no request.

    Such a round counts as one request in the circuit's numbering, and is answered once the cluster has stored its
    horizons.
    """
    may_mix: bool = True
    """Unused. The frame is an array, and release 0.34 expects the later fields in their places."""
    delivered: int | None = None
    """If the client has left: the number of its requests whose replies it has got.

    The round is then empty, and is called a *settlement*. It is answered once the circuit has no pop receipt.
    """


class Resume(msgspec.Struct, array_like=True, tag=1):
    """The first frame of a later link. The payload has the requests that restore subscriptions and a transaction."""

    answered: int
    since: int | None
    """A version that was committed before the unanswered requests were first sent; `None` if none of them writes."""
    cursor: int
    state: bytes


class Acknowledge(msgspec.Struct, array_like=True, tag=2):
    """The header by which the proxy confirms that it has passed on the replies of a round to the client.

    If the leader has paused the round, it confirms the replies before the pause.
    """

    answered: int


class End(msgspec.Struct, array_like=True, tag=3):
    """The header that ends a circuit: the client has left, with the replies before the position `answered`."""

    answered: int


class EndOfInput(msgspec.Struct, array_like=True, tag=7):
    """The header that reports the end of the client's input. Rounds may follow, but no command blocks from now on."""


class Reads(msgspec.Struct, array_like=True, tag=8):
    """The header of whole read requests that are sent outside any round, and get no number in the circuit.

    It may be sent only after `Replies.takes_reads`. The leader checks the client's role as in a round, but trusts the
    proxy that these requests only read.
    """


# --- to the proxy ---


class Replies(msgspec.Struct, array_like=True, tag=4):
    """The header of replies and pub/sub messages from the leader.

    With this frame, the proxy has the replies to the circuit's first `answered` requests, and the messages up to the
    version `cursor`.
    """

    answered: int
    cursor: int
    needs_acknowledgement: bool = False
    is_unwritten: bool = False
    """Whether the requests that have no reply yet are known to have written nothing up to the version `cursor`."""
    state: bytes | None = None
    """The client's encoded state, if it has changed. The proxy keeps it for `Resume`, and only nodes read it."""
    subscriptions: dict[bytes, bool] = {}
    """The client's subscriptions that have begun or ended, each as the encoded request that subscribes to it.

    The value is whether `Resume` must include that request from now on.
    """
    retry_as: list[bytes] | None = None
    """What to send instead of the blocked request, if it has to be sent again."""
    has_horizons: bool = False
    may_mix: bool = True
    """Unused. It keeps its place, like `Round.may_mix`."""
    is_paused: bool = False
    """Whether the leader has paused the round until the proxy sends `Acknowledge`.

    Only one frame reports each pause.
    """
    is_authenticated: bool = True
    trusted: int = 0
    """The version up to which these replies may show writes.

    The pub/sub messages that were published with those writes may still be on their way.
    """
    takes_reads: bool = False
    """Whether the proxy may send `Reads` frames on this link.

    For that, the link must have become its circuit's current one, which only a round or `Resume` brings about.
    """


class ReadReplies(msgspec.Struct, array_like=True, tag=9):
    """The header of the replies to the next `count` requests of a `Reads` frame."""

    count: int
    trusted: int


class Notice(msgspec.Struct, array_like=True, tag=5):
    """The header of a frame by which the leader shows that the link works.

    The payload may be a keepalive, to pass on to a client that waits for a reply.
    """


class Closed(msgspec.Struct, array_like=True, tag=6):
    """The header with which the leader ends a circuit. The payload has the last replies."""

    reason: str
    """Why the circuit ends; empty if the client has asked for it."""


ToLeader = Round | Resume | Acknowledge | End | EndOfInput | Reads
ToProxy = Replies | Notice | Closed | ReadReplies

_encode = msgspec.msgpack.Encoder().encode

TO_LEADER: msgspec.msgpack.Decoder[ToLeader] = msgspec.msgpack.Decoder(ToLeader)
TO_PROXY: msgspec.msgpack.Decoder[ToProxy] = msgspec.msgpack.Decoder(ToProxy)


def frame(header: ToLeader | ToProxy, *payload: bytes) -> bytes:
    """A frame whose payload has these parts."""
    encoded = _encode(header)
    return b"".join((_SIZES.pack(len(encoded), sum(map(len, payload))), encoded, *payload))


def request(*arguments: bytes) -> bytes:
    """A request in the Redis protocol."""
    return b"*%d\r\n%b" % (len(arguments), b"".join([b"$%d\r\n%b\r\n" % (len(each), each) for each in arguments]))


class ProxyFrameReader[Header]:
    """Splits a stream into headers and the chunks of their payloads."""

    def __init__(self, decoder: msgspec.msgpack.Decoder[Header], header_limit_bytes: int = 1 << 32) -> None:
        self._decode, self._header_limit_bytes = decoder.decode, header_limit_bytes
        self._header: Header | None = None
        self._missing_bytes = 0
        self._rest = bytearray()

    def feed(self, data: bytes) -> list[tuple[Header, bytes, bool]]:
        """Each header with a chunk of its payload, and whether that is the last. Raises `ValueError`."""
        if self._header is None and not self._rest and len(data) > _SIZES_BYTES:
            # Most packets are exactly one frame.
            header_bytes, payload_bytes = self._sizes(data, 0)
            if (start := _SIZES_BYTES + header_bytes) + payload_bytes == len(data):
                return [(self._header_in(data[_SIZES_BYTES:start]), data[start:], True)]
        elif self._rest:
            self._rest += data
            if len(self._rest) < _SIZES_BYTES or len(self._rest) < _SIZES_BYTES + self._sizes(self._rest, 0)[0]:
                return []
            data = bytes(self._rest)
            self._rest.clear()
        chunks, position = [], 0
        while position < len(data):
            if (header := self._header) is None:
                start = position + _SIZES_BYTES
                header_bytes, self._missing_bytes = self._sizes(data, position) if start <= len(data) else (0, 0)
                if start + header_bytes > len(data):
                    self._rest += data[position:]
                    break
                position = start + header_bytes
                header = self._header_in(data[start:position])
            chunk = data[position : position + self._missing_bytes]
            position += len(chunk)
            self._missing_bytes -= len(chunk)
            self._header = header if self._missing_bytes else None
            chunks.append((header, chunk, not self._missing_bytes))
        return chunks

    def _header_in(self, encoded: bytes) -> Header:
        try:
            return self._decode(encoded)
        except (msgspec.DecodeError, RecursionError) as error:
            raise ValueError(str(error)) from None

    def _sizes(self, data: bytes | bytearray, position: int) -> tuple[int, int]:
        header_bytes, payload_bytes = _SIZES.unpack_from(data, position)
        if header_bytes > self._header_limit_bytes:
            raise ValueError(f"a header has {header_bytes} bytes")
        return header_bytes, payload_bytes
