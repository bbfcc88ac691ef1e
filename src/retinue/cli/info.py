"""The verbs that need no node: the list of settings, tokens, the version."""

from __future__ import annotations

import argparse
import os
import platform
from pathlib import Path

from retinue import __version__, tokens
from retinue.cli import output
from retinue.cli.options import Verbs, add_subcommand, warn_of_unknown_variables
from retinue.errors import EXIT_DONE
from retinue.settings import DEFINITIONS, Setting

_INTRODUCTION = """\
# Settings

A value comes from a flag of `retinue serve`, else from the environment, else from a file (`--config FILE`: TOML or an
env file, one `name = value` a line), else the default holds. All environment names of one setting mean the same; two
that contradict each other stop the start. An empty variable counts as not set. A misspelt `RETINUE_` variable is
reported with the closest name; those that Kubernetes and Docker set for a service called retinue are ignored.

| kind of value | examples | |
|---|---|---|
| duration | `250`, `250ms`, `1.5s`, `2 min`, `1m30s` | a bare number has the unit in the name of the setting |
| size | `4096`, `512kB`, `2MB`, `2MiB`, `1G` | all units are powers of 1024 |
| count | `100000`, `100_000`, `100,000`, `100k` | |
| share | `0.05`, `5%` | |
| switch | `true`, `yes`, `on`, `1`; `false`, `no`, `off`, `0` | |
| word | `warning`, `WARN`; `follower`, `replica` | in any case |
| list | `a,b`, `a; b`, `a b`, `["a", "b"]` | |

Quotes around a value are dropped, and so is a `# comment` after anything but a path. A number with two likely
meanings, such as the duration `1,500`, is refused.
"""

_CLUSTER = """\
A local cluster (`./run.sh start`, `retinue start`, `retinue up`) takes the same names for what all its nodes share, and
gives each node the rest. `PORT` is the leader's port there and followers count up; `DATA_DIR` (default `.retinue`) gets
a folder for each node; `FOLLOWER_COUNT` (at most 99) says how many followers there are, by default 5 or as many as the
data there was made with.

## The data directory

A node keeps its data in one SQLite file, `retinue.db`, with a write-ahead log beside it.

- **Use a local disk.** SQLite's write-ahead log does not work on a network file system (NFS, SMB, CephFS, sshfs), and a
  node warns when it starts on one. A block device that is attached over a network is fine.
- **Other programs may only read the file** while the node runs: `sqlite3 -readonly retinue.db 'select * from kvstore'`.
  SQLite 3.7.0 to 3.51.2 can lose commits when a second connection writes or checkpoints (the WAL-reset bug). Litestream
  does both, and a shell without `-readonly` can. The node itself writes through one connection.
- **A full disk or a used-up quota** stops writes until there is room again; the node keeps running. `min_free_bytes`
  sees the free space of the disk, not that of a user's quota. Any error during a sync stops the node.
"""


def register(verbs: Verbs[argparse.ArgumentParser]) -> None:
    """Add these verbs."""
    settings = add_subcommand(verbs, "settings", _settings, "list every setting")
    settings.add_argument("--markdown", action="store_true", help="as the page of the documentation")
    token = add_subcommand(verbs, "token", lambda parsed: _token_help(token), "manage client tokens", with_json=False)
    create = add_subcommand(
        token.add_subparsers(title="verbs", metavar="VERB"), "create", _create_token, "make a token, shown only now"
    )
    create.add_argument(
        "--role", choices=tokens.ROLES, required=True, help="what it allows; each allows the ones before"
    )
    create.add_argument("--file", type=Path, required=True, help="append its hash to this file, see token_file")
    add_subcommand(verbs, "version", _version, "print the version")


def settings_page() -> str:
    """The documentation of all settings, as Markdown."""
    head = "| setting | environment | default | meaning |\n|---|---|---|---|"
    rows = [_row(definition) for definition in DEFINITIONS]
    return "\n".join([_INTRODUCTION, head, *rows, "", _CLUSTER])


def _row(definition: Setting) -> str:
    names = ", ".join(f"`{name}`" for name in _shown_names(definition))
    unit = f" ({definition.unit})" if definition.unit else ""
    return f"| `{definition.name}` | {names} | {_default(definition)} | {definition.help}{unit} |"


def _shown_names(definition: Setting) -> tuple[str, ...]:
    """The canonical name and the aliases as they are. Aliases with the prefix `RETINUE_` work too."""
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
        {"setting": d.name, "environment": ", ".join(_shown_names(d)), "default": _default(d).replace("`", "")}
        | {"unit": d.unit, "meaning": d.help.replace("`", "")}
        for d in DEFINITIONS
    ]
    return output.result(parsed, {"settings": rows}, lambda: output.show_rows(rows))


def _create_token(parsed: argparse.Namespace) -> int:
    token = tokens.create(parsed.file, parsed.role)

    def show() -> None:
        print(token)
        output.note(f"This is the only time that the token is shown; {parsed.file} has its hash.")

    return output.result(parsed, {"token": token, "role": parsed.role, "file": str(parsed.file)}, show)


def _token_help(parser: argparse.ArgumentParser) -> int:
    parser.error("say what to do: retinue token create --role ROLE --file FILE")


def _version(parsed: argparse.Namespace) -> int:
    versions = {"version": __version__, "python": platform.python_version()}
    return output.result(parsed, versions, lambda: print(f"retinue {__version__}"))
