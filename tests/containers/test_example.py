"""examples/compose on a real engine, run by a user other than root: its start, its secrets, and jobs through faults."""

import json
import os
import re
import shutil
import subprocess
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from retinue.plumbing.files import entries
from tests.containers.checkout import OTHER_USER
from tests.containers.compose import docker
from tests.containers.engine import ROOT
from tests.manual import code_blocks, marked_part
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(1500)

NODES = ("node1", "node2", "node3")

# Enqueues jobs and checks their results until its input ends. After each round it prints how many are done.
PRODUCER = """
import select, sys
from tasks import greet

done = 0
while not select.select([sys.stdin], [], [], 0)[0]:
    results = {number: greet.delay(f"{sys.argv[1]}-{number}") for number in range(done, done + 20)}
    for number, result in results.items():
        assert result.get(timeout=120) == f"Hello, {sys.argv[1]}-{number}"
    done += len(results)
    print(done, flush=True)
"""


class Example:
    """A copy of the example, with what its images are made of."""

    def __init__(self, checkout: Path) -> None:
        for name in "src/retinue", "examples/compose", "requirements":
            shutil.copytree(ROOT / name, checkout / name, ignore=shutil.ignore_patterns("__pycache__", "secrets"))
        for name in "Dockerfile", ".dockerignore":
            shutil.copy(ROOT / name, checkout)
        self.name, self.directory = f"retinue-example-{os.getpid()}", checkout / "examples/compose"
        self.secrets = self.directory / "secrets"
        subprocess.run(["chmod", "-R", "go=", checkout], check=True)  # as under the strictest umask
        environ = os.environ | {"COMPOSE_PROJECT_NAME": self.name, "RETINUE_IMAGE": ""}
        self.options: dict[str, Any] = {"cwd": self.directory, "env": environ, "text": True}
        if os.geteuid() == 0:  # Become a member of the group that may use the engine.
            subprocess.run(["chown", "-R", f"{OTHER_USER}:{OTHER_USER}", checkout], check=True)
            environ["HOME"] = str(checkout)
            group = Path("/var/run/docker.sock").stat().st_gid
            self.options |= {"user": OTHER_USER, "group": OTHER_USER, "extra_groups": [group]}

    def shell(self, line: str) -> str:
        """Run a line in the example's directory. A failure fails the test."""
        ended = subprocess.run(
            ["sh", "-ec", line], stdin=subprocess.DEVNULL, capture_output=True, timeout=900, check=False, **self.options
        )
        assert ended.returncode == 0, f"{line} ended with {ended.returncode}:\n{ended.stdout}{ended.stderr}"
        return ended.stdout.strip()

    def follow(self, marker: str, page: str = "docs/reference/deployment.md") -> str:
        """Run the commands in a marked part of the manual."""
        (commands,) = code_blocks(marked_part(page, marker), "sh")
        return self.shell(commands.removeprefix("cd examples/compose\n"))

    def compose(self, arguments: str) -> str:
        return self.shell(f"docker compose {arguments}")

    def admin(self, arguments: str) -> str:
        return self.compose(f"run --rm admin {arguments}")

    def up(self) -> None:
        self.compose("up -d --wait")

    def inspect(self, service: str) -> dict[str, Any]:
        return json.loads(docker("inspect", f"{self.name}-{service}-1"))[0]

    def address(self, node: str) -> str:
        return self.inspect(node)["NetworkSettings"]["Networks"][f"{self.name}_cluster"]["IPAddress"]

    def leader(self) -> str:
        """The service that leads, once all three nodes are in order."""
        wait_until(lambda: "3 of 3 nodes" in self.admin("doctor || true"), "three nodes", timeout_s=120)
        members = json.loads(self.admin("member list --json"))["members"]
        return next(re.search(r"node\d", member["url"])[0] for member in members if member["leads"])

    def files(self) -> dict[str, str]:
        return {file.name: file.read_text() for file in entries(self.secrets)}

    @contextmanager
    def jobs(self, name: str) -> Iterator[Callable[[], None]]:
        """Keep jobs flowing, and check that each has run once, without an error. Yields a wait for further results."""
        before = len(self.compose("logs worker").splitlines())
        started = {service: self.inspect(service)["State"]["StartedAt"] for service in ("worker", "proxy")}
        command = ["docker", "compose", "exec", "-T", "worker", "python", "-c", PRODUCER, name]
        with tempfile.NamedTemporaryFile() as file:
            output = Path(file.name)

            def await_results() -> None:
                rounds = len(output.read_text().splitlines())
                wait_until(
                    lambda: producer.poll() is not None or len(output.read_text().splitlines()) > rounds + 2,
                    "further jobs are done",
                    timeout_s=150,
                )
                assert producer.poll() is None, output.read_text()

            with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=file, stderr=file, **self.options) as producer:
                await_results()
                yield await_results
                await_results()
            printed = output.read_text()
        assert producer.returncode == 0, printed
        assert re.fullmatch(r"[\d\n]+", printed), printed
        logged = self.compose("logs worker").splitlines()[before:]
        assert [line for line in logged if ": INFO/" not in line] == []
        done = Counter(re.findall(rf"succeeded in .*'Hello, {name}-(\d+)'", "\n".join(logged)))
        assert done == dict.fromkeys(map(str, range(int(printed.split()[-1]))), 1)
        assert started == {service: self.inspect(service)["State"]["StartedAt"] for service in started}
        print(f"{len(done)} jobs")


