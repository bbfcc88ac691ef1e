"""Subcommands that need no node: `settings` and `version`. Also the generator of docs/reference/settings.md."""

from __future__ import annotations

import argparse
import os
import platform

from retinue import __version__
from retinue.cli import output
from retinue.cli.options import Subparsers, add_subcommand, warn_of_unknown_variables
from retinue.errors import EXIT_DONE
from retinue.settings import DEFINITIONS, Setting

_INTRODUCTION = """\
# Settings

Precedence, from highest: a flag of `retinue serve`, the environment, a file (`--config FILE`: TOML or an env file with
one `name = value` per line), the default. Each setting is the variable `RETINUE_<NAME>`; aliases are in parentheses.
If two names conflict, the node does not start. An empty variable counts as unset. A misspelled `RETINUE_` variable is
reported with the closest name; those that Kubernetes and Docker set for a service called retinue are ignored.

| kind of value | examples | |
|---|---|---|
| duration | `250`, `250ms`, `1.5s`, `2 min`, `1m30s` | a bare number has the unit in the name of the setting |
| size | `4096`, `512kB`, `2MB`, `2MiB`, `1G` | all units are powers of 1024 |
| count | `100000`, `100_000`, `100,000`, `100k` | |
| fraction | `0.05`, `5%` | |
| switch | `true`, `yes`, `on`, `1`; `false`, `no`, `off`, `0` | |
| word | `warning`, `WARN`; `follower`, `replica` | case-insensitive |
| list | `a,b`, `a; b`, `a b`, `["a", "b"]` | |

Quotes around a value are stripped, and so is a trailing `# comment`, except after a path. An ambiguous number, such as
the duration `1,500`, is refused.
"""

_CLUSTER = """\
A local cluster (`./run.sh start`, `retinue start`, `retinue up`) takes the same names for the settings that its nodes
share, and sets the per-node ones itself. `PORT` is the leader's port, and the followers use the next ones. `DATA_DIR`
(default `.retinue`) gets a subdirectory for each node. `FOLLOWER_COUNT` is the number of followers: by
default 5, or the number that the existing data was created with.

## The data directory

A node keeps its data in one SQLite file, `retinue.db`, with a write-ahead log and a `watermark` beside it.
Copy, move or delete only the whole directory: a node takes a missing or older file for [damage](disks.md).

- **Use a local disk.** SQLite's write-ahead log does not work on a network file system (NFS, SMB, CephFS, sshfs), and a
  node warns when it starts on one. A network-attached block device is fine.
- **Other programs may only read the file** while the node runs: `sqlite3 -readonly retinue.db 'select * from kvstore'`.
  The views need SQLite 3.32 or newer, with its JSON functions. `kvstore` has each `key` and `value`, `keyspace` also
  `version`, `type` and `expires_ms`, and `log` the retained writes. A collection's `value` is `NULL`.
  SQLite 3.7.0 to 3.51.2 can lose commits when a second connection writes or checkpoints (the WAL-reset bug). Litestream
  does both, and a shell without `-readonly` can. The node itself writes through one connection.
- **A full disk or an exhausted quota** stops writes until space is freed; the node keeps running. `min_free_bytes`
  checks the free space of the disk, not a user's quota. Any error during a sync stops the node.
- **The file shrinks** after at least half of the data is deleted, unless free space is below `min_free_bytes`.
- **A file of an earlier release** first needs a `VACUUM`, which a start runs if it is more than half free or holds at
  most 16 MiB. Without room for the data, beside the file and in `TMPDIR`, the node warns and starts anyway. Earlier
  releases can still open the file.
"""


def register(subcommands: Subparsers[argparse.ArgumentParser]) -> None:
    """Add these subcommands."""
    settings = add_subcommand(subcommands, "settings", _settings, "list every setting")
    settings.add_argument("--markdown", action="store_true", help="print the documentation page in Markdown")
    add_subcommand(subcommands, "version", _version, "print the version")


def settings_page() -> str:
    """The documentation of all settings, as Markdown."""
    head = "| setting | default | meaning |\n|---|---|---|"
    rows = [_row(definition) for definition in DEFINITIONS]
    return "\n".join([_INTRODUCTION, head, *rows, "", _CLUSTER])


def _row(definition: Setting) -> str:
    aliases = ", ".join(f"`{name}`" for name in definition.aliases)
    names = f"`{definition.name}` ({aliases})" if aliases else f"`{definition.name}`"
    return f"| {names} | {_default(definition)} | {definition.help} |"


def _documented_names(definition: Setting) -> tuple[str, ...]:
    """The canonical name and the unprefixed aliases. The aliases also work with the prefix `RETINUE_`."""
    return (definition.environment[0], *definition.aliases)


def _default(definition: Setting) -> str:
    if definition.default_text:
        return definition.default_text
    value = definition.default
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    return f"`{str(value).lower() if isinstance(value, bool) else value}`"


def _settings(parsed: argparse.Namespace) -> int:
    warn_of_unknown_variables(os.environ)
    if parsed.markdown:
        print(settings_page(), end="")
        return EXIT_DONE
    rows = [
        {"setting": d.name, "environment": ", ".join(_documented_names(d)), "default": _default(d).replace("`", "")}
        | {"unit": d.unit, "meaning": d.help.replace("`", "")}
        for d in DEFINITIONS
    ]
    return output.result(parsed, {"settings": rows}, lambda: output.show_rows(rows))


def _version(parsed: argparse.Namespace) -> int:
    versions = {"version": __version__, "python": platform.python_version()}
    return output.result(parsed, versions, lambda: print(f"retinue {__version__}"))
