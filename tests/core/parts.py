"""Building blocks for tests of the core: names, entries, single nodes, and filters for effects."""

from collections.abc import Iterable
from typing import Any

import msgspec

from retinue.core.entries import Change, Configuration, Entry, HardState, Image, Kind, Row, merge_changes
from retinue.core.events import (
    Effect,
    LinkUp,
    Outcome,
    PromoteRequested,
    ReadResult,
    Reason,
    Received,
    Reply,
    Result,
    Send,
    Started,
    Tick,
    Write,
)
from retinue.core.messages import Ack, Append, Heartbeat, Message, Promise
from retinue.core.replica import Limits, Replica

FOREVER = float("inf")

# Epochs: of the bootstrap node, and when it resumes; of follower1 after a promotion; of follower2 as a candidate.
OWN, RESUMED, PROMOTED, EPOCH = 1, 7, 8, 9


def names(followers: int) -> tuple[str, ...]:
    return ("leader", *(f"follower{index}" for index in range(1, followers + 1)))


NAMES = names(5)
L, F1, F2, F3, F4, F5 = NAMES
FOLLOWERS = NAMES[1:]
QUORUM = (F1, F2, F3)


# --- entries and writes ---


def put(version: int, epoch: int, key: str = "k", value: bytes = b"v", request_id: str = "") -> Entry:
    return Entry(version, epoch, Kind.PUT, key, value, request_id=request_id)


def delete(version: int, epoch: int, key: str = "k") -> Entry:
    return Entry(version, epoch, Kind.DELETE, key)


def noop(version: int, epoch: int) -> Entry:
    return Entry(version, epoch, Kind.NOOP)


def batch(version: int, epoch: int, *changes: Change, request_id: str = "") -> Entry:
    return merge_changes(changes).at(version, epoch, request_id)


def config(version: int, epoch: int, write_quorum: int, members: dict[str, str] | None = None) -> Entry:
    value = msgspec.json.encode(Configuration(write_quorum, members or {}))
    return Entry(version, epoch, Kind.CONFIG, "", value)


def write(
    call_id: int,
    key: str = "k",
    value: bytes = b"v",
    *,
    deadline: float = FOREVER,
    request_id: str = "",
    acks: int | None = None,
    kind: Kind = Kind.PUT,
    reads: dict[str, int] | None = None,
) -> Write:
    change = Change(kind, key, b"" if kind == Kind.DELETE else value)
    return Write(call_id, change, deadline, request_id, acks, reads)


# --- one node ---


def member_image(
    node_id: str, *entries: Entry, write_quorum: int = 3, epochs: dict[int, int] | None = None, **hard: Any
) -> Image:
    """The disk of a node that belongs to the cluster `c`; `hard` has fields of its `HardState`."""
    usual: dict[str, Any] = {
        "cluster_id": "c",
        "promised": 1,
        "voter": True,
        "configuration": Configuration(write_quorum),
    }
    return Image(HardState(node_id, nodes=len(NAMES), **(usual | hard)), epochs or {}, list(entries))


def blank_image(node_id: str) -> Image:
    return Image(HardState(node_id), {}, [])


def replica(name: str, image: Image, *, members: tuple[str, ...] = NAMES, limits: Limits | None = None) -> Replica:
    return Replica(name, members, image, write_quorum=3, limits=limits)


def follower(*entries: Entry, promised: int = OWN, trusted: int = 0, limits: Limits | None = None) -> Replica:
    """follower2, with these entries of the bootstrap epoch."""
    epochs = {OWN: 1} if entries else {}
    return replica(F2, member_image("f2.1", *entries, promised=promised, trusted=trusted, epochs=epochs), limits=limits)


def receive(node: Replica, message: Message, sender: str = L) -> list[Effect]:
    return node.handle(Received(sender, message), 10.0)


def append(*entries: Entry, epoch: int = OWN, start: int = 1, commit: int = 0) -> Append:
    return Append(epoch, start, commit, [*entries])


