"""Records unknown and refused commands for the log and `GET /status`, because libraries often hide the error."""

import logging
import re

from retinue.server.resp.client_state import ClientState
from retinue.tokens import MIN_SECRET_BYTES

log = logging.getLogger(__name__)

MAX_NAMES = 128

_PROBE = "CLIENT MAINT_NOTIFICATIONS"
"""An unknown command that is not logged: redis-py tries it on every connection, and Valkey refuses it too."""

_ESCAPED = re.compile(rb"[^\w.-]")


def record_unknown(client: ClientState, words: list[bytes]) -> None:
    """Log and record an unknown command, once for each name. `words` are the command and its subcommand, if any."""
    names = client.node.unknown_commands
    if len(names) > MAX_NAMES:
        return
    name = " ".join(_shown(client, word) for word in words)
    if name == _PROBE or name in names:
        return
    if len(names) < MAX_NAMES:
        names.append(name)
        log.warning("the Redis client at %s sent the unknown command %s; this is logged once", client.address, name)
    else:
        names.append("(more)")
        log.warning("Redis clients have sent more than %d unknown commands; further names are not logged", MAX_NAMES)


def record_refused(client: ClientState, name: str, kind: str) -> None:
    """Log and record, once, a known command that is refused in this `kind` of step: "script" or "transaction"."""
    if (use := f"{name} in a {kind}") not in client.node.refused_commands:
        client.node.refused_commands.append(use)
        log.warning("the Redis client at %s sent %s, where it is refused; this is logged once", client.address, use)


def _shown(client: ClientState, word: bytes) -> str:
    """A word of an unknown command as it is logged: in upper case, and safe for terminals and markup.

    A token is redacted. So is any word as long as a generated secret, because no command of Redis is that long.
    """
    if len(word) >= MIN_SECRET_BYTES or client.server.token_name(word):
        return "(redacted)"
    return _ESCAPED.sub(lambda byte: b"\\x%02x" % ord(byte[0]), word.upper()).decode() or "(empty)"
