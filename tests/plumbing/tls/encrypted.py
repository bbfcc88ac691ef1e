"""Nodes with TLS, and raw connections to them."""

import contextlib
import socket
import ssl

from retinue.client.blocking import call
from retinue.client.cluster_url import ClusterUrl
from retinue.plumbing.ports import free_ports
from retinue.plumbing.settings import Settings
from retinue.plumbing.tls.certificates import Authority
from retinue.plumbing.tls.identity import ca_hash
from tests.serving import WAIT_S, wait_until

SECRET, OTHER_SECRET = b"s" * 40, b"o" * 40
CA, OTHER_CA = Authority(SECRET).pem, Authority(OTHER_SECRET).pem


def settings_in(folder, secret=SECRET, **changes):
    file = folder / f"secret-{secret[:1].decode()}"
    file.write_bytes(secret)
    defaults = {"port": free_ports(1)[0], "memory": True, "write_quorum": 0, "tls": True, "peer_secret_file": file}
    return Settings(**defaults | changes)


def wait_for_leader(served):
    wait_until(lambda: call(served.http.url, "GET", "/leader", ca=CA).status == 200)
    return served


def plain(port):
    return socket.create_connection(("127.0.0.1", port), timeout=WAIT_S)


def secure(port, ca=CA, name="127.0.0.1"):
    """A connection with strict verification, on which an end without `close_notify` is an error."""
    context = ssl.create_default_context(cadata=ca)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    context.options &= ~ssl.OP_IGNORE_UNEXPECTED_EOF
    return context.wrap_socket(plain(port), server_hostname=name, suppress_ragged_eofs=False)


def is_closed(connection):
    connection.setblocking(False)
    with contextlib.suppress(BlockingIOError):
        try:
            return connection.recv(1) == b""
        except ConnectionResetError:
            return True
    return False


def application_url(cluster):
    """The URL of a `LocalCluster` with a new token that may write, as `retinue token create` prints it."""
    created = cluster.client().request("POST", "/tokens", {"role": "write", "name": "app"}, at_leader=True)
    return ClusterUrl(tuple(cluster.urls), created["token"], (ca_hash(cluster.ca_file.read_text()),))
