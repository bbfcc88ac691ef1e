"""docs/operate.md under a real systemd, as root and as a user: each host is a `systemd-nspawn` container.

The containers' files come from debootstrap, or from the tree that `NSPAWN_TREE` names, which saves minutes.
"""

import json
import os
import platform
import re
import shlex
import shutil
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import pytest

from tests.cluster.home.test_hosts import MACHINES, OPERATE, TROUBLESHOOTING, Network, namespace, network, run  # noqa: F401
from tests.manual import code_blocks, marked_part
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]

PACKAGES = "systemd,dbus,libpam-systemd,python3,sudo"
WAIT_S = 300
GIVEN_TREE = os.environ.get("NSPAWN_TREE")


@pytest.fixture(scope="module")
def tree(tmp_path_factory) -> Path:
    if os.geteuid() or not all(map(shutil.which, ("systemd-nspawn", "debootstrap", "nsenter"))):
        pytest.skip("needs root, systemd-nspawn, debootstrap and nsenter")
    if GIVEN_TREE:
        return Path(GIVEN_TREE)
    made, release = tmp_path_factory.mktemp("systemd") / "tree", platform.freedesktop_os_release()["VERSION_CODENAME"]
    command = ["debootstrap", "--variant=minbase", f"--include={PACKAGES}", release, made]
    subprocess.run(command, stdout=subprocess.DEVNULL, check=True)
    return made


def control_groups(host: str) -> list[Path]:
    """Groups of a host's own, below this process's. Managers that shared one would stop each other's services."""
    own = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    mounts = {"": "unified", "name=systemd": "systemd"} if "name=systemd" in own else {"": ""}
    parents = [Path(f"/sys/fs/cgroup/{mount}{own[name]}") for name, mount in mounts.items() if name in own]
    return [parent / namespace(host) for parent in parents if parent.is_dir()]


class Containers(Network):
    """Booted hosts, on which each line runs in a login session of `user`. `app` needs no systemd."""

    def __init__(self, folder: Path, user: str) -> None:
        super().__init__(folder)
        self.user, self.booted = user, {}

    def root(self, host: str) -> Path:
        return self.folder / f"root-{host}"

    def create(self, host: str, tree: Path) -> None:
        root = self.root(host)
        run("cp", "-a", "--reflink=auto", tree, root)
        run("chroot", root, "useradd", "--create-home", "ops")
        (root / "etc/sudoers.d/ops").write_text("ops ALL=(ALL) NOPASSWD: ALL\n")
        (root / "etc/hostname").write_text(f"{host}\n")
        (root / "etc/hosts").write_text(f"127.0.0.1 localhost {host}\n")
        (root / "etc/machine-id").write_text(f"{os.urandom(16).hex()}\n")
        (root / "usr/local/bin/retinue").symlink_to(self.folder / "venv/bin/retinue")
        self.boot(host)

    def boot(self, host: str) -> None:
        python = (self.folder / "venv/bin/python").resolve().parents[1]
        command = ["systemd-nspawn", "--boot", "--quiet", "--register=no", "--keep-unit", "--console=passive"]
        command += [f"--directory={self.root(host)}", f"--machine={namespace(host)}", "--link-journal=no"]
        command += [f"--network-namespace-path=/run/netns/{namespace(host)}", f"--bind-ro={self.folder / 'venv'}"]
        command += [] if python == Path("/usr") else [f"--bind-ro={python}"]
        for group in control_groups(host):
            group.mkdir()
            command = ["sh", "-c", 'echo $$ > "$0" && exec "$@"', group / "cgroup.procs", *command]
        self.booted[host] = psutil.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)

    def await_boot(self, host: str) -> None:
        def is_up() -> bool:
            assert self.booted[host].poll() is None, "systemd-nspawn has exited"
            with suppress(AssertionError, StopIteration, psutil.NoSuchProcess):
                return self.as_root(host, "systemctl is-system-running || true").strip() in ("running", "degraded")
            return False

        wait_until(is_up, f"{host} boots", timeout_s=WAIT_S, poll_s=0.5)

    def init_of(self, host: str) -> psutil.Process:
        return next(each for each in self.booted[host].children() if each.name() == "systemd")

    def switch_off(self, host: str) -> None:
        if host in self.booted:
            try:
                self.init_of(host).kill()
            except StopIteration, psutil.NoSuchProcess:
                self.booted[host].terminate()
            self.booted.pop(host).wait(WAIT_S)
            for group in control_groups(host):
                run("find", group, "-depth", "-type", "d", "-delete")

    def as_root(self, host: str, line: str) -> str:
        """Run a line outside any session, as cron does."""
        inside = ("nsenter", "--all", "--target", self.init_of(host).pid)
        return run(*inside, "env", "-i", "PATH=/usr/local/bin:/usr/sbin:/usr/bin", "sh", "-c", line)

    def type(self, host: str, line: str) -> str:
        if host == "app":
            return super().type(host, line)
        login = shlex.join(["runuser", "--login", self.user, "--command", line.replace("TICKET", self.ticket)])
        # Only a process in the container's control groups can open a session.
        printed = self.as_root(host, f"systemd-run --quiet --wait --pipe --collect {login.replace('$', '$$')}")
        if found := re.search(r"^retinue join (\S+)", printed, re.MULTILINE):
            self.ticket = found[1]
        if found := re.search(r"^RETINUE_URL=(retinue://([^@]+)@\S+)", printed, re.MULTILINE):
            self.url, self.token = found[1], found[2]
        return printed

    def unit(self, host: str, name: str) -> str:
        scope = "--system" if self.user == "root" else "--user"
        return self.type(host, f"systemctl {scope} show retinue.service --value --property={name}").strip()

    def await_new_process(self, host: str, old_pid: str) -> None:
        def runs() -> bool:
            return self.unit(host, "ActiveState") == "active" and self.unit(host, "MainPID") != old_pid

        wait_until(runs, f"the unit runs on {host}", timeout_s=WAIT_S, poll_s=0.5)


