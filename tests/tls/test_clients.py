"""Our clients, the command line and other programs on a cluster with TLS."""

import asyncio
import pickle
import shutil
import subprocess

import pytest
import redis

from retinue import AsyncClient, Client, tokens
from retinue.cli import main
from retinue.client.cluster_url import parse_cluster_url
from retinue.cluster.local import Cluster
from retinue.cluster.ports import free_ports
from retinue.errors import BadRequest, NotLeader, SettingsError, Unreachable
from retinue.tls.identity import ca_hash
from tests.serving import wait_until
from tests.tls.encrypted import CA, OTHER_CA, settings_in, wait_for_leader

HASH = ca_hash(CA)


class Pair:
    """A leader and a follower that require a token. `url` names only the follower."""

    def __init__(self, host, folder):
        self.token = tokens.create(folder / "tokens", "admin")
        self.ca_file = folder / "ca.pem"
        self.ca_file.write_text(CA)
        self.follower = host.start(settings_in(folder, role="follower", follower_id="1", token_file=folder / "tokens"))
        address = f"127.0.0.1:{self.follower.http.port}"
        self.leader = host.start(settings_in(folder, followers=address, write_quorum=1, token_file=folder / "tokens"))
        wait_for_leader(self.leader)
        wait_until(self.follower.node.leader_url)
        self.url = f"retinue://{self.token}@{address}?ca={HASH}"


@pytest.fixture(scope="module")
def pair(host, tmp_path_factory):
    running = Pair(host, tmp_path_factory.mktemp("pair"))
    yield running
    host.stop(running.leader)
    host.stop(running.follower)


def run(*command):
    if shutil.which(command[0]) is None:
        pytest.skip(f"needs {command[0]}")
    return subprocess.run(command, input="", capture_output=True, text=True, check=True).stdout


def test_the_url_is_enough_and_the_token_follows_the_leader(pair, monkeypatch):
    async def use():
        async with AsyncClient() as client:
            await asyncio.gather(*(client.put(f"async/{number}", number) for number in range(5)))
            return [change.key async for change in client.watch("async/", timeout=0.3)]

    monkeypatch.setenv("RETINUE_URL", pair.url)
    with Client() as client:
        client.put("color", "blue")
        assert next(client.watch("color")).value == "blue"
        with pickle.loads(pickle.dumps(client)) as copy:
            assert copy.get("color").value == "blue"
    assert len(asyncio.run(use())) == 5


def test_a_pickled_client_does_not_need_the_ca_file(pair, tmp_path, monkeypatch):
    monkeypatch.setenv("RETINUE_CA", shutil.copy(pair.ca_file, tmp_path))
    pickled = pickle.dumps(Client(pair.follower.http.url, token=pair.token))
    (tmp_path / "ca.pem").unlink()
    with pickle.loads(pickled) as client:
        client.put("pickled", 1)


def test_with_another_ca_in_the_file_the_token_goes_only_to_named_nodes(pair, certificate):
    client = Client(pair.follower.http.url, token=pair.token, ca=CA + certificate[0].read_text(), retry=False)
    with client, pytest.raises(NotLeader, match="only to addresses that you list"):
        client.put("a", 1)


@pytest.mark.parametrize(
    ("ca", "message"),
    [(None, "give the cluster's CA"), (OTHER_CA, "did not sign"), (ca_hash(OTHER_CA), "belongs to another cluster")],
    ids=["none", "file", "hash"],
)
def test_an_unknown_ca_is_explained(encrypted, ca, message):
    async def put():
        async with AsyncClient(encrypted.http.url, ca=ca, retry=False) as client:
            await client.put("a", 1)

    with pytest.raises(Unreachable, match=message), Client(encrypted.http.url, ca=ca, retry=False) as client:
        client.put("a", 1)
    with pytest.raises(Unreachable, match=message):
        asyncio.run(put())


