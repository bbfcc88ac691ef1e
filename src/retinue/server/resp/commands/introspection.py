"""Commands that describe the node, its slow log and the command table."""

from retinue.server.resp import info
from retinue.server.resp.client_state import ClientState
from retinue.server.resp.commands.arguments import SYNTAX_ERROR, integer_of, printable, unknown_option, word_of
from retinue.server.resp.commands.table import (
    COMMANDS,
    NO_KEY,
    READ,
    SUBCOMMANDS,
    WRITE,
    CommandSpec,
    command,
    container,
    subcommand_of,
)
from retinue.server.resp.keys import PATTERN_LIMIT_BYTES, Pattern
from retinue.server.resp.protocol.replies import (
    NULLS,
    OK,
    CommandError,
    array,
    bulk,
    integer,
    mapping,
    page,
    statuses,
    strings,
    text,
)


@command("info", -1, READ, in_multi=False)
def info_(client: ClientState, arguments: list[bytes]) -> bytes:
    """INFO [section ...]: about the node."""
    return page(client.protocol, info.sections(client.server, {word_of(raw).lower() for raw in arguments[1:]}))


container("config", in_multi=False)


@command("config|get", -3, READ)
def config(client: ClientState, arguments: list[bytes]) -> bytes:
    """CONFIG GET pattern [pattern ...]: settings, under their Redis names."""
    if sum(map(len, arguments)) + len(arguments) > PATTERN_LIMIT_BYTES:
        raise CommandError(f"ERR the patterns have more than {PATTERN_LIMIT_BYTES} bytes")
    patterns = [Pattern(raw.lower()) for raw in arguments[2:]]
    known = info.redis_settings(client.server)
    wanted = [name for name in known if any(pattern.matches(name.encode()) for pattern in patterns)]
    # A setting that is requested by name is returned in the client's spelling.
    spellings = {printable(raw.lower()): printable(raw) for raw in arguments[2:]}
    return mapping(client.protocol, {spellings.get(name, name): text(known[name]) for name in wanted})


container("slowlog")


@command("slowlog|get", -2, READ)
def slowlog_get(client: ClientState, arguments: list[bytes]) -> bytes:
    """SLOWLOG GET [count]: the last 10 slow commands, or all for -1: id, time, microseconds, words, address, name."""
    if len(arguments) > 3:
        raise CommandError("ERR unknown subcommand or wrong number of arguments for 'GET'. Try SLOWLOG HELP.")
    bad_count = "ERR count should be greater than or equal to -1"
    if (count := integer_of(arguments[2], bad_count) if arguments[2:] else 10) < -1:
        raise CommandError(bad_count)
    return array(client.slowlog.newest(None if count < 0 else count, client.role))


@command("slowlog|len", 2, READ)
def slowlog_len(client: ClientState, arguments: list[bytes]) -> bytes:
    """SLOWLOG LEN: the number of entries."""
    return integer(len(client.slowlog.entries))


@command("slowlog|reset", 2, READ)
def slowlog_reset(client: ClientState, arguments: list[bytes]) -> bytes:
    """SLOWLOG RESET: drops all entries."""
    if client.role < WRITE:
        raise CommandError("NOPERM this user has no permissions to run the 'slowlog|reset' command")
    client.slowlog.entries.clear()
    return OK


@command("time", 1, READ, in_scripts=True)
def time_(client: ClientState, arguments: list[bytes]) -> bytes:
    """TIME: the wall clock of the node, in seconds since 1970 and microseconds."""
    seconds, microseconds = divmod(client.view.now_ns() // 1000, 1_000_000)
    return strings([str(seconds), str(microseconds)])


def _named(name: bytes) -> CommandSpec | None:
    """The command with this full name."""
    words = name.lower().split(b"|")
    known = COMMANDS.get(words[0])
    found = None if known is None else subcommand_of(known, words)
    return found if found is not None and found.full_name.encode() == name.lower() else None


def command_info(client: ClientState, arguments: list[bytes]) -> bytes:
    """COMMAND [INFO [name ...]]: the arity, flags and key positions of commands."""
    wanted = map(_named, arguments[2:] or COMMANDS)
    return array([NULLS[client.protocol] if known is None else _command_entry(client, known) for known in wanted])


container("command", command_info, in_multi=False)
command("command|info", -2, READ)(command_info)


@command("command|count", 2, READ)
def command_count(client: ClientState, arguments: list[bytes]) -> bytes:
    """COMMAND COUNT: the number of commands."""
    return integer(len(COMMANDS))


@command("command|list", -2, READ)
def command_list(client: ClientState, arguments: list[bytes]) -> bytes:
    """COMMAND LIST [FILTERBY PATTERN pattern | MODULE name]: the names of commands and subcommands."""
    names = [known.full_name for table in (COMMANDS, *SUBCOMMANDS.values()) for known in table.values()]
    match [word_of(raw) for raw in arguments[2:]]:
        case []:
            return strings(names)
        case ["FILTERBY", "PATTERN", _]:
            pattern = Pattern(arguments[4].lower())
            return strings([name for name in names if pattern.matches(name.encode())])
        case ["FILTERBY", "MODULE", _]:
            return array([])
        case ["FILTERBY", kind, _]:
            raise unknown_option(f"FILTERBY {kind}")
    raise CommandError(SYNTAX_ERROR)


@command("command|getkeys", -3, READ)
def command_getkeys(client: ClientState, arguments: list[bytes]) -> bytes:
    """COMMAND GETKEYS command [argument ...]: the keys among the arguments of a request."""
    request = arguments[2:]
    known = COMMANDS.get(request[0].lower())
    if known is None or (known := subcommand_of(known, request)) is None:
        raise CommandError("ERR Invalid command specified")
    if known.keys == NO_KEY and not known.movable_keys:
        raise CommandError("ERR The command has no key arguments")
    if not known.takes(request):
        raise CommandError("ERR Invalid number of arguments specified for command")
    if known.movable_keys and known.in_scripts and not known.movable_keys(request):  # Only a script may have no keys.
        raise CommandError("ERR Invalid arguments specified for command")
    return array([bulk(key) for key in known.keys_in(request)])


@command("command|docs", -2, READ)
def command_docs(client: ClientState, arguments: list[bytes]) -> bytes:
    """COMMAND DOCS [name ...]: a summary of each command."""
    constant = {"since": text("1.0.0"), "group": text("generic")}
    wanted = filter(None, map(_named, arguments[2:] or COMMANDS))
    docs = {each.full_name: mapping(client.protocol, {"summary": text(each.summary), **constant}) for each in wanted}
    return mapping(client.protocol, docs)


def _command_entry(client: ClientState, known: CommandSpec) -> bytes:
    """The entry of COMMAND INFO. Clients send a command to a replica if it is `readonly`."""
    flags, categories = [], []
    if known.role == WRITE:
        flags, categories = ["write"], ["@write"]
    elif known.reads_keyspace:
        flags, categories = ["readonly"], ["@read"]
    if known.movable_keys:
        flags.append("movablekeys")
    elif known.in_multi and known.name not in ("keys", "scan"):  # A transaction may have these, but they are slow.
        flags.append("fast")
    return array(
        [
            text(known.full_name),
            integer(known.arity),
            statuses(client.protocol, flags),
            *map(integer, known.keys),
            statuses(client.protocol, categories),
            array([]),
            array([]),
            array([_command_entry(client, each) for each in SUBCOMMANDS.get(known.full_name, {}).values()]),
        ]
    )
