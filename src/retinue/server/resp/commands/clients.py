"""Commands about a connection: authentication, protocol version, names, and the list of clients."""

from retinue.server.resp import info
from retinue.server.resp.client_state import ClientState
from retinue.server.resp.commands.arguments import (
    SYNTAX_ERROR,
    database_of,
    integer_of,
    options_of,
    printable,
    unknown_option,
    word_of,
)
from retinue.server.resp.commands.table import PUBLIC, READ, WRITE, command, container
from retinue.server.resp.execution.draft import Draft
from retinue.server.resp.protocol.replies import NULLS, OK, CommandError, array, bulk, integer, mapping, page, text


@command("ping", -1, READ, in_scripts=True)
def ping(client: ClientState, arguments: list[bytes]) -> bytes:
    """PING [message]: returns PONG, or the message."""
    if len(arguments) > 2:
        raise CommandError("ERR wrong number of arguments for 'ping' command")
    if client.in_subscriber_mode:
        return array([text("pong"), bulk(b"".join(arguments[1:]))])
    return b"+PONG\r\n" if len(arguments) == 1 else bulk(arguments[1])


@command("echo", 2, READ, in_scripts=True)
def echo(client: ClientState, arguments: list[bytes]) -> bytes:
    """ECHO message: returns the message."""
    return bulk(arguments[1])


@command("select", 2, READ, in_scripts=True)
def select(client: ClientState, arguments: list[bytes]) -> bytes:
    """SELECT index: chooses a database, from 0 to 15."""
    view = client.server.views[database_of(arguments[1])]
    if isinstance(client.view, Draft):
        client.view.select(view.database)
    else:
        client.view = view
    return OK


@command("quit", -1, PUBLIC, queued=False)
def quit_(client: ClientState, arguments: list[bytes]) -> bytes:
    """QUIT: closes the connection."""
    client.end()
    return OK


@command("reset", 1, PUBLIC, queued=False)
def reset(client: ClientState, arguments: list[bytes]) -> bytes:
    """RESET: resets the connection's state."""
    client.reset()
    return b"+RESET\r\n"


@command("auth", -2, PUBLIC)
def auth(client: ClientState, arguments: list[bytes]) -> bytes:
    """AUTH [user] token: authenticates the connection."""
    if len(arguments) > 3:
        raise CommandError(SYNTAX_ERROR)
    client.authenticate(arguments[1] if len(arguments) == 3 else None, arguments[-1])
    return OK


@command("hello", -1, PUBLIC)
def hello(client: ClientState, arguments: list[bytes]) -> bytes:
    """HELLO [version [AUTH user token] [SETNAME name]]: selects the protocol version."""
    version, name = client.protocol, client.name
    if len(arguments) > 1:
        version = integer_of(arguments[1], "ERR Protocol version is not an integer or out of range")
        if version not in (2, 3):
            raise CommandError("NOPROTO unsupported protocol version")
    options, credentials = arguments[2:], None
    while options:
        option = options.pop(0)
        word = word_of(option)
        if word == "AUTH" and len(options) > 1:
            credentials = options.pop(0), options.pop(0)
        elif word == "SETNAME" and options:
            name = _client_word(options.pop(0), "Client names")
        else:
            raise CommandError(f"ERR Syntax error in HELLO option '{printable(option)}'")
    if credentials is not None:
        client.authenticate(*credentials)
    if client.role == PUBLIC:
        raise CommandError(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH "
            "<user> <pass> option can be used to authenticate the client and select the RESP protocol version at the "
            "same time"
        )
    client.protocol = client.negotiated_protocol = version
    client.name = name
    fields = {
        "server": text("redis"),
        "version": text(info.REDIS_VERSION),
        "proto": integer(version),
        "id": integer(client.id),
        "mode": text("standalone"),
        "role": text("master" if client.node.role == "leader" else "replica"),
        "modules": array([]),
    }
    return mapping(version, fields)


container("client", in_multi=False)


@command("client|id", 2, READ)
def client_id(client: ClientState, arguments: list[bytes]) -> bytes:
    """CLIENT ID: the id of this connection."""
    return integer(client.id)


@command("client|info", 2, READ)
def client_info(client: ClientState, arguments: list[bytes]) -> bytes:
    """CLIENT INFO: describes this connection."""
    return page(client.protocol, client.describe())


# The flag in CLIENT LIST of each type of client. No connection is to a primary: nodes replicate on another port.
CLIENT_TYPES = {"NORMAL": "N", "PUBSUB": "P", "REPLICA": "S", "SLAVE": "S", "MASTER": "M", "PRIMARY": "M"}