def test_the_wrong_scheme_is_explained(encrypted, alone):
    with pytest.raises(BadRequest, match="write https://"), Client(f"127.0.0.1:{encrypted.http.port}") as client:
        client.put("a", "x" * 500_000)
    for ca in (CA, HASH):
        with pytest.raises(Unreachable, match="does not speak TLS"):
            Client(f"https://127.0.0.1:{alone.http.port}", ca=ca, retry=False).put("a", 1)
    with pytest.raises(SettingsError, match="would not be encrypted"):
        Client("127.0.0.1:1", ca=CA)
    assert alone("GET", "/ca.pem").status == 404


def test_a_url_is_parsed_and_written():
    text = f"retinue://a%2Fb@one,[::1]:8001?ca={HASH},{ca_hash(OTHER_CA)}"
    url = parse_cluster_url(text)
    assert (url.nodes, url.token, len(url.hashes)) == (("https://one:8000", "https://[::1]:8001"), "a/b", 2)
    assert url.with_token() == text
    assert "a/b" not in repr(url)


@pytest.mark.parametrize("rest", ["hidden@", "hidden@a:0", "hidden@a?ca=1", "a?token=hidden", "a:hidden", "hidden@a/b"])
def test_an_invalid_url_does_not_show_its_token(rest, capsys):
    with pytest.raises(SettingsError) as raised:
        Client(f"retinue://{rest}")
    assert main(["get", "a", "--url", f"retinue://{rest}"]) == 2
    assert "hidden" not in str(raised.value) + str(capsys.readouterr())


def test_the_command_line(pair, capsys, monkeypatch):
    assert main(["ca", "--url", pair.leader.http.url]) == 4
    assert main(["ca", "--url", pair.leader.http.url, "--unverified", "--hash"]) == 0
    assert capsys.readouterr().out == HASH + "\n"
    monkeypatch.setenv("RETINUE_URL", pair.url)
    assert main(["ca"]) == 0
    assert capsys.readouterr().out == CA
    assert [main(command) for command in (["put", "cli", "1"], ["status"], ["verify"])] == [0, 0, 0]
    assert pair.token not in str(capsys.readouterr())


def test_curl_redis_cli_and_openssl(pair):
    ca, port = str(pair.ca_file), str(pair.leader.resp.port)
    assert run("redis-cli", "--tls", "--cacert", ca, "-p", port, "-a", pair.token, "set", "tool", "yes") == "OK\n"
    bearer = f"Authorization: Bearer {pair.token}"
    assert '"yes"' in run("curl", "--noproxy", "*", "--cacert", ca, "-H", bearer, f"{pair.leader.http.url}/kv/tool")
    checks = ["-CAfile", ca, "-x509_strict", "-verify_return_error", "-verify_ip", "127.0.0.1"]
    for version in ("-tls1_2", "-tls1_3"):
        assert "Verification: OK" in run("openssl", "s_client", "-connect", f"127.0.0.1:{port}", version, *checks)
    fingerprint = run("openssl", "x509", "-in", ca, "-noout", "-fingerprint", "-sha256").partition("=")[2]
    assert fingerprint.strip().replace(":", "").lower() == HASH


def test_the_sentinel_of_redis_py(pair):
    options = {"ssl": True, "ssl_ca_certs": str(pair.ca_file), "password": pair.token}
    sentinel = redis.Sentinel([("127.0.0.1", pair.follower.resp.port)], sentinel_kwargs=options, **options)
    wait_until(lambda: "leader" in pair.follower.node.driver.peers.redis_ports())
    with sentinel.sentinels[0], sentinel.master_for("mymaster") as master:
        assert master.set("sentinel", "yes")


def test_a_local_cluster(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("RETINUE_DATA_DIR", str(tmp_path))
    with Cluster(tmp_path, free_ports(2), {"tls": "true", "write_quorum": "1", "memory": "true"}) as cluster:
        assert main(["put", "color", "blue"]) == 0
        capsys.readouterr()
        assert main(["ca"]) == 0
        assert capsys.readouterr().out == cluster.ca_file.read_text()
