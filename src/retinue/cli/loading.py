"""The two phases of `retinue load`: check all lines, then send them in batches, of which several are in flight."""

from collections import deque
from collections.abc import Iterable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass, field
from threading import Thread

from retinue.cli.record_files import Line, RecordFile
from retinue.client.records import EMPTY_BODY_BYTES, Loaded, RecordsClient
from retinue.server.backup.reading import OnProgress

BATCH_BYTES = 64 << 10
"""The size limit of a batch of several records, so that it delays other clients little, and fits a slow link.

Such a batch also stays within a request's limit on elements, because each element takes several bytes.
"""

BATCHES_IN_FLIGHT = 16
BYTES_IN_FLIGHT = BATCHES_IN_FLIGHT * BATCH_BYTES // 2
"""No further batch is sent while the batches in flight have more than this many bytes."""


@dataclass
class _Batch:
    """Successive records, which are written atomically."""

    records: list[bytes] = field(default_factory=list)
    keys: set[str] = field(default_factory=set)
    size_bytes: int = EMPTY_BODY_BYTES
    last_line: int = 0


def count_checked(file: RecordFile, limits: Loaded, progress: OnProgress | None) -> int:
    """Check the whole file, and return the number of its records. Raises `BadRequest`."""
    total = 0
    for batch in _batches(file.lines(limits.value_limit_bytes), limits):
        total += len(batch.records)
        if progress is not None:
            progress(total, file.fraction)
    return total


class Loader:
    """Sends the records of one `retinue load` in batches. After a failure, its attributes show how far it got."""

    def __init__(self, client: RecordsClient) -> None:
        self.records = self.expired = 0
        self.loaded_line = 0
        """All lines up to this line number are committed."""
        self.sent_line = 0
        """The number of the last line that was sent."""
        self._client = client
        self._in_flight: deque[tuple[_Batch, Future[Loaded]]] = deque()

    def send(self, file: RecordFile, limits: Loaded, total: int, progress: OnProgress | None) -> None:
        """Write the `total` records of a file. Raises the errors of a write."""
        for batch in _batches(file.lines(limits.value_limit_bytes), limits):
            while self._must_wait(batch):
                self._finish_oldest(total, progress)
            self.sent_line, future = batch.last_line, Future[Loaded]()
            self._in_flight.append((batch, future))
            # After Ctrl-C, the threads of a pool would keep the process alive until their retries end.
            Thread(target=self._send_batch, args=(batch, future), daemon=True).start()
        while self._in_flight:
            self._finish_oldest(total, progress)

    def _send_batch(self, batch: _Batch, future: Future[Loaded]) -> None:
        try:
            future.set_result(self._client.load(batch.records))
        except Exception as error:
            future.set_exception(error)

    def _must_wait(self, batch: _Batch) -> bool:
        """Whether a batch cannot be sent yet. Batches in flight commit in any order, so they must share no key."""
        earlier = [each for each, _ in self._in_flight]
        if len(earlier) >= BATCHES_IN_FLIGHT or sum(each.size_bytes for each in earlier) > BYTES_IN_FLIGHT:
            return True
        return any(not batch.keys.isdisjoint(each.keys) for each in earlier)

    def _finish_oldest(self, total: int, progress: OnProgress | None) -> None:
        batch, future = self._in_flight.popleft()
        self.expired += future.result().expired
        self.records += len(batch.records)
        self.loaded_line = batch.last_line
        if progress is not None:
            progress(self.records, self.records / total)


def _batches(lines: Iterable[Line], limits: Loaded) -> Iterator[_Batch]:
    """Group lines into batches within the limits. A record beyond them gets a batch of its own."""
    batch, limit_bytes = _Batch(), min(BATCH_BYTES, limits.batch_limit_bytes)
    for line in lines:
        size_bytes = len(line.text) + len(",")
        if batch.records and (len(batch.records) >= limits.batch_limit or batch.size_bytes + size_bytes > limit_bytes):
            yield batch
            batch = _Batch()
        batch.records.append(line.text)
        batch.keys.add(line.key)
        batch.size_bytes += size_bytes
        batch.last_line = line.number
    if batch.records:
        yield batch