@pytest.fixture(scope="module")
def started(docker_engine: None) -> Iterator[Example]:
    with tempfile.TemporaryDirectory() as checkout:  # Only its owner can enter the one of pytest.
        example = Example(Path(checkout))
        try:
            assert "Hello, Ada" in example.follow("containers", "docs/operate.md")
            yield example
        finally:
            example.compose("down --volumes --remove-orphans --timeout 5")
            docker("image", "rm", "--force", example.name, f"{example.name}-worker")


@pytest.fixture
def example(started: Example) -> Example:
    started.up()
    return started


def test_a_copy_under_another_name_shares_no_image(example: Example) -> None:
    assert set(example.compose("config --images").split()) == {example.name, f"{example.name}-worker"}


# --- secrets ---


def test_the_secrets_belong_to_the_user_and_a_repeat_keeps_them(example: Example) -> None:
    before = example.files()
    assert "exist" in example.compose("run --rm secrets")
    assert example.files() == before
    assert {each.stat().st_uid for each in (example.secrets, *example.secrets.iterdir())} == {
        example.directory.stat().st_uid
    }
    assert example.secrets.stat().st_mode & 0o777 == 0o700


def test_no_secret_is_in_the_configuration_or_a_log(example: Example) -> None:
    shown = example.shell("docker inspect $(docker compose ps -q); docker compose config; docker compose logs")
    assert "Hello, Ada" in shown
    assert [name for name, content in example.files().items() if content.strip() in shown] == []


def test_the_worker_may_only_read_and_write_through_the_proxy(example: Example) -> None:
    assert example.compose("exec -T worker ls /run/secrets") == "worker.token"
    assert list(example.inspect("worker")["NetworkSettings"]["Networks"]) == [f"{example.name}_default"]
    without_token = "import redis; redis.Redis('proxy', 6390).get('a')"
    assert "AuthenticationError" in example.compose(f'exec -T worker python -c "{without_token}" 2>&1 || true')
    assert "role write" in example.compose("exec -T proxy retinue put a b 2>&1 || true")


def test_only_the_nodes_have_volumes_and_the_secrets_are_made_without_a_network(example: Example) -> None:
    for service in "proxy", "worker":
        assert [mount for mount in example.inspect(service)["Mounts"] if mount["Type"] == "volume"] == []
    assert "eth0" not in example.compose("run --rm --entrypoint ls secrets /sys/class/net")


