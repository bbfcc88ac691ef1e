"""Fixtures for the tests that drive a circuit by hand."""

import pytest

from tests.server.proxy.links import Client, Leader


@pytest.fixture
def leader(fast_forward, tmp_path):
    with Leader(fast_forward, tmp_path) as running:
        yield running


@pytest.fixture
def client(leader):
    client = Client(leader)
    assert client.ask("SET n 0") == "+OK"
    return client