@pytest.fixture(params=["root", "ops"])
def hosts(request, tree, network):  # noqa: F811
    made = Containers(network.folder, request.param)
    with ExitStack() as cleanup:
        for host in "abcd":
            cleanup.callback(made.switch_off, host)
            made.create(host, tree)
        for host in "abcd":
            made.await_boot(host)
        yield made


def test_from_empty_machines_to_one_that_has_left(hosts) -> None:
    is_root = hosts.user == "root"
    if not is_root:
        assert "enable-linger" in hosts.type("d", "retinue init 2>&1 && retinue leave --force --yes")
        hosts.follow(OPERATE, "lingering")
        for host in "bcd":
            hosts.type(host, "sudo loginctl enable-linger $USER")
    assert "c has joined: 3 nodes" in hosts.start_cluster()
    hosts.follow(OPERATE, "backup")
    assert [hosts.unit(host, "UnitFileState") for host in "abc"] == ["enabled"] * 3
    if is_root:
        check_confinement(hosts)

    pid = hosts.unit("b", "MainPID")
    assert "also after a reboot" in hosts.as_root("b", f"sudo -u {hosts.user} retinue restart 2>&1")
    hosts.await_new_process("b", pid)
    pid = hosts.unit("b", "MainPID")
    hosts.as_root("b", f"kill -KILL {pid}")
    hosts.await_new_process("b", pid)
    hosts.switch_off("b")
    hosts.boot("b")
    hosts.await_boot("b")
    wait_until(lambda: followers(hosts).count("live") == 2, "b returns without a login", timeout_s=WAIT_S, poll_s=0.5)

    hosts.switch_off("c")
    wait_until(lambda: followers(hosts).count("live") == 1, "c is missed", timeout_s=WAIT_S, poll_s=0.5)
    wait_until(lambda: "retinue" in journal(hosts, "warning"), "a warning", timeout_s=WAIT_S, poll_s=0.5)
    assert "serves https://" not in journal(hosts, "warning")
    assert re.search(
        r"^.{15} a retinue\[\d+\]: retinue: node \S+ serves https", hosts.type("a", "retinue logs"), re.MULTILINE
    )
    assert "d has joined: 3 nodes" in hosts.follow(TROUBLESHOOTING, "replace")

    assert "b has caught up" in hosts.follow(TROUBLESHOOTING, "resync")
    assert hosts.unit("b", "ActiveState") == "active"
    assert "b has left" in hosts.follow(OPERATE, "leave")
    assert (
        hosts.as_root("b", "find /etc /home -name 'retinue*.service'; ! grep -sal 'retinue.[s]erve' /proc/*/cmdline")
        == ""
    )
    hosts.type("a", "retinue invite")
    assert "b has joined: 3 nodes" in hosts.type("b", "retinue join TICKET")
    assert hosts.type("b", "retinue get visits") == "many"
    check_changes_of_supervisor(hosts)


