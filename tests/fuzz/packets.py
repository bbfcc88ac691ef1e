"""The ways in which a network may split a stream."""

import io
import random

SINGLE_BYTES = 24


def splits(data):
    """Two lists of packets: one has a run of single bytes, and the other random cuts. Equal data is split equally."""
    rng = random.Random(data)
    first = rng.choice((0, *rng.choices(range(len(data) + 1), k=3)))
    for cuts in range(first, first + SINGLE_BYTES), sorted(rng.choices(range(len(data) + 1), k=rng.randint(1, 6))):
        yield [data[start:end] for start, end in zip([0, *cuts], [*cuts, None], strict=True) if data[start:end]]


def reader_of(packets):
    """A buffered socket or pipe, on which these packets arrive one at a time."""
    return io.BufferedReader(_Arriving(packets))


class _Arriving(io.RawIOBase):
    def __init__(self, packets):
        self._packets = [io.BytesIO(packet) for packet in packets]

    def readable(self):
        return True

    def readinto(self, buffer):
        return next(filter(None, (packet.readinto(buffer) for packet in self._packets)), 0)
