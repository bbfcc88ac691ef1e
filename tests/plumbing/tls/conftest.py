import pytest

from tests.plumbing.tls.encrypted import settings_in, wait_for_leader


@pytest.fixture(scope="package")
def encrypted(host, tmp_path_factory):
    """A shared leader with TLS and without followers."""
    served = wait_for_leader(host.start(settings_in(tmp_path_factory.mktemp("tls"))))
    yield served
    host.stop(served)


@pytest.fixture
def start(host, tmp_path):
    """Starts nodes, by default with TLS, that end with the test."""
    started = []

    def start_node(**changes):
        started.append(host.start(settings_in(tmp_path, **changes)))
        return started[-1]

    yield start_node
    for served in reversed(started):
        if served in host._served:
            host.stop(served)
