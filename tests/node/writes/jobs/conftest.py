"""Jobs arrive over the Redis protocol."""

from tests.server.resp.conftest import connect, open_client  # noqa: F401 - fixtures
