"""What a leader checks before it gives the peer secret for a ticket, and what the new machine checks first."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from retinue.cluster.home import joining
from retinue.plumbing.clock import wall_ms
from retinue.plumbing.ports import free_ports
from retinue.plumbing.settings import peer_address
from tests.plumbing.tls.encrypted import SECRET
from tests.waiting import until, wait_until

NONCE = "1" * 32


@pytest.fixture
def nodes(nodes):
    nodes.secret = SECRET
    nodes.settings |= {"tls": True, "require_token": True, "resp": False, "followers": (), "write_quorum": 0}
    return nodes


class Machine:
    """A machine that wants to join. Its peer port sends the nonce once `may_respond` returns true."""

    def __init__(self, nodes):
        self._nodes, self.url, self.calls = nodes, f"https://127.0.0.1:{free_ports(1)[0]}", 0
        self.may_respond = lambda: True
        self._server = nodes.host.run(asyncio.start_server(self._respond, *peer_address(self.url)))

    async def _respond(self, _, writer):
        self.calls += 1
        await until(self.may_respond)
        writer.write(NONCE.encode())
        writer.close()

    async def close(self):
        self._server.close()

    def join(self, key, **fields):
        """The reason of the refusal; empty if the machine has got the secret."""
        body = {"ticket": key, "url": self.url, "nonce": NONCE} | fields
        response = self._nodes.send("POST", "/join", body, token="").json_object
        return "" if "secret" in response else response["detail"]


@pytest.fixture
def new_machine(nodes):
    nodes.start(0)
    nodes.wait_for(0)

    def create():
        machine = Machine(nodes)
        stack.callback(lambda: nodes.host.run(machine.close()))
        return machine

    with ExitStack() as stack:
        yield create


def invite(nodes, **fields):
    created = nodes.send("POST", "/tickets", fields).checked().json_object
    return joining.parse_ticket(created["ticket"]).key, created["expires_ms"]


@pytest.mark.parametrize("setting", ["tls", "require_token"])
def test_a_cluster_issues_no_ticket_without(nodes, setting):
    nodes.settings[setting] = False
    nodes.start(0)
    nodes.wait_for(0)
    assert "Tickets need tls and require_token" in nodes.send("POST", "/tickets", {}).body.decode()


def test_an_invalid_ticket_gets_no_secret_and_makes_the_leader_dial_nobody(nodes, new_machine):
    first, second, (key, _) = new_machine(), new_machine(), invite(nodes)
    assert "did not issue" in second.join("0" * 32)
    assert first.join(key) == first.join(key) == ""
    assert "used up" in second.join(key)
    key, expires_ms = invite(nodes, ttl_s=0.01)
    wait_until(lambda: wall_ms() > expires_ms)
    assert "has expired" in second.join(key)
    assert second.calls == 0


def test_two_machines_at_once_do_not_share_the_last_place_of_a_ticket(nodes, new_machine):
    slow, fast, (key, _) = new_machine(), new_machine(), invite(nodes)
    refusals = []
    slow.may_respond = lambda: refusals
    with ThreadPoolExecutor() as threads:
        late = threads.submit(slow.join, key)
        wait_until(lambda: slow.calls)
        refusals.append(fast.join(key))
        assert refusals == [""]
        assert "used up" in late.result()


def test_a_rotation_voids_a_ticket(nodes, new_machine):
    key, _ = invite(nodes)
    for stage in "begin", "finish":
        nodes.send("POST", "/rotation", {"stage": stage}).checked()
    assert "did not issue" in new_machine().join(key)


def test_a_valid_ticket_is_refused_for_the_wrong_machine(nodes, new_machine):
    machine, (key, _) = new_machine(), invite(nodes)
    assert "another program responds" in machine.join(key, nonce="2" * 32)
    assert "data of another cluster" in machine.join(key, cluster_id="another")
    assert "still" in machine.join(key, url=nodes.url(0))
    assert machine.join(key) == ""
