"""Parser of server-sent events, as nodes write them: lines end with LF, and no field repeats within an event."""


class EventParser:
    """Splits the chunks of one stream into events."""

    def __init__(self) -> None:
        self._incomplete = b""

    def feed(self, chunk: bytes) -> list[dict[bytes, bytes]]:
        """The events that this chunk completes, each as its fields by name."""
        *events, self._incomplete = (self._incomplete + chunk).split(b"\n\n")
        return [dict(line.partition(b": ")[::2] for line in event.split(b"\n")) for event in events]
