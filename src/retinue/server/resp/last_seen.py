"""When consumers of streams last read or claimed. It is not replicated, so that an idle worker writes nothing."""

from collections import OrderedDict

from retinue.core.keyspace.stream_layout import Consumer

CONSUMERS = 100_000
"""The most consumers that a node remembers. Of any other, only the stored time is known."""


class LastSeen:
    """The time at which this node last saw each consumer. It keeps hashes of the names, because they may be long."""

    def __init__(self) -> None:
        self._times_ms: OrderedDict[int, int] = OrderedDict()

    def note(self, key: str, group: bytes, consumer: bytes, now_ms: int) -> None:
        """Record that a consumer reads or claims from the stream with this name."""
        self._times_ms[place := hash((key, group, consumer))] = now_ms
        self._times_ms.move_to_end(place)
        if len(self._times_ms) > CONSUMERS:
            self._times_ms.popitem(last=False)

    def seen_ms(self, key: str, consumer: Consumer) -> int:
        """When a consumer was last seen: the later of this node's time and the stored one."""
        return max(consumer.seen_ms, self._times_ms.get(hash((key, consumer.group, consumer.name)), 0))
