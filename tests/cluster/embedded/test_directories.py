"""What people do to directories, in a seeded order, against a model of one dict for each directory."""

import itertools
import json
import random
import shutil
import signal
import subprocess
import threading
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import redis

from retinue import LocalCluster, cli
from retinue.errors import ClusterError
from retinue.plumbing import processes
from tests.cluster.embedded.programs import processes_of, program
from tests.selection import scaled
from tests.serving import ports_in_a_row
from tests.waiting import wait_until

SEEDS = scaled(30)
STEPS, MAX_DIRECTORIES = 12, 3
WRITER = """
import sys, retinue
store = retinue.LocalCluster(directory=sys.argv[1]).start()
print(store.client().put(input(), input()).committed, flush=True)
sys.stdin.read()
"""


@dataclass(eq=False)
class Directory:
    path: Path
    keys: dict = field(default_factory=dict)
    in_flight: list = field(default_factory=list)
    """The writes to the original while this copy was taken. It may have any prefix of them."""
    store: LocalCluster | None = None


class Run:
    def __init__(self, seed, root, monkeypatch, capsys):
        self.rng, self.root, self.monkeypatch, self.capsys = random.Random(seed), root, monkeypatch, capsys
        self.nodes = 3 if seed % 3 == 1 else 1
        self.protections = {"tls": True, "require_token": True} if seed % 4 == 2 else {}
        self.numbers = itertools.count()
        self.directories, self.backups, self.history = [Directory(self.new_path())], [], []

    def new_path(self):
        return self.root / f"d{next(self.numbers)}"

    def new_write(self, directory):
        return f"key{self.rng.randrange(6)}", f"{directory.path.name}/{next(self.numbers)}"

    def run_subcommand(self, directory, *arguments):
        self.monkeypatch.setenv("DATA_DIR", str(directory.path))
        self.capsys.readouterr()
        return cli.main([*map(str, arguments)])

    def step(self):
        directory = self.rng.choice(self.directories)
        actions = [self.move, self.use_subcommands]
        if directory.store:
            actions += [self.stop, self.kill_nodes, self.back_up, self.write_by_redis]
        else:
            actions += [self.open] * 3 + ([] if directory.in_flight else [self.kill_program])
        if len(self.directories) < MAX_DIRECTORIES:
            actions += [self.copy] * 2 + ([self.restore] * 2 if self.backups else [])
        else:
            actions.append(self.remove)
        action = self.rng.choice(actions)
        self.history.append(f"{action.__name__} {'open' if directory.store else 'closed'} {directory.path.name}")
        action(directory)
        self.write_and_check()

    def write_and_check(self):
        opened = [each for each in self.directories if each.store]
        for each in opened:
            assert content(each) == each.keys
            key, value = self.new_write(each)
            each.store.client().put(key, value)
            each.keys[key] = value
        assert [content(each) for each in opened] == [each.keys for each in opened]

    def open(self, directory):
        try:
            directory.store = LocalCluster(self.nodes, directory=directory.path, **self.protections).start()
        except ClusterError as error:
            reason = error.detail.partition("\n")[0]
            if not (directory.in_flight and "retinue " in reason):
                raise
            self.history.append(f"refused: {reason}")
            self.remove(directory)
            return
        writes, found = directory.in_flight, content(directory)
        assert found in [directory.keys | dict(writes[:count]) for count in range(len(writes) + 1)]
        directory.keys, directory.in_flight = found, []

    def stop(self, directory):
        if directory.store:
            directory.store.stop()
            directory.store = None

    def kill_nodes(self, directory):
        kill_all(directory)
        wait_until(lambda: all(node.is_running for node in directory.store.nodes), "the nodes run again", 60)
        directory.store.wait_for_replication()

    def kill_program(self, directory):
        key, value = self.new_write(directory)
        with program(directory.path, WRITER) as writer:
            print(key, value, sep="\n", file=writer.stdin, flush=True)
            assert writer.stdout.readline() == "True\n"
            writer.kill()
        directory.keys[key] = value
        if self.rng.random() < 0.5:
            kill_all(directory)
        if self.rng.random() < 0.5:
            self.open(directory)
        else:
            wait_until(lambda: not processes_of(directory.path), "the store has ended")

    def copy(self, directory):
        copy = Directory(self.new_path(), dict(directory.keys), list(directory.in_flight))
        is_busy = directory.store and self.rng.random() < 0.5
        command = ["cp", "-a", directory.path, copy.path]
        copying = threading.Thread(target=subprocess.run, args=[command])
        copying.start()
        while is_busy and copying.is_alive():
            key = f"during/{copy.path.name}/{len(copy.in_flight)}"
            directory.store.client().put(key, "written")
            directory.keys[key] = "written"
            copy.in_flight.append((key, "written"))
        copying.join()
        self.directories.append(copy)

    def move(self, directory):
        """A rename, also under a program that has it open, or a move to another disk."""
        old, directory.path = directory.path, self.new_path()
        if directory.store or self.rng.random() < 0.5:
            old.rename(directory.path)
            self.stop(directory)
            wait_until(lambda: not processes_of(old), "the store has ended")
        else:
            shutil.copytree(old, directory.path)
            shutil.rmtree(old)
        assert not old.exists()

    def remove(self, directory):
        self.stop(directory)
        shutil.rmtree(directory.path)
        self.directories.remove(directory)
        if not self.directories:
            self.directories.append(Directory(self.new_path()))
            self.open(self.directories[0])

    def back_up(self, directory):
        file = self.new_path().with_suffix(".jsonl")
        assert self.run_subcommand(directory, "backup", file) == 0
        self.backups.append((file, dict(directory.keys)))

    def restore(self, directory):
        """Into a new directory, which may take the path of this one."""
        file, keys = self.rng.choice(self.backups)
        restored = Directory(self.new_path(), dict(keys))
        if self.rng.random() < 0.5:
            restored.path = directory.path
            self.move(directory)
        self.directories.append(restored)
        options = "--port", ports_in_a_row(self.nodes), "--follower-count", self.nodes - 1
        try:
            assert self.run_subcommand(restored, "restore", file, *options) == 0
        finally:
            assert self.run_subcommand(restored, "stop") == 0

    def use_subcommands(self, directory):
        key, value = self.new_write(directory)
        if directory.store:
            assert self.run_subcommand(directory, "put", key, value) == 0
            assert self.run_subcommand(directory, "delete", key) == 0
            directory.keys.pop(key, None)
            return
        assert self.run_subcommand(directory, "put", key, value) == 4
        try:
            if self.rng.random() < 0.3 and not directory.in_flight:
                assert self.run_subcommand(directory, "restart", "--port", ports_in_a_row(self.nodes)) == 0
                assert self.run_subcommand(directory, "put", key, value) == 0
                directory.keys[key] = value
                assert self.run_subcommand(directory, "stop") == 0
        finally:
            assert self.run_subcommand(directory, "stop", "--json") == 0
        assert json.loads(self.capsys.readouterr().out) == {"stopped": []}

    def write_by_redis(self, directory):
        key, value = self.new_write(directory)
        with redis.from_url(directory.store.proxy_url) as connection:
            connection.set(key, value)
        directory.keys[key] = value

    def close(self):
        for each in self.directories:
            with suppress(ClusterError):
                self.stop(each)
        print(*self.history, sep="\n")


def content(directory):
    client = directory.store.client()
    client.put("barrier", "")  # The scan of this client is then no older.
    return {each.key: each.value for each in client.scan() if each.key != "barrier"}


def kill_all(directory):
    processes.send(running := processes_of(directory.path), signal.SIGKILL)
    processes.wait(running, 10)


@pytest.mark.timeout(600)
@pytest.mark.long(unless=["0", "1"])
@pytest.mark.parametrize("seed", range(SEEDS))
def test_no_write_reaches_another_directory_or_is_lost_from_its_own(seed, tmp_path, monkeypatch, capsys):
    with closing(Run(seed, tmp_path, monkeypatch, capsys)) as run:
        run.open(run.directories[0])
        run.write_and_check()
        for _ in range(STEPS):
            run.step()
        for directory in [each for each in run.directories if not each.store]:
            run.open(directory)
        run.write_and_check()