@command("client|list", -2, READ)
def client_list(client: ClientState, arguments: list[bytes]) -> bytes:
    """CLIENT LIST [TYPE NORMAL | PUBSUB | REPLICA | MASTER] or [ID id [id ...]]: describes connections."""
    connections = client.server.connections
    word, given = word_of(b"".join(arguments[2:3])), arguments[3:]
    if len(arguments) == 2:
        listed = list(connections.values())
    elif word == "TYPE" and len(given) == 1:
        flag = _type_flag(given[0])
        listed = [each for each in connections.values() if each.type_flag == flag]
    elif word == "ID" and given:
        ids = dict.fromkeys([integer_of(raw, "ERR Invalid client ID") for raw in given])
        listed = [connections[number] for number in ids if number in connections]
    elif word in ("TYPE", "ID"):
        raise CommandError(SYNTAX_ERROR)
    else:
        raise unknown_option(word)
    return page(client.protocol, "".join([each.describe() for each in listed]))


@command("client|kill", -3, READ)
def client_kill(client: ClientState, arguments: list[bytes]) -> bytes:
    """CLIENT KILL address, or [ID id] [TYPE type] [ADDR address] [LADDR address] [SKIPME YES | NO]: closes clients."""
    if client.role < WRITE:
        raise CommandError("NOPERM this user has no permissions to run the 'client|kill' command")
    is_old_form = len(arguments) == 3
    filters = [b"ADDR", arguments[2], b"SKIPME", b"NO"] if is_old_form else arguments[2:]
    killed = [each for each in _filtered(client, filters) if each.role <= client.role]
    if is_old_form and not killed:
        raise CommandError("ERR No such client")
    for each in killed:
        if each is client:
            each.end()
        else:
            each.abort()
    return OK if is_old_form else integer(len(killed))


def _filtered(client: ClientState, filters: list[bytes]) -> list[ClientState]:
    """The clients that pass all filters of `CLIENT KILL`."""
    if len(filters) % 2:
        raise CommandError(SYNTAX_ERROR)
    found: list[ClientState] = list(client.server.connections.values())
    skips_self = True
    for option, value in dict(zip(map(word_of, filters[::2]), filters[1::2], strict=True)).items():
        match option:
            case "ID":
                if (number := integer_of(value, SYNTAX_ERROR)) < 1:
                    raise CommandError("ERR client-id should be greater than 0")
                found = [each for each in found if each.id == number]
            case "TYPE":
                flag = _type_flag(value)
                found = [each for each in found if each.type_flag == flag]
            case "ADDR":
                found = [each for each in found if each.address.encode() == value]
            case "LADDR":
                found = [each for each in found if each.local_address.encode() == value]
            case "SKIPME" if word_of(value) in ("YES", "NO"):
                skips_self = word_of(value) == "YES"
            case "SKIPME":
                raise CommandError(SYNTAX_ERROR)
            case _:
                raise unknown_option(option)
    return [each for each in found if not (skips_self and each is client)]


def _type_flag(raw: bytes) -> str:
    if (flag := CLIENT_TYPES.get(word_of(raw))) is None:
        raise CommandError(f"ERR Unknown client type '{printable(raw)}'")
    return flag


@command("client|getname", 2, READ)
def client_getname(client: ClientState, arguments: list[bytes]) -> bytes:
    """CLIENT GETNAME: the name of this connection."""
    return text(client.name) if client.name else NULLS[client.protocol]


@command("client|setname", 3, READ)
def client_setname(client: ClientState, arguments: list[bytes]) -> bytes:
    """CLIENT SETNAME name: names this connection."""
    client.name = _client_word(arguments[2], "Client names")
    return OK


@command("client|setinfo", 4, READ)
def client_setinfo(client: ClientState, arguments: list[bytes]) -> bytes:
    """CLIENT SETINFO LIB-NAME | LIB-VER text: names the client library."""
    option = word_of(arguments[2])
    if option not in client.library:
        raise CommandError(f"ERR Unrecognized option '{printable(arguments[2])}'")
    client.library[option] = _client_word(arguments[3], printable(arguments[2]))
    return OK


@command("client|no-evict client|no-touch", 3, READ)
def client_no_evict(client: ClientState, arguments: list[bytes]) -> bytes:
    """CLIENT NO-EVICT | NO-TOUCH ON | OFF: no-ops, because there is no eviction policy."""
    options_of(arguments[2:], ("ON", "OFF"), ())
    return OK


@command("client|reply", 3, READ)
def client_reply(client: ClientState, arguments: list[bytes]) -> bytes:
    """CLIENT REPLY ON: a no-op; OFF and SKIP are refused."""
    if "ON" not in dict(options_of(arguments[2:], ("ON", "OFF", "SKIP"), ())):
        raise CommandError("ERR replies cannot be turned off: CLIENT REPLY accepts only ON")
    return OK


def _client_word(raw: bytes, what: str) -> str:
    if any(not ord("!") <= byte <= ord("~") for byte in raw):
        raise CommandError(f"ERR {what} cannot contain spaces, newlines or special characters.")
    return raw.decode("ascii")
