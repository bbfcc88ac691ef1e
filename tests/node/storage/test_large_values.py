"""Large values in checkpoints and in the scrub."""

from contextlib import closing

from retinue.core.entries import Entry, Kind, Row, Slice
from retinue.core.events import SaveEntries, SaveSlice
from retinue.core.sizes import LARGE_BYTES
from retinue.node.storage.scrub import Scrub
from retinue.node.storage.store import Store


def test_large_rows_stay_near_their_size_and_the_scrub_reads_them(tmp_path):
    value = bytes(LARGE_BYTES + 1)
    entries = [Entry(version, 1, Kind.PUT, "k", each) for version, each in enumerate([b"a", value, b"b"], 1)]
    with closing(Store(tmp_path, synchronous="OFF")) as store:
        store.load()
        store.commit([SaveEntries(entries), SaveSlice(0, Slice({"k": Row(2, 0, value)}), is_last=True)])
        assert 2 * LARGE_BYTES < sum(Scrub(store).run()) < 3 * LARGE_BYTES
