"""A connection to a source whose replies are fixed."""

from types import SimpleNamespace

from retinue.server.backup.importing.connection import Connection
from retinue.server.backup.importing.url import parse_url


def scripted_connection(*packets: bytes) -> Connection:
    """A connection that receives these packets one at a time, and is then closed by the source."""
    arriving = iter(packets)
    return Connection(parse_url("redis://source", {}), SimpleNamespace(sendall=len, recv=lambda _: next(arriving, b"")))
