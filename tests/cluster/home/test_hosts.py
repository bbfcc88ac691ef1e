"""The commands of docs/operate.md on hosts in network namespaces, as an ordinary user, from an installed wheel."""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from tests.manual import ROOT, code_blocks, marked_part
from tests.waiting import wait_until

OPERATE, TROUBLESHOOTING, MACHINES = "docs/operate.md", "docs/troubleshooting.md", "docs/reference/deployment.md"
HOSTS = {"a": "10.0.0.1", "b": "10.0.0.2", "c": "10.0.0.3", "d": "10.0.0.4", "app": "10.0.0.9"}
GATEWAY = "10.0.0.254"
NOBODY = 65534
AS_NOBODY = ("setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups")

WRITE_THROUGH_SENTINEL = """
from redis.sentinel import Sentinel

access = {"password": "TOKEN", "ssl": True, "ssl_ca_certs": "ca.pem", "socket_timeout": 5}
nodes = [(host, 6400) for host in ("10.0.0.1", "10.0.0.2", "10.0.0.3")]
Sentinel(nodes, sentinel_kwargs=access, **access).master_for("mymaster").set("visits", "many")
"""

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def run(*command: object) -> str:
    done = subprocess.run([*map(str, command)], capture_output=True, text=True, check=False, timeout=300)
    assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
    return done.stdout


def namespace(host: str) -> str:
    return f"retinue-{os.getpid()}-{host}"


def switch_off(host: str) -> None:
    for pid in run("ip", "netns", "pids", namespace(host)).split():
        with suppress(ProcessLookupError):
            os.kill(int(pid), signal.SIGKILL)


def install(folder: Path) -> None:
    """Build the wheel, and install it for an interpreter that an ordinary user may run."""
    pythons = (os.path.realpath(sys.executable), "/usr/bin/python3")
    check = "import sys, venv; assert sys.version_info >= (3, 14)"
    trial = [[*AS_NOBODY, "env", each, "-Ic", check] for each in pythons]
    usable = [words[-3] for words in trial if not subprocess.run(words, capture_output=True, check=False).returncode]
    if not usable:
        pytest.skip("needs a Python 3.14 that the user nobody may run")
    pip = (sys.executable, "-Im", "pip", "--quiet")
    run(*pip, "wheel", "--no-deps", "--no-build-isolation", "--wheel-dir", folder, ROOT)
    run(usable[0], "-Im", "venv", "--without-pip", folder / "venv")
    run(
        "env",
        "-u",
        "PYTHONPATH",
        *pip,
        "--python",
        folder / "venv/bin/python",
        "install",
        *folder.glob("*.whl"),
        "redis",
    )


