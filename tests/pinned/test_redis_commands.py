"""What `COMMAND INFO` returns, and where each command may run. Clients route commands by these flags.

A new command needs a line in redis_commands.txt; the failure shows it.
"""

from contextlib import closing, suppress
from pathlib import Path

from retinue.server.resp.commands import COMMANDS, NOT_IN_MULTI, NOT_QUEUED, SUBCOMMANDS, CommandSpec, find_for_script
from retinue.server.resp.protocol.replies import CommandError
from tests.server.resp.serving import Raw
from tests.serving import Served


def line_of(conn: Raw, known: CommandSpec) -> str:
    """The words of the reply to `COMMAND INFO`, without those of subcommands, and the properties that it omits."""
    entry = conn("COMMAND", "INFO", known.full_name).split(b"*10\r\n$")[1].decode().split()[1:]
    words = known.full_name.encode().split(b"|")
    request = words + [b"0"] * (abs(known.arity) - len(words))
    properties = {
        "not-in-multi": not known.in_multi,
        "not-queued": not known.queued,
        "returns-value": known.returns_value,
    }
    with suppress(CommandError):
        properties["in-scripts"] = find_for_script(request) is known
    return " ".join([*entry, known.role.name, *[name for name, holds in properties.items() if holds]])


def test_each_command_keeps_its_properties(alone: Served) -> None:
    with closing(Raw(alone.resp.port)) as conn:
        lines = [line_of(conn, known) for table in (COMMANDS, *SUBCOMMANDS.values()) for known in table.values()]
    assert sorted(lines) == (Path(__file__).parent / "redis_commands.txt").read_text().splitlines()
    for names, word in ((NOT_IN_MULTI, "not-in-multi"), (NOT_QUEUED, "not-queued")):
        assert names == {line.split()[0].partition("|")[0] for line in lines if word in line}