def beat(commit: int, *, chain: int = 0, epoch: int = OWN, start: int = 1) -> Heartbeat:
    return Heartbeat(epoch, start, commit, chain)


def make_promise(
    *entries: Entry, epoch: int = EPOCH, node_id: str = "", epochs: dict[int, int] | None = None, **fields: Any
) -> Promise:
    """A promise. Without `epochs`, those of its entries began at version 1."""
    if epochs is None:
        epochs = {entry.epoch: 1 for entry in entries if entry.epoch}
    usual = Promise(epoch, node_id, True, 0, 0, 0, fields.get("trusted", 0), epochs, Configuration(3), [*entries])
    return msgspec.structs.replace(usual, **fields)


class Candidate:
    """A candidate on its own; the test plays all other nodes."""

    def __init__(self, name: str, image: Image, limits: Limits | None = None) -> None:
        self.node = replica(name, image, limits=limits)
        self.now = 0.0

    def handle(self, event: msgspec.Struct) -> list[Effect]:
        return self.node.handle(event, self.now)  # type: ignore[arg-type]

    def start(self, lead: bool = True) -> list[Effect]:
        return self.handle(Started(lead, "c"))

    def promote(self, *, accept_loss: bool = False, deadline: float = 5000.0) -> list[Effect]:
        return self.handle(PromoteRequested(7, accept_loss, deadline))

    def link(self, *peers: str, promised: int = 1, cluster_id: str = "c", incarnation: int = 1) -> list[Effect]:
        return [e for peer in peers for e in self.handle(LinkUp(peer, f"{peer}.{incarnation}", cluster_id, promised))]

    def tick(self, at: float) -> list[Effect]:
        self.now = at
        return self.handle(Tick())

    def receive(self, sender: str, message: Message) -> list[Effect]:
        return self.handle(Received(sender, message))

    def promise_from(self, sender: str, *entries: Entry, incarnation: int = 1, **rest: Any) -> list[Effect]:
        takeover = self.node.takeover
        assert takeover is not None
        promise = make_promise(*entries, node_id=f"{sender}.{incarnation}", epoch=takeover.epoch, **rest)
        return self.receive(sender, promise)

    @property
    def role(self) -> str:
        return self.node.role


def promoted(
    *linked: str, image: Image | None = None, accept_loss: bool = False, deadline: float = 5000.0
) -> Candidate:
    """follower2 is promoted, and has links to these nodes."""
    node = Candidate(F2, image or member_image("follower2.1"))
    node.promote(accept_loss=accept_loss, deadline=deadline)
    node.link(*linked)
    return node


# --- effects of an event ---


def only[T](effects: Iterable[Effect], kind: type[T]) -> list[T]:
    """The effects of one kind."""
    return [effect for effect in effects if isinstance(effect, kind)]


def sent[T](effects: Iterable[Effect], kind: type[T]) -> list[tuple[str, T]]:
    """The messages of one kind that were sent, with their receivers."""
    return [(e.to, e.message) for e in effects if isinstance(e, Send) and isinstance(e.message, kind)]


def receivers[T](effects: Iterable[Effect], kind: type[T]) -> list[str]:
    return [to for to, _ in sent(effects, kind)]


def acks(effects: Iterable[Effect]) -> list[Ack]:
    return [message for _, message in sent(effects, Ack)]


def replies(effects: Iterable[Effect]) -> dict[int, Result | ReadResult]:
    return {effect.call_id: effect.result for effect in only(effects, Reply)}


def outcome(effects: list[Effect], call_id: int = 7) -> tuple[Outcome, Reason]:
    result = replies(effects)[call_id]
    assert isinstance(result, Result)
    return result.outcome, result.reason


def value(row: Row | None) -> bytes | None:
    """The value that a read returns; `None` for an absent key."""
    return None if row is None or row.deleted else row.value
