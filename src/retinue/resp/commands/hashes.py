"""Commands on hashes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from retinue.core.collection import HASH
from retinue.resp.commands.elements import editing
from retinue.resp.commands.table import ONE_KEY, READ, command
from retinue.resp.edits import Edits
from retinue.resp.replies import NULLS, CommandError, bulk, integer

if TYPE_CHECKING:
    from retinue.resp.client_state import ClientState


@editing("hset", -4)
def hset(edits: Edits, arguments: list[bytes]) -> bytes:
    """HSET key field value [field value ...]: sets fields of a hash, and returns how many are new."""
    if len(arguments) % 2:
        raise CommandError("ERR wrong number of arguments for 'hset' command")
    edit = edits.of(arguments[1], HASH)
    return integer(sum([edit.put(*pair) is None for pair in zip(arguments[2::2], arguments[3::2], strict=True)]))


@command("hget", 3, READ, ONE_KEY)
def hget(client: ClientState, arguments: list[bytes]) -> bytes:
    """HGET key field: the value of a field of a hash."""
    value = client.view.collection(arguments[1], HASH).open().items.get(arguments[2])
    return NULLS[client.protocol] if value is None else bulk(value)
