"""`recover` carries collections whole, and the collections flag with them."""

from contextlib import closing

from retinue.backup.seeding import SLICE_BYTES
from retinue.core.collection import HASH, encode_patch
from retinue.core.entries import COLLECTIONS_FLAG, Entry, Kind
from retinue.core.log import Log
from retinue.home import recovering
from retinue.storage.store import Store
from tests.home.test_repairs import stored_home

BASE = 10**9


def test_a_survivor_that_has_patches_but_missed_the_flag_can_recover_twice(tmp_path):
    fields = {b"%d" % number: bytes(1000) for number in range(3 * SLICE_BYTES // 1000)}
    entries = [
        Entry(BASE + 2, 1, Kind.PUT, "h", encode_patch((True, fields | {b"gone": b""})), HASH),
        Entry(BASE + 3, 1, Kind.PUT, "h", encode_patch((False, {b"gone": None})), HASH, expires_ms=1 << 60),
    ]
    home, cluster_id = stored_home(tmp_path, BASE, entries, {1: BASE + 1})
    for _ in range(2):
        cluster_id = recovering.recover(home, cluster_id).cluster_id
        with closing(Store(home.data_dir)) as store:
            log = Log(store.load())
            assert store.format == 6
        row = log.rows["h"]
        assert (dict(iter(row.collection.elements())), row.expires_ms, row.version) == (fields, 1 << 60, log.trusted)
        assert log.configuration.metadata == {"token/app": "kept"} | COLLECTIONS_FLAG
