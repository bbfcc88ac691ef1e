"""What the proxy logs about members that it cannot reach."""

import logging
import os
import re
import socket
import subprocess
import time
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from retinue import LocalCluster
from retinue.client.blocking import call
from retinue.plumbing.ports import free_ports
from retinue.plumbing.processes import RETINUE
from retinue.plumbing.settings import START_GRACE_S, Settings
from retinue.plumbing.tls.identity import ca_hash
from retinue.server.proxy.discovery import LOCATE_S, Discovery
from tests.fast_forward import is_silent
from tests.server.proxy.process import ProxyProcess
from tests.server.proxy.serving import read, send
from tests.waiting import wait_until


def test_it_warns_only_of_members_that_no_given_url_reaches(host, tmp_path):
    """As in the compose file, the leader advertises an address that the proxy cannot reach. Its follower is down."""
    ports = free_ports(3)
    given, advertised, down = (f"http://127.0.0.1:{port}" for port in ports)
    settings = Settings(port=ports[0], data_dir=tmp_path, advertise_url=advertised, followers=(down,), write_quorum=0)
    with ExitStack() as stack:
        stack.callback(host.stop, served := host.start(settings))
        assert [member.http_url for member in served.node.members] == [advertised, down]
        proxy = stack.enter_context(ProxyProcess([given]))
        proxy.connect()  # With a client, it polls often.
        wait_until(lambda: f"{down} cannot be used" in proxy.log)
        assert re.findall(r"(\S+) cannot be used", proxy.log) == [down]


def test_a_redis_port_that_refuses_links_is_named_once_and_tried_by_one_client_at_a_time(host, start_leader):
    served = start_leader(resp_port=free_ports(1)[0])
    with ProxyProcess([f"http://127.0.0.1:{served.http.port}"]) as proxy:
        conns = [proxy.connect() for _ in range(200)]
        assert {conn("PING") for conn in conns} == {b"+PONG"}
        host.run(served.resp.stop())
        wait_until(lambda: f"its Redis port at 127.0.0.1:{served.resp.port} has failed" in proxy.log)
        with socket.create_server(("127.0.0.1", served.resp.port)) as listener, listener.accept()[0]:
            time.sleep(LOCATE_S + 0.3)
            assert is_silent(listener), "no other client dials while the first waits"
        assert proxy.log.count("Connection refused") == 1


def test_after_a_rotation_it_names_the_certificate_and_reads_the_ca_again(tmp_path, monkeypatch):
    def run(*words):
        access = {"RETINUE_TOKEN": cluster.token, "RETINUE_CA": str(cluster.ca_file)}
        return subprocess.check_output([*RETINUE, *words, "--url", cluster.urls[0]], env=os.environ | access)

    with LocalCluster(tls=True, require_token=True) as cluster:
        with cluster.client() as admin:
            token = admin.request("POST", "/tokens", {"name": "shop", "role": "write"})["token"]
        (ca := tmp_path / "ca.pem").write_bytes(run("ca"))
        monkeypatch.setenv("RETINUE_TOKEN", token)
        monkeypatch.setenv("RETINUE_CA", str(ca))
        with ProxyProcess(cluster.urls) as proxy:
            assert proxy.connect()("AUTH", token) == b"+OK"
            run("rotate")
            both = run("ca")
            run("rotate", "--finish")
            send(conn := proxy.connect(), f"AUTH {token}; INCR n")
            wait_until(lambda: "certificate" in proxy.log and "has the current CA" in proxy.log)
            ca.write_bytes(both)
            assert read(conn, 2) == "+OK :1"


@pytest.mark.slow
def test_a_failover_waits_for_no_download_of_a_pinned_ca(monkeypatch):
    def downloads(node):
        metrics = call(node.url, "GET", "/metrics", ca=cluster.ca_file).body.decode()
        return re.findall(r'_total\{.*route="/ca.pem".*', metrics)

    with LocalCluster(3, tls=True) as cluster:
        monkeypatch.setenv("RETINUE_CA", ca_hash(cluster.ca_file.read_text()))
        with ProxyProcess(cluster.urls) as proxy:
            conn, followers = proxy.connect(), cluster.followers
            assert conn("INCR", "n") == b":1"
            wait_until(lambda: all(map(downloads, followers)), "the proxy polls all nodes")
            before = list(map(downloads, followers))
            cluster.leader.kill()
            assert conn("INCR", "n") == b":2"
            assert list(map(downloads, followers)) == before


def test_without_clients_it_warns_only_of_a_node_that_stays_away(fast_forward, caplog):
    def levels():
        return [record.levelname for record in caplog.records if record.getMessage().startswith(down)]

    async def start():
        return Discovery(lambda: SimpleNamespace(urls=(down,), token="", ca=None), lambda: None, needs_tokens=False)

    async def stop():
        discovery.stop()

    down = f"http://127.0.0.1:{free_ports(1)[0]}"
    caplog.set_level(logging.INFO)
    discovery = fast_forward.run(start())
    try:
        wait_until(levels)
        fast_forward.pass_time(START_GRACE_S)
        wait_until(lambda: levels() == ["INFO", "WARNING"])
    finally:
        fast_forward.run(stop())
