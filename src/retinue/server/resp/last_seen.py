"""When consumers last asked for entries. This is not replicated, so that a worker that finds nothing writes nothing."""

from collections import OrderedDict

from retinue.core.keyspace.stream_layout import Consumer

CONSUMERS = 100_000
"""The consumers that are remembered. Of any other, only the stored time is known."""


class LastSeen:
    """What one node has seen. It keeps hashes, because names may be long."""

    def __init__(self) -> None:
        self._times_ms: OrderedDict[int, int] = OrderedDict()

    def note(self, key: str, group: bytes, consumer: bytes, now_ms: int) -> None:
        """A consumer reads or claims from the stream with this name."""
        self._times_ms[place := hash((key, group, consumer))] = now_ms
        self._times_ms.move_to_end(place)
        if len(self._times_ms) > CONSUMERS:
            self._times_ms.popitem(last=False)

    def seen_ms(self, key: str, consumer: Consumer) -> int:
        """The last time that is known, here or in the store."""
        return max(consumer.seen_ms, self._times_ms.get(hash((key, consumer.group, consumer.name)), 0))
