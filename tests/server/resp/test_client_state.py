"""Commands see a client only as `ClientState`."""

import ast
from pathlib import Path

from retinue.server.resp import commands
from retinue.server.resp.client_state import ClientState
from retinue.server.resp.connections.connection import RespConnection


def test_no_command_reaches_the_rest_of_a_connection() -> None:
    """mypy would allow it through `client.server` or the slot of a deferred reply."""
    namesakes = {"flush", "buffered_bytes"}  # of `Scripts` and `TransactionState`
    hidden = set(dir(RespConnection)) - set(dir(ClientState)) - namesakes
    assert {"scheduler", "out", "transport", "write"} <= hidden
    assert [
        f"{file.name}:{node.lineno}: {node.attr}"
        for file in Path(commands.__file__).parent.glob("*.py")
        for node in ast.walk(ast.parse(file.read_text(encoding="utf-8")))
        if isinstance(node, ast.Attribute) and node.attr in hidden
    ] == []


def test_a_connection_has_no_dict() -> None:
    """A base class without slots would give it one, and a few hundred of them crowd the CPU cache."""
    assert RespConnection.__dictoffset__ == 0