@pytest.mark.parametrize("hosts", ["root"], indirect=True)
def test_the_unit_of_the_proxy_outlasts_a_failover_a_crash_and_a_reboot(hosts) -> None:
    """The application's machine is `d`."""
    hosts.start_cluster()
    section = marked_part(MACHINES, "proxy-unit")
    (url,) = re.findall(r"`(redis://\S+)`", section)
    program = f"import redis; print(redis.from_url('{url.replace('TOKEN', hosts.token)}', socket_timeout=60).incr('n'))"
    create, enable = re.findall(r"^\w+\$ (.*)", section, re.MULTILINE)
    variables, unit = (hosts.root("d") / path for path in re.findall(r"`/(etc/\S+)`", section))
    variables.touch(0o600)
    variables.write_text(hosts.type("a", create))
    unit.write_text(code_blocks(section, "ini")[0])
    # DynamicUser hides /tmp, where only this test has installed retinue.
    (drop_ins := unit.with_suffix(".service.d")).mkdir()
    (drop_ins / "test.conf").write_text(f"[Service]\nBindReadOnlyPaths={hosts.folder}/venv\n")

    def increment(starts: int) -> int:
        def has_started() -> bool:
            logged = hosts.as_root("d", "journalctl -b -u retinue-proxy")
            assert "code=exited" not in logged, logged
            return logged.count("Connect Redis clients") == starts

        wait_until(has_started, "the proxy listens", timeout_s=WAIT_S, poll_s=0.5)
        return int(hosts.as_root("d", shlex.join([f"{hosts.folder}/venv/bin/python", "-c", program])))

    hosts.type("d", enable)
    assert increment(starts=1) == 1
    hosts.switch_off(leader(hosts))
    assert increment(starts=1) == 2
    hosts.as_root("d", "systemctl kill --signal=KILL retinue-proxy")
    assert increment(starts=2) == 3
    hosts.switch_off("d")
    hosts.boot("d")
    hosts.await_boot("d")
    assert increment(starts=1) == 4
    assert hosts.token not in hosts.as_root("d", "journalctl; systemctl show retinue-proxy")


def leader(hosts) -> str:
    """The host that leads. On a busy machine, that need not stay the first."""
    listed = json.loads(hosts.type("a", "retinue member list --json"))["members"]
    return next((each["label"] for each in listed if each["leads"] and each["label"] in hosts.booted), "a")


def followers(hosts) -> list[str]:
    status = json.loads(hosts.type(leader(hosts), "retinue status --json"))
    return [each["state"] for each in status["followers"]]


def journal(hosts, priority: str) -> str:
    return hosts.type(leader(hosts), f"journalctl --quiet -t retinue -p {priority}")


def check_confinement(hosts) -> None:
    assert re.search(
        r"^CapEff:\s0+$", hosts.as_root("a", f"cat /proc/{hosts.unit('a', 'MainPID')}/status"), re.MULTILINE
    )
    rating = hosts.as_root("a", "systemd-analyze security retinue.service").splitlines()[-1]
    print(rating)
    assert float(re.search(r"\d+\.\d", rating)[0]) < 3
    assert "run this with sudo" in hosts.as_root("a", "! sudo -u ops retinue doctor 2>&1")


def check_changes_of_supervisor(hosts) -> None:
    hosts.type("d", "retinue restart --background && retinue restart")
    assert hosts.unit("d", "LoadState") == "not-found"
    hosts.type("d", "retinue restart --systemd")
    home = "/var/lib/retinue" if hosts.user == "root" else "/home/ops/.local/state/retinue"
    hosts.as_root("d", f"mv {home} {home}.moved && kill -KILL {hosts.unit('d', 'MainPID')}")
    wait_until(lambda: hosts.unit("d", "ConditionResult") == "no", "the restarts end", timeout_s=WAIT_S, poll_s=0.5)

    hosts.as_root("d", f"mv {home}.moved {home}")
    hosts.type("d", "retinue start --background && retinue stop")
    hosts.type("d", f"yes | head -c 9999 > {home}/data/retinue.db")
    assert "d serves" in hosts.type("d", "retinue start --systemd 2>&1")
    wait_until(lambda: followers(hosts).count("live") == 2, "d heals", timeout_s=WAIT_S, poll_s=0.5)

    hosts.type("d", "retinue restart --background && retinue stop")
    create_database = f"import sqlite3; sqlite3.connect('{home}/data/retinue.db').execute('CREATE TABLE other (a)')"
    hosts.type("d", f'rm -r {home}/data/* && python3 -c "{create_database}"')
    assert "another application" in hosts.type("d", "! retinue start --systemd 2>&1")
    assert hosts.unit("d", "LoadState") == "not-found"
