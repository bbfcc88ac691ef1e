"""The Redis commands, a module for each group. Importing this package fills the table.

Begin with `table.py`, which declares commands, and `strings.py` for examples. The first sentence of a module's
docstring names its group in docs/reference/redis.md.

A command is one function, whose decorator declares everything else. A subcommand is a function of its own, named as in
Redis (`client|id`), after a call of `container` for its command.

A function takes the `ClientState` and the arguments, the command name first. It returns
* `bytes`, the reply, for a read. `connections/dispatch.py` decides when it runs;
* `Changes` for a blind write, which reads nothing;
* `ReadModifyWrite` for a read-modify-write command; see `execution/writes.py`;
* `Atomic` for a script, a change of collections, or a move between keys, or `Blocking` if it may wait (`execution/`);
* `FlushAll`, or the `TransactionState` that `EXEC` is to run;
* `None` for a deferred reply: the command has called `client.defer_reply` or `client.start_task`.
"""

from retinue.server.resp.commands import (  # noqa: F401
    arithmetic,
    blocking,
    clients,
    expiry,
    hashes,
    introspection,
    keyspace,
    lists,
    proxy,
    pubsub,
    replication,
    scripting,
    set_algebra,
    sets,
    sorted_sets,
    sorted_sets_ranges,
    stream_groups,
    stream_info,
    streams,
    strings,
    transactions,
)
from retinue.server.resp.commands.table import COMMANDS, SUBCOMMANDS, WRITE, CommandSpec, find, find_for_script

__all__ = [
    "COMMANDS",
    "NOT_IN_MULTI",
    "NOT_QUEUED",
    "SUBCOMMANDS",
    "WRITE_NAMES",
    "CommandSpec",
    "find",
    "find_for_script",
]

NOT_IN_MULTI = frozenset(known.name for known in COMMANDS.values() if not known.in_multi)
NOT_QUEUED = frozenset(known.name for known in COMMANDS.values() if not known.queued)
WRITE_NAMES = {b"multi", *(name for name, known in COMMANDS.items() if known.role is WRITE or known.may_write)}
"""The first words of the requests with which a write may begin."""
