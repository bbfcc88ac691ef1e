"""The command table: how a command is declared, and how a request finds it."""

from collections.abc import Callable
from typing import Any

import msgspec

from retinue.node.integers import INTEGER
from retinue.server.resp.client_state import ClientState
from retinue.server.resp.commands.arguments import ECHOED_NAME_BYTES, printable, word_of
from retinue.server.resp.execution.draft import Atomic
from retinue.server.resp.execution.transactions import TransactionState
from retinue.server.resp.execution.writes import Changes, FlushAll, ReadModifyWrite
from retinue.server.resp.protocol.replies import CommandError, array, status
from retinue.server.resp.unknown_commands import record_refused, record_unknown
from retinue.tokens import Role

PUBLIC, READ, WRITE = Role.PUBLIC, Role.READ, Role.WRITE

# Key positions among the arguments: the first, the last, and the stride.
NO_KEY, ONE_KEY, TWO_KEYS, ALL_KEYS, PAIRS = (0, 0, 0), (1, 1, 1), (1, 2, 1), (1, -1, 1), (1, -1, 2)

Work = bytes | Changes | ReadModifyWrite | Atomic | FlushAll | TransactionState | None
"""What the function of a command returns; see `__init__.py`."""
Run = Callable[["ClientState", list[bytes]], Work]
KeyFinder = Callable[[list[bytes]], list[bytes]]


class CommandSpec(msgspec.Struct, frozen=True):
    """An entry of the command table."""

    name: str
    """The first word of a request."""
    full_name: str
    """The name with its subcommand, if any."""
    arity: int
    """The number of arguments, including the name; negative for a minimum."""
    role: Role
    """The role that a client needs. A command that needs `WRITE` returns a write, never a reply."""
    keys: tuple[int, int, int]
    summary: str
    """One line of help that begins with the syntax."""
    run: Run
    in_multi: bool = True
    """Whether a transaction, which runs without interruption, may have the command. Subcommands inherit this.

    False for a command that is slow, defers its reply or needs an entry of its own.
    """
    queued: bool = True
    """Whether the command is queued between MULTI and EXEC. If not, it runs immediately."""
    in_scripts: bool = False
    """Whether a script may call the command. By default, it may if the command has keys."""
    reads_keyspace: bool = False
    """Whether the command reads keys; by default, whether it has keys.

    Unless it needs `WRITE`, clients may send such a command to a replica.
    """
    returns_value: bool = False
    """Whether the command is a write whose reply is the value of its key; see `reply_estimates.py`."""
    movable_keys: KeyFinder | None = None
    """A function that finds the command's keys that have no fixed position."""
    may_write: bool = False
    """Whether the command runs as a write if the client and the node can write, and otherwise as a read."""

    @property
    def title(self) -> str:
        """The name as the manual writes it, such as `CONFIG GET`."""
        return self.full_name.upper().replace("|", " ")

    def allow(self, role: Role) -> None:
        """Raise `CommandError` if a client with this role may not use the command."""
        if role < self.role:
            raise CommandError(f"NOPERM this user has no permissions to run the '{self.name}' command")

    def takes(self, arguments: list[bytes]) -> bool:
        """Whether a request has the right number of arguments."""
        return len(arguments) == self.arity or len(arguments) >= -self.arity > 0

    def keys_in(self, arguments: list[bytes]) -> list[bytes]:
        """The keys among the arguments of a request."""
        first, last, stride = self.keys
        fixed = arguments[first : last + 1 or None : stride] if first else []
        return fixed if self.movable_keys is None else fixed + self.movable_keys(arguments)


def counted_keys(at: int) -> KeyFinder:
    """Return the `KeyFinder` of a command whose argument at index `at` is the number of the keys that follow it.

    If that number is invalid, it finds no keys.
    """

    def find_keys(arguments: list[bytes]) -> list[bytes]:
        count = int(arguments[at]) if INTEGER.fullmatch(arguments[at]) else 0
        return arguments[at + 1 : at + 1 + count] if 0 < count < len(arguments) - at else []

    return find_keys


COMMANDS: dict[bytes, CommandSpec] = {}
SUBCOMMANDS: dict[str, dict[bytes, CommandSpec]] = {}
FAST_COMMANDS: dict[bytes, CommandSpec] = {}
"""The commands that `find` can look up in one step, by their lower-case and upper-case names.

These are the commands that have neither subcommands nor `may_write`.
"""


