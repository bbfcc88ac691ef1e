"""The doctor reads the status of earlier releases with the schema of this one."""

import msgspec
import pytest

from retinue.status import Status
from tests.releases.recorded import HERE
from tests.serving import Cluster


def only(value, known, path=""):
    """A JSON value without the fields whose paths are not `known`."""
    if isinstance(value, list):
        return [only(item, known, f"{path}[]") for item in value]
    if isinstance(value, dict):
        return {name: only(each, known, f"{path}.{name}") for name, each in value.items() if f"{path}.{name}" in known}
    return value


@pytest.mark.parametrize("release", ["e345ee1", "a018815"])
def test_the_fields_of_an_earlier_release_are_enough(host, release):
    lines = (HERE / release / "interface.txt").read_text().splitlines()
    known = {line.split()[-1] for line in lines if line.startswith("response leader GET /status ")}
    cluster = Cluster(host)
    body = cluster.leader("GET", "/status").json()
    cluster.stop()
    status = msgspec.convert(only(body, known), Status)
    assert (status.own_label, status.caught_up, status.is_shut_out) == ("leader", True, False)
    assert [each.state for each in status.followers] == ["live", "live"]
