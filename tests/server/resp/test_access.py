"""A Redis connection loses its rights with its token: at once, and not only at the next sweep."""

import pytest

from retinue import tokens
from retinue.server.resp.connections.idle import detach_idle
from tests.server.resp.serving import encoded
from tests.serving import PEER_SECRET, Nodes, wait_until

pytestmark = pytest.mark.main


@pytest.fixture
def nodes(fast_forward, tmp_path):
    """A leader that requires tokens."""
    made = Nodes(fast_forward, tmp_path, require_token=True, followers=(), write_quorum=0)
    made.secret = PEER_SECRET.encode()
    made.start(0)
    made.wait_for(0)
    yield made
    made.stop()


def create_token(nodes, role):
    return nodes.send("POST", "/tokens", {"name": role, "role": role}).checked().json_object["token"]


@pytest.fixture
def login(nodes, connect):
    def log_in(token):
        conn = connect(nodes[0])
        assert conn("AUTH", token) == b"+OK"
        return conn

    return log_in


def test_the_end_of_a_rotation_closes_the_clients_of_the_old_operator_token(nodes, login):
    login(tokens.operator_token(nodes.secret))
    for stage in "begin", "finish":
        assert nodes[0].resp.connections
        nodes.send("POST", "/rotation", {"stage": stage}).checked()
    assert all(connection.transport.is_closing() for connection in list(nodes[0].resp.connections.values()))


def test_a_revoked_client_learns_why_it_is_closed(nodes, login):
    conn = login(create_token(nodes, "write"))
    (connection,) = nodes[0].resp.connections.values()
    nodes.send("DELETE", "/tokens/write").checked()
    assert nodes.status(0)["serving"]  # The node's loop has had another turn.
    assert (connection.role, connection.closing) == (tokens.Role.PUBLIC, True)
    assert b"was revoked" in conn.rest()


def test_a_revoked_replica_is_closed_without_an_error_in_its_stream(nodes, login, caplog):
    conn = login(create_token(nodes, "read"))
    (connection,) = nodes[0].resp.connections.values()
    assert conn("REPLCONF", "CAPA", "EOF") == b"+OK"
    conn.send(encoded("PSYNC", "?", "-1"))
    wait_until(lambda: connection.psync_replica)
    nodes.send("DELETE", "/tokens/read").checked()
    assert b"NOAUTH" not in conn.rest()
    assert "a token that is no longer valid: closed" in caplog.text


def test_reset_forgets_the_token(nodes, login):
    conn, other = login(create_token(nodes, "write")), login(create_token(nodes, "read"))
    assert conn("RESET") == b"+RESET"
    assert conn("SET", "k", "v").startswith(b"-NOAUTH")
    nodes.send("DELETE", "/tokens/read").checked()  # Now the node checks the token of each connection again.
    assert b"was revoked" in other.line()
    assert conn("SET", "k", "v").startswith(b"-NOAUTH")


def test_the_script_of_a_reader_is_not_saved(nodes, login):
    reader, writer = (login(create_token(nodes, role)) for role in ("read", "write"))
    before = nodes[0].last_version
    assert reader("SCRIPT", "LOAD", "return 1").startswith(b"$40")
    assert nodes[0].last_version == before
    assert writer("SCRIPT", "LOAD", "return 2").startswith(b"$40")
    assert nodes[0].last_version > before


def test_the_default_user_needs_a_token_too(nodes, connect):
    conn = connect(nodes[0])
    for login in ("AUTH",), ("HELLO", "2", "AUTH"):
        assert conn(*login, "default", "wrong").startswith(b"-WRONGPASS")
    assert conn("GET", "k").startswith(b"-NOAUTH")


def test_no_fast_path_skips_the_role(nodes, login, connect):
    for conn, code in (connect(nodes[0]), b"-NOAUTH"), (login(create_token(nodes, "read")), b"-NOPERM"):
        before = nodes[0].last_version
        for count in 1, 3, 1000:
            conn.send(encoded("SET", "k", "v") * count)
            assert {conn.line()[:7] for _ in range(count)} == {code}
        assert nodes[0].last_version == before


def test_a_transaction_without_a_token_is_small(nodes, connect):
    conn = connect(nodes[0])
    assert conn("MULTI") == b"+OK"
    assert [conn("AUTH", bytes(10_000))[:1] for _ in range(2)] == [b"+", b"-"]


def test_a_reader_may_run_a_script_that_does_not_write(nodes, login):
    conn = login(create_token(nodes, "read"))
    assert [conn("MULTI"), conn("EVAL", "return 1", 0), conn("EXEC")] == [b"+OK", b"+QUEUED", b"*1\r\n:1"]


def test_a_connection_that_moves_to_another_server_needs_a_token_of_that_one(nodes, login):
    async def move():
        (idle,) = detach_idle(nodes[0].resp)
        await idle.attach(nodes[1].resp)

    conn = login(create_token(nodes, "write"))
    nodes.start(1, role="leader")
    nodes.wait_for(0, 1)
    nodes.host.run(move())
    assert nodes[1].resp.connections == {}
    assert conn.rest() == b""