def command(
    names: str, arity: int, role: Role, keys: tuple[int, int, int] = NO_KEY, **fields: Any
) -> Callable[[Run], Run]:
    """Register a function under these command names. The first line of its docstring is shown to clients.

    `fields` are the optional fields of `CommandSpec`. A subcommand must be registered after its command.
    """
    fields = {"in_scripts": keys != NO_KEY, "reads_keyspace": keys != NO_KEY} | fields

    def add(run: Run) -> Run:
        summary = (run.__doc__ or "").partition("\n")[0]
        for full_name in names.split():
            name, _, subcommand = full_name.partition("|")
            word = name.encode()
            inherited: dict[str, Any] = {"in_multi": COMMANDS[word].in_multi} if subcommand else {}
            known = CommandSpec(name, full_name, arity, role, keys, summary, run, **inherited | fields)
            if subcommand:
                SUBCOMMANDS[name][subcommand.encode()] = known
            else:
                COMMANDS[word] = known
                if name not in SUBCOMMANDS and not known.may_write:
                    FAST_COMMANDS[word] = FAST_COMMANDS[word.upper()] = known
        return run

    return add


def help_(client: ClientState, arguments: list[bytes]) -> bytes:
    """HELP: lists the subcommands of this command."""
    summaries = {known.summary for known in SUBCOMMANDS[arguments[0].lower().decode()].values()}
    return array([status(summary) for summary in sorted(summaries)])


def container(name: str, alone: Run | None = None, role: Role = READ, **fields: bool) -> None:
    """Register a command that has subcommands, and its HELP. `alone` runs a request that names no subcommand."""
    SUBCOMMANDS[name] = {}
    command(name, -1 if alone else -2, role, NO_KEY, **fields)(alone or help_)
    command(f"{name}|help", 2, READ)(help_)


def find(client: ClientState, arguments: list[bytes]) -> CommandSpec:
    """Look up the command of a request. Raises `CommandError` if it is unknown or not allowed."""
    found = FAST_COMMANDS.get(arguments[0])
    # The fast path, with `CommandSpec.takes` inlined.
    if found is not None and client.role >= found.role:  # noqa: SIM102
        if len(arguments) == found.arity or len(arguments) >= -found.arity > 0:
            return found
    found = COMMANDS.get(arguments[0].lower())
    if client.role == PUBLIC and (found is None or found.role != PUBLIC):
        raise CommandError("NOAUTH Authentication required.")
    if found is None:
        client.server.calls["unknown"] += 1
        record_unknown(client, arguments[:1])
        raise _unknown_command(arguments)
    found.allow(client.role)
    if (found := subcommand_of(found, arguments)) is None:
        record_unknown(client, arguments[:2])
        raise CommandError(f"ERR unknown subcommand '{printable(arguments[1])}'. Try {word_of(arguments[0])} HELP.")
    if not found.takes(arguments):
        raise CommandError(f"ERR wrong number of arguments for '{found.full_name}' command")
    if found.may_write and client.role >= WRITE and (client.node.cluster.leads or client.node.cluster.is_candidate):
        return msgspec.structs.replace(found, role=WRITE)  # Otherwise the writes of the script get errors.
    return found


def find_for_script(arguments: list[bytes], client: ClientState | None = None) -> CommandSpec:
    """Look up a command that a script calls. An unknown or refused one is recorded. Raises `CommandError`."""
    found = FAST_COMMANDS.get(arguments[0])
    if found is None and (known := COMMANDS.get(arguments[0].lower())) is not None:
        found = subcommand_of(known, arguments)
    if found is None:
        if client is not None:
            record_unknown(client, arguments[: 1 if known is None else 2])
        raise CommandError(f"ERR Unknown Redis command called from script ('{printable(arguments[0])}')")
    if not found.takes(arguments):
        raise CommandError("ERR Wrong number of args calling Redis command from script")
    if not found.in_scripts:
        if client is not None:
            record_refused(client, found.title, "script")
        raise CommandError(f"ERR This Redis command is not allowed from script ('{found.title}')")
    return found


def subcommand_of(known: CommandSpec, words: list[bytes]) -> CommandSpec | None:
    """The subcommand that the second word names, `None` if it is unknown; without one, the command itself."""
    return SUBCOMMANDS[known.name].get(words[1].lower()) if known.name in SUBCOMMANDS and words[1:] else known


def _unknown_command(arguments: list[bytes]) -> CommandError:
    given = ""
    for argument in arguments[1:]:
        if len(given) >= ECHOED_NAME_BYTES:
            break
        given += f"'{printable(argument[: ECHOED_NAME_BYTES - len(given)])}' "
    return CommandError(f"ERR unknown command '{printable(arguments[0])}', with args beginning with: {given}")