class Network:
    """Hosts on one switch, with no way out."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.ticket = self.token = self.url = ""

    def connect(self, host: str) -> None:
        switch, own = ("ip", "-n", namespace("switch")), ("ip", "-n", namespace(host))
        run(*switch, "link", "add", f"to-{host}", "type", "veth", "peer", "name", "eth0", "netns", namespace(host))
        run(*switch, "link", "set", f"to-{host}", "master", "lan", "up")
        run(*own, "address", "add", f"{HOSTS[host]}/24", "dev", "eth0")
        for link in ("lo", "eth0"):
            run(*own, "link", "set", link, "up")
        run(*own, "route", "add", "default", "via", GATEWAY)
        (self.folder / host).mkdir()
        os.chown(self.folder / host, NOBODY, NOBODY)

    def type(self, host: str, line: str) -> str:
        """Run a line of the page on a host, with what earlier lines have printed."""
        line = line.replace("TICKET", self.ticket).replace("TOKEN", self.token)
        variables = [f"HOME={self.folder / host}", f"PATH={self.folder}/venv/bin:/usr/bin:/bin"]
        variables += [f"RETINUE_URL={self.url}"] if host == "app" else []
        named = ("unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"', host)
        shell = ("env", "-i", *variables, "sh", "-c", f"cd && {line}")
        printed = run("ip", "netns", "exec", namespace(host), *named, *AS_NOBODY, *shell)
        if found := re.search(r"^retinue join (\S+)", printed, re.MULTILINE):
            self.ticket = found[1]
        if found := re.search(r"^RETINUE_URL=(retinue://([^@]+)@\S+)", printed, re.MULTILINE):
            self.url, self.token = found[1], found[2]
        return printed

    def follow(self, page: str, marker: str) -> str:
        """Run the commands in a marked part of the manual, and check the output that it shows without placeholders."""
        session = "".join(code_blocks(marked_part(page, marker), "console"))
        steps = re.findall(r"^(\w+)\$ (.*)\n((?:(?!\w+\$ ).*\n)*)", session, re.MULTILINE)
        assert steps, f"{page} has no commands after {marker}"
        printed = []
        for host, command, shown in steps:
            printed.append(self.type(host, command))
            for line in shown.splitlines():
                assert re.search("TICKET|TOKEN", line) or line in printed[-1], f"{command}: {printed[-1]}"
        return "".join(printed)

    def start_cluster(self) -> str:
        """Start three nodes as the guide says, and write from `app` with each kind of client."""
        printed = self.follow(OPERATE, "first-example")
        self.follow(OPERATE, "application")
        self.type("app", f"python -c {shlex.quote(WRITE_THROUGH_SENTINEL)}")
        return printed


@pytest.fixture
def network():
    if missing := [name for name in ("ip", "setpriv", "unshare", "tcpdump", "curl") if not shutil.which(name)]:
        pytest.skip(f"needs {', '.join(missing)}")
    with ExitStack() as cleanup:
        for host in ("switch", *HOSTS):
            if subprocess.run(["ip", "netns", "add", namespace(host)], capture_output=True, check=False).returncode:
                pytest.skip("only root may mount network namespaces, and not in every container")
            cleanup.callback(run, "ip", "netns", "delete", namespace(host))
            cleanup.callback(switch_off, host)
        folder = Path(tempfile.mkdtemp(prefix="retinue-hosts-"))
        cleanup.callback(shutil.rmtree, folder, ignore_errors=True)
        folder.chmod(0o755)
        install(folder)
        run("ip", "-n", namespace("switch"), "link", "add", "lan", "up", "type", "bridge")
        made = Network(folder)
        for host in HOSTS:
            made.connect(host)
        yield made


def test_from_empty_machines_to_a_replaced_one(network) -> None:
    capture = network.folder / "capture.pcap"
    tcpdump = [
        "ip",
        "netns",
        "exec",
        namespace("switch"),
        "tcpdump",
        "--immediate-mode",
        "-B16384",
        "-Ui",
        "lan",
        "-w",
        "-",
    ]
    with capture.open("wb") as file, subprocess.Popen(tcpdump, stdout=file, stderr=subprocess.PIPE) as capturing:
        try:
            assert b"listening on lan" in capturing.stderr.readline()
            network.start_cluster()
            network.type("app", "retinue put a-telling-key a-telling-value")
            values = [network.type("c", f"retinue get {key}").strip() for key in ("beta", "color", "visits")]
        finally:
            capturing.terminate()
    assert values == ["true", "blue", "many"]
    for port in (8000, 9000, 6400):
        assert run("sh", "-c", f"tcpdump -nr - 'tcp port {port} and greater 200' < {shlex.quote(str(capture))}")
    secret = network.type("a", "cat .local/state/retinue/secret").strip()
    hidden = ("color", "visits", "a-telling", "mymaster", network.token, network.ticket[-32:], secret)
    assert [text for text in hidden if text.encode() in capture.read_bytes()] == []

    increment = start_proxy(network)
    network.follow(OPERATE, "backup")
    network.type("a", "retinue invite")
    refusal = network.type("d", "! retinue join TICKET --address 10.0.0.77 2>&1 && test ! -e .local")
    assert "does not reach the new node at 10.0.0.77:9000" in refusal

    run("ip", "-n", namespace("c"), "link", "set", "eth0", "down")
    switch_off("c")
    wait_until(lambda: [each["state"] for each in status(network)["followers"]].count("live") == 1, "c is missed")
    assert "d has joined: 3 nodes" in network.follow(TROUBLESHOOTING, "replace")
    network.type("a", "retinue stop")
    network.type("app", "retinue put after replacement")
    assert [network.type("d", f"retinue get {key}") for key in ("after", "visits")] == ["replacement", "many"]
    assert network.type("app", increment) == "2\n"


def start_proxy(network: Network) -> str:
    """Run the command of the proxy's unit on `app`, with its own token. Returns a line that writes through it."""
    section = marked_part(MACHINES, "proxy-unit")
    (url,) = re.findall(r"`(redis://\S+)`", section)
    program = f"import redis; print(redis.from_url('{url.replace('TOKEN', network.token)}').incr('count'))"
    increment, own = f"python -c {shlex.quote(program)}", (network.url, network.token)
    network.type("a", re.findall(r"^a\$ (.*)", section, re.MULTILINE)[0])
    (command,) = re.findall(r"^ExecStart=/usr/local/bin/(.*)", section, re.MULTILINE)
    network.type("app", f"{command} >proxy.log 2>&1 &")
    network.url, network.token = own
    wait_until(lambda: "redis://" in network.type("app", "cat proxy.log || true"), "the proxy listens")
    assert network.type("app", increment) == "1\n"
    return increment


def status(network: Network) -> dict:
    return json.loads(network.type("a", "retinue status --json"))
