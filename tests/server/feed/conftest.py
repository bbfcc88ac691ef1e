"""The feed is read over HTTP."""

from tests.server.http.conftest import own_cluster, secured  # noqa: F401 - fixtures
