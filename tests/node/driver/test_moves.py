"""New addresses of members: a leader commits only those at which it has reached the member."""

from tests.node.driver.test_exclusion import three  # noqa: F401 - a fixture
from tests.serving import wait_until


def committed_url(machines, name):
    return machines["a"].node.replica.trusted_configuration.roster[name].url


def test_a_link_at_the_old_address_does_not_commit_the_new_one(three):  # noqa: F811
    def announce():
        return three["a"]("PUT", "/addresses", {"urls": {"host-c": three.url("d")}}).json()["pending"]

    assert announce() == ["host-c"]
    three.put("green")
    three.put("red")
    assert committed_url(three, "follower2") == three.url("c")

    three.stop("c")
    three.copy("c", "d")
    three.start("d")
    wait_until(lambda: committed_url(three, "follower2") == three.url("d"))
    wait_until(lambda: announce() == [])
