"""`recover` carries collections whole, and the collections flag with them."""

from contextlib import closing

from retinue.cluster.home import recovering
from retinue.core.entries import COLLECTIONS_FLAG, GROUPS_FLAG, Entry, Kind
from retinue.core.keyspace.collection import HASH, STREAM, encode_patch
from retinue.core.keyspace.stream_layout import (
    LAST_ID,
    UNKNOWN,
    Consumer,
    Cursor,
    Head,
    PendingEntry,
    encode_words,
    id_field,
)
from retinue.core.log import Log
from retinue.node.storage.store import Store
from retinue.server.backup.seeding import SLICE_BYTES
from tests.cluster.home.test_repairs import stored_home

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
        row = log.rows["h"]
        assert (dict(iter(row.collection.elements())), row.expires_ms, row.version) == (fields, 1 << 60, log.trusted)
        assert log.configuration.metadata == {"token/app": "kept"} | COLLECTIONS_FLAG


def test_a_survivor_that_missed_the_creation_of_a_group_gets_a_whole_group_and_its_flag(tmp_path):
    id_ = id_field(1)
    entry, pending = {id_: encode_words([b"f", b"v"])}, PendingEntry(b"g", id_, b"ann", 5, 2).fields()
    entries = [
        Entry(BASE + 1, 1, Kind.PUT, "jobs", encode_patch((True, {LAST_ID: id_} | entry)), STREAM),
        Entry(BASE + 3, 1, Kind.PUT, "jobs", encode_patch((False, pending)), STREAM),
    ]
    home, cluster_id = stored_home(tmp_path, BASE, entries, {1: BASE + 1})
    recovering.recover(home, cluster_id)
    with closing(Store(home.data_dir)) as store:
        log = Log(store.load())
    assert log.configuration.allows_groups
    added = Cursor(b"g", id_, UNKNOWN).fields() | Consumer(b"g", b"ann", 5, 5).fields()
    head = {LAST_ID: Head(id_, id_field(0), 1).encode()}
    assert dict(iter(log.rows["jobs"].collection.elements())) == head | entry | pending | added
    assert log.configuration.metadata == {"token/app": "kept"} | COLLECTIONS_FLAG | GROUPS_FLAG
