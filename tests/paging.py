"""What the tests of scans and exports share: a client with a few keys, and writes that outlast a short history."""

import pytest

from retinue import Client

LOG_RETENTION = 20


def client_with(keys):
    """A fixture with a client of the fixture `leader`, which has stored 0 under each of these keys."""

    @pytest.fixture
    def client(leader):
        with Client(leader.http.url) as made:
            made.batch(dict.fromkeys(keys, 0))
            yield made

    return client


def outlast_history(client, key):
    """Write a key more often than the log has room for. Its last value is 24."""
    for number in range(LOG_RETENTION + 5):
        client.put(key, number)
