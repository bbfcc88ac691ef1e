"""Member names and addresses."""

import pytest

from retinue.core.entries import HardState
from retinue.errors import SettingsError
from retinue.node.driver.addresses import known_members, members_of, refuse_members, refuse_roster, with_own_url
from retinue.node.links.handshake import Member
from retinue.plumbing.settings import load


def test_a_nodes_own_advertise_url_overrides_the_leaders() -> None:
    members = members_of(load({"followers": "follower1:8001,follower2:8002", "peer_host": "leader"}, {}))
    assert [member.peer_address for member in members] == ["leader:9000", "follower1:9001", "follower2:9002"]

    default = load({"role": "follower"}, {})
    assert with_own_url(default, "follower2", members) == members

    advertising = load({"role": "follower", "advertise_url": "http://127.0.0.1:18002"}, {})
    corrected = with_own_url(advertising, "follower2", members)
    assert corrected[:2] == members[:2]
    assert (corrected[2].peer_address, corrected[2].http_url) == ("follower2:9002", "http://127.0.0.1:18002")


def test_a_node_whose_data_belongs_to_a_member_takes_no_other_name() -> None:
    """Epochs are owned by members: two disks that swap their names could lead in one epoch."""
    members = members_of(load({"followers": "a:8001,b:8002", "peer_host": "leader"}, {}))
    follower = load({"role": "follower"}, {})
    blank, named = HardState("x"), HardState("x", name="follower2", nodes=3, cluster_id="c")
    assert refuse_members(follower, blank, "leader", "follower1", members) == ""
    assert refuse_members(follower, named, "leader", "follower2", members) == ""
    refusal = refuse_members(follower, named, "leader", "follower1", members)
    assert refusal == "leader calls this node follower1, its data says follower2: name the followers in their order."


def listing(*names: str, address: str = "127.0.0.1:1") -> tuple[Member, ...]:
    return tuple(Member(name, address, "") for name in names)


TWO, BLANK = listing("leader", "follower1"), HardState("x")


@pytest.mark.parametrize(
    ("refuse", "hard", "caller", "name", "members", "reason"),
    [
        pytest.param(refuse_members, BLANK, "follower2", "follower1", TWO, "does not name itself", id="caller"),
        pytest.param(refuse_members, BLANK, "leader", "follower2", TWO, "does not name itself", id="called"),
        pytest.param(refuse_members, HardState("x", nodes=3), "leader", "follower1", TWO, "has 3 nodes", id="size"),
        pytest.param(
            refuse_members,
            BLANK,
            "leader",
            "follower1",
            listing("leader", "follower1", address="a"),
            "not host:port",
            id="address",
        ),
        pytest.param(refuse_roster, BLANK, "leader", "follower1", (), "no member can have", id="empty roster"),
        pytest.param(refuse_roster, BLANK, "mallory", "follower1", TWO, "no member can have", id="name in a roster"),
        pytest.param(
            refuse_roster,
            BLANK,
            "leader",
            "follower1",
            listing("leader", address="a"),
            "not host:port",
            id="address in a roster",
        ),
    ],
)
def test_an_invalid_list_of_members_is_refused(refuse, hard, caller, name, members, reason) -> None:
    assert reason in refuse(load({"role": "follower"}, {}), hard, caller, name, members)


def test_the_number_of_followers_must_match_the_data() -> None:
    leader = load({"followers": "a:8001,b:8002"}, {})
    assert len(known_members(leader, None, 3)) == len(known_members(leader, None, 0)) == 3
    with pytest.raises(SettingsError, match="belongs to a cluster with 3"):
        known_members(leader, None, 4)
