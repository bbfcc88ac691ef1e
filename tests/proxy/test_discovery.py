"""What the proxy logs about members that it cannot reach."""

import logging
import re
from contextlib import ExitStack
from types import SimpleNamespace

from retinue.cluster.ports import free_ports
from retinue.proxy.discovery import Discovery
from retinue.settings import START_GRACE_S, Settings
from tests.proxy.process import ProxyProcess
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
