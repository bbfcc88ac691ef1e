"""Our clients, the command line and other programs on a cluster with TLS."""

import asyncio
import pickle
import shutil
import ssl
import subprocess

import pytest
import redis

from retinue import AsyncClient, Client, tokens
from retinue.cli import main
from retinue.client.cluster_url import parse_cluster_url
from retinue.cluster.local.cluster import Cluster
from retinue.errors import BadRequest, NotLeader, SettingsError, Unreachable
from retinue.plumbing.ports import free_ports
from retinue.plumbing.tls.contexts import operator_context
from retinue.plumbing.tls.identity import ca_hash
from tests.manual import code_blocks, marked_part
from tests.plumbing.tls.encrypted import CA, OTHER_CA, settings_in, wait_for_leader
from tests.serving import wait_until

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


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-be", "utf-8-sig"])
def test_a_ca_file_as_windows_saves_it(encrypted, tmp_path, encoding):
    (tmp_path / "ca.pem").write_text(OTHER_CA.rstrip() + CA, encoding, newline="\r\n")
    with Client(encrypted.http.url, ca=tmp_path / "ca.pem") as client:
        assert client.put("saved", encoding).committed


@pytest.fixture
def home_made(tmp_path):
    """A CA without a key usage, and a certificate that it has signed."""
    new_key = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes"
    script = f"""cd "$0"
    openssl req -x509 {new_key} -keyout ca.key -out ca.crt -subj /CN=Shop
    openssl req {new_key} -keyout node.key -out node.csr -subj /CN=node
    printf 'subjectAltName=IP:127.0.0.1\\nauthorityKeyIdentifier=keyid\\n' > node.ext
    openssl x509 -req -in node.csr -CA ca.crt -CAkey ca.key -set_serial 2 -extfile node.ext -out node.crt
    """
    run("openssl", "version")
    run("sh", "-ec", script, str(tmp_path))
    return tmp_path


@pytest.mark.full
def test_a_ca_that_fails_strict_verification_can_be_reissued(start, home_made, monkeypatch):
    def as_in_python_3_13(*arguments, **options):
        context = create(*arguments, **options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    served = wait_for_leader(start(tls_cert_file=home_made / "node.crt", tls_key_file=home_made / "node.key"))
    create = ssl.create_default_context
    monkeypatch.setattr(ssl, "create_default_context", as_in_python_3_13)
    with pytest.raises(Unreachable, match=r"key usage.*reissue the CA.*docs/reference/tls.md"):
        Client(served.http.url, ca=home_made / "ca.crt", retry=False).put("a", 1)
    (reissue,) = code_blocks(marked_part("docs/reference/tls.md", "reissue-ca"), "sh")
    run("sh", "-ec", f'cd "$0"\n{reissue}', str(home_made))
    with Client(served.http.url, ca=home_made / "new-ca.crt") as client:
        assert client.put("a", 1).committed


@pytest.mark.full
@pytest.mark.parametrize(("encoding", "key_file"), [("ascii", "node.key"), ("utf-16", "all.pem")])
def test_a_chain_that_was_joined_without_newlines(start, home_made, encoding, key_file):
    parts = [(home_made / name).read_text().rstrip() for name in ("node.crt", "ca.crt", "node.key")]
    (home_made / "all.pem").write_text("".join(parts), encoding)
    served = wait_for_leader(start(tls_cert_file=home_made / "all.pem", tls_key_file=home_made / key_file))
    assert ssl.get_server_certificate(("127.0.0.1", served.http.port)).rstrip() == parts[0]


@pytest.mark.full
def test_an_incomplete_chain_is_not_blamed_on_the_key(home_made):
    chain = home_made / "chain.pem"
    chain.write_text((home_made / "node.crt").read_text() + CA[:200])
    with pytest.raises(SettingsError, match=r"^tls_cert_file=\S+ holds a damaged or incomplete certificate"):
        operator_context(chain, home_made / "node.key")


@pytest.mark.full
def test_a_signing_request_beside_the_certificate_is_ignored(home_made):
    certificate, key, joined = home_made / "node.crt", home_made / "node.key", home_made / "joined.pem"
    run("openssl", "req", "-new", "-key", str(key), "-subj", "/CN=node", "-out", str(joined))
    joined.write_text(joined.read_text() + certificate.read_text())
    assert operator_context(joined, key)[1] == operator_context(certificate, key)[1]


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


@pytest.mark.full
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
