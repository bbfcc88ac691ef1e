"""A cluster whose nodes each have a disk that can lose its power, and writers that know what was acknowledged."""

import itertools
import random
import signal
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

from retinue import Client
from retinue.cluster.local.cluster import Cluster
from retinue.errors import RetinueError
from retinue.plumbing import processes
from retinue.plumbing.files import replace_file
from retinue.plumbing.platforms import boot_id, sync_path
from retinue.plumbing.ports import free_ports
from tests.system.cluster.verification import status, wait_for_agreement
from tests.waiting import wait_until

WRITERS = 4
VALUE_BYTES = (10, 10, 10, 1000, 5000, 30_000)
"""With these, the WAL begins anew every few hundred writes."""


class Rack:
    def __init__(self, folder, mount, count, settings):
        self.cluster = Cluster(folder, free_ports(count), {"write_quorum": str(count // 2), **settings})
        self.names = list(self.cluster.names)
        self.disks = {name: mount(self.cluster.node_dir(name)) for name in self.names}
        self.acknowledged = {}
        self._numbers = itertools.count()

    def client(self, **options):
        return Client(",".join(map(self.cluster.url, self.names)), **options)

    def status(self, name):
        """A node's status; empty while it does not respond."""
        with suppress(RetinueError):
            return status(self.cluster, name)
        return {}

    def has_copy(self, name):
        """Whether a node has set damaged files aside."""
        return (self.disks[name].path / "damaged").exists()

    def log(self, name):
        return self.cluster.log_file(name).read_text()

    @contextmanager
    def load(self):
        """Write new keys during the block, which begins after a random number of them."""
        ended = threading.Event()
        with ThreadPoolExecutor(WRITERS) as pool:
            writers = [pool.submit(self._write, ended) for _ in range(WRITERS)]
            try:
                self.wait_for_writes(random.randint(20, 300))
                yield
            finally:
                ended.set()
                for writer in writers:
                    writer.result()

    def _write(self, ended):
        with self.client(timeout_s=1) as client:
            while not ended.is_set():
                key, value = f"key{next(self._numbers)}", random.randbytes(random.choice(VALUE_BYTES) // 2).hex()
                with suppress(RetinueError):
                    client.put(key, value)
                    self.acknowledged[key] = value

    def wait_for_writes(self, count):
        wanted = len(self.acknowledged) + count
        wait_until(lambda: len(self.acknowledged) >= wanted, f"{count} more writes", 60)

    def write_back(self):
        """Let some files reach their disks, as the kernel may at any time."""
        for file in (each for disk in self.disks.values() for each in disk.path.iterdir()):
            if random.random() < 0.3:
                with suppress(FileNotFoundError):
                    sync_path(file)

    def cut(self, names, *, reboot):
        """Cut these nodes' power, and mount their disks again. Without a reboot, they outlive their disks a little."""
        nodes = [self.cluster.process(name) for name in names]
        if reboot:
            processes.send(nodes, signal.SIGKILL)
        for name in names:
            if random.random() < 0.3:  # The journal may just have been committed, without the data.
                replace_file(self.disks[name].path / "unrelated", b"")
            self.disks[name].cut()
        time.sleep(random.uniform(0, 0.3))
        processes.send(nodes, signal.SIGKILL)
        processes.wait(nodes, 20)
        for name in names:
            self.disks[name].bring_back()
            if reboot:
                self._forget_boot(name)

    def _forget_boot(self, name):
        boot, other = boot_id().encode(), str(uuid.uuid4()).encode()
        for file in self.disks[name].path.iterdir():
            if file.is_file() and boot in (content := file.read_bytes()):
                file.write_bytes(content.replace(boot, other))
                sync_path(file)

    def start(self):
        """Start the nodes that are down, in random order, and wait until all vote."""
        self.cluster.launch(random.sample(self.names, len(self.names)))
        wait_until(lambda: all(self.status(name).get("voter") for name in self.names), "all nodes vote", 60, 0.05)

    def lost(self):
        """The acknowledged keys that are missing or altered, once a write has committed and all nodes agree."""
        with self.client(timeout_s=60) as client:
            client.put("last", "write")
            wait_for_agreement(self.cluster, 60)
            found = {item.key: item.value for item in client.scan("key")}
        return [key for key, value in self.acknowledged.items() if found.get(key) != value]