def test_secrets_are_replaced_as_the_manual_says(example: Example) -> None:
    example.admin("put kept 1")
    before = example.files()
    example.follow("replace-secret")
    after = example.files()
    assert {name for name in before if before[name] == after[name]} == {"admin.token", "proxy.token"}
    assert example.admin("get kept") == "1"
    example.options["env"]["RETINUE_TOKEN"] = before["worker.token"].strip()
    try:
        assert '"status": 401' in example.compose("run --rm -e RETINUE_TOKEN admin get kept --json || true")
    finally:
        del example.options["env"]["RETINUE_TOKEN"]
    with example.jobs("replaced"):
        pass


# --- jobs through faults ---


@pytest.mark.parametrize(("fault", "undo", "times"), [("kill", "start", 5), ("pause", "unpause", 2)])
def test_jobs_flow_while_the_leader_fails(example: Example, fault: str, undo: str, times: int) -> None:
    with example.jobs(fault) as await_results:
        for _ in range(times):
            leader = example.leader()
            example.compose(f"{fault} {leader}")
            await_results()
            example.compose(f"{undo} {leader}")
            assert example.leader() != leader
    wait_until(lambda: "unhealthy" not in example.compose("ps"), "the next health check", timeout_s=60)


def test_jobs_flow_while_each_node_restarts(example: Example) -> None:
    with example.jobs("restart") as await_results:
        for node in NODES:
            example.compose(f"restart {node}")
            example.leader()
            await_results()


def test_jobs_flow_while_the_nodes_get_other_addresses(example: Example) -> None:
    """Each leader comes back under a new address, because another container has taken its old one."""
    others = []
    try:
        with example.jobs("moved") as await_results:
            for _ in range(3):
                address = example.address(leader := example.leader())
                example.compose(f"kill {leader}")
                others.append(docker("run", "--detach", f"--network={example.name}_cluster", example.name))
                await_results()
                example.compose(f"start {leader}")
                assert example.address(leader) != address
            example.leader()
    finally:
        docker("rm", "--force", "--volumes", *others)


def test_jobs_flow_while_the_nodes_are_upgraded(example: Example) -> None:
    old = example.inspect("node1")["Image"]
    example.shell("echo '# a later release' >> ../../src/retinue/errors.py")
    with example.jobs("upgrade"):
        example.follow("upgrade")
    example.compose("stop worker")
    example.up()
    [new] = {example.inspect(service)["Image"] for service in (*NODES, "proxy")}
    assert new != old
    docker("image", "rm", old)


def test_a_node_that_exits_is_started_again(example: Example) -> None:
    with example.jobs("exit"):
        leader = example.leader()
        example.compose(f"exec -d {leader} sh -c 'kill 1'")
        wait_until(lambda: example.inspect(leader)["RestartCount"] == 1, "the restart", timeout_s=60)
        example.leader()


# --- the data ---


@pytest.mark.parametrize("command", ["restart", "down"])
def test_waiting_jobs_outlast_all_containers(example: Example, command: str) -> None:
    example.compose("stop worker")
    job = example.compose("run --rm worker python -c \"import tasks; print(tasks.greet.delay('Grace').id)\"")
    example.compose(command)
    example.up()
    result = f"import tasks; print(tasks.app.AsyncResult('{job}').get(timeout=60))"
    assert example.compose(f'exec -T worker python -c "{result}"') == "Hello, Grace"


def test_a_leader_that_has_lost_its_volume_fetches_the_data_again(example: Example) -> None:
    example.admin("put before-the-loss 1")
    example.compose("rm --stop --force node1")
    docker("volume", "rm", f"{example.name}_node1")
    example.up()
    example.leader()
    assert example.admin("get before-the-loss --url https://node1:8000 --read local") == "1"


def test_doctor_backup_and_restore(example: Example) -> None:
    example.admin("put color blue")
    printed = example.follow("backup")
    assert "3 of 3 nodes" in printed
    assert "The file is intact." in printed
    example.admin("put color red")
    example.follow("restore")
    assert example.admin("get color") == "blue"
    with example.jobs("restored") as await_results:
        example.compose(f"kill {example.leader()}")
        await_results()
