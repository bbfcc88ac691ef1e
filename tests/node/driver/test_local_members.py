"""The nodes of a local cluster use the addresses that they get at their start, and never a stored one."""

import select
import socket

import pytest

from retinue.plumbing.ports import free_ports
from retinue.plumbing.settings import PEER_PORT_OFFSET, unknown_variables
from tests.serving import wait_until

NAMES = ("leader", "follower1", "follower2", "follower3")


class LocalNodes:
    """Three nodes or four. A socket listens at each peer port that they have left, where a copy's node could be."""

    def __init__(self, nodes, monkeypatch):
        self.nodes, self.monkeypatch, self.numbers, self.left = nodes, monkeypatch, [0, 1, 2], {}

    @property
    def urls(self):
        return {NAMES[number]: self.nodes.url(number) for number in self.numbers}

    def start(self, *numbers):
        self.monkeypatch.setenv("RETINUE_LOCAL_MEMBERS", ",".join(map("=".join, self.urls.items())))
        self.nodes.start(*numbers or self.numbers[::-1])

    def add(self):
        self.numbers.append(3)
        self.start(3)
        self.nodes.change("POST", "/members", {"url": self.nodes.url(3)}).checked()
        self.wait_for_roster(self.urls)

    def move(self, ports=()):
        """Stop the nodes, give them these ports or new ones, and return the former ports."""
        self.nodes.stop()
        self.check_left_ports()
        former = [self.nodes.ports[number] for number in self.numbers]
        self.left |= {port: socket.create_server(("127.0.0.1", port + PEER_PORT_OFFSET)) for port in former}
        for port in ports:
            self.left.pop(port).close()
        self.nodes.ports.update(enumerate(ports or free_ports(len(former))))
        return former

    def check_left_ports(self):
        assert select.select(list(self.left.values()), [], [], 0)[0] == []

    def listed(self, number):
        return {each["name"]: each["url"] for each in self.nodes.status(number)["members"]}

    def wait_for_roster(self, urls):
        def has_them(number):
            roster = self.nodes.node(number).replica.trusted_configuration.roster
            return urls.items() <= {(name, each.url) for name, each in roster.items()}

        wait_until(lambda: all(map(has_them, self.nodes.running)))


@pytest.fixture
def local(nodes, monkeypatch, request):
    nodes.settings |= getattr(request, "param", {})
    made = LocalNodes(nodes, monkeypatch)
    made.start()
    nodes.wait_for(2)
    nodes.put("blue")
    yield made
    made.check_left_ports()
    for listener in made.left.values():
        listener.close()


def test_a_follower_has_the_new_addresses_before_a_leader_connects(local, nodes):
    local.move()
    local.start(1)
    assert local.listed(1) == local.urls
    local.start(2, 0)
    nodes.put("green")


def test_ports_change_again_before_the_roster_has_them(local, nodes):
    local.add()
    for _ in range(2):
        local.move()
        local.start(0)
        assert local.listed(0) == local.urls
    local.start(1, 2, 3)
    local.wait_for_roster(local.urls)
    nodes.put("green")


@pytest.mark.parametrize("returns", [False, True])
def test_a_follower_that_has_missed_a_move_skips_its_addresses(local, nodes, returns):
    local.add()
    first_ports = local.move()
    local.start(3, 2, 0)
    local.wait_for_roster({name: url for name, url in local.urls.items() if name != "follower1"})
    local.move(first_ports if returns else ())
    local.start(1)
    seen, node = set(), nodes.node(1)
    node.add_cycle_listener(lambda: seen.update(each.http_url for each in node.members))
    local.start(3, 0)  # Without follower2, its address of the second start stays in the roster.
    nodes.put("green")
    wait_until(lambda: nodes[1]("GET", "/kv/color").json_object.get("value") == "green")
    local.start(2)
    local.wait_for_roster(local.urls)
    assert seen == set(local.urls.values())


def test_a_member_that_has_never_reached_its_new_port_can_be_replaced(local, nodes):
    local.add()
    local.move()
    local.start(2, 1, 0)
    local.wait_for_roster({name: local.urls[name] for name in NAMES[:3]})
    urls = local.urls | {"follower3": nodes.url("elsewhere")}
    nodes.start("elsewhere", local_members=urls)  # Without these, it would look for its original at the old port.
    nodes.at_leader("PUT", "/members/follower3", {"url": urls["follower3"]})
    local.wait_for_roster(urls)
    wait_until(lambda: all(local.listed(number) == urls for number in nodes.running))


@pytest.mark.parametrize("local", [{"host": "0.0.0.0", "insecure": True, "peer_host": "localhost"}], indirect=True)
def test_unchanged_ports_keep_the_address_that_a_leader_advertises(local, nodes):
    advertised = local.urls | {"leader": nodes.node(0).settings.advertise_url}
    assert local.listed(0) == advertised != local.urls
    nodes.stop()
    local.start(1)
    assert local.listed(1) == advertised


def test_the_variables_of_a_local_cluster_are_known():
    assert unknown_variables({"RETINUE_LOCAL_MEMBERS": "leader=http://a:1", "RETINUE_PRIVATE_DIRECTORY": "data"}) == []
