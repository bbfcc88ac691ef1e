"""Subcommands that need no node: `settings` and `version`. Also the generator of docs/reference/settings.md."""

import argparse
import os
import platform

from retinue._version import __version__
from retinue.cli import output
from retinue.cli.options import Subparsers, add_subcommand, warn_of_unknown_variables
from retinue.errors import EXIT_DONE
from retinue.plumbing.settings import DEFINITIONS, Setting

_INTRODUCTION = """\
# Settings

This page lists [all settings](#all-settings) of a node, and describes its [data directory](#the-data-directory). Only
the write quorum and the simulated network can [change while a node runs](http.md#changing-settings).

A node takes each setting from the first of these places that has it:

1. A flag of `retinue serve`, such as `--write-quorum`.
2. An environment variable, such as `RETINUE_WRITE_QUORUM`. Some settings have further variables, which the table shows
   in parentheses.
3. The file that `--config FILE` names. This is a TOML file, or an env file with one `name = value` on each line.
4. The default.

Every name of a setting works, in upper or lower case, in a file, in `retinue config`, in `PATCH /config` and as a
keyword of `LocalCluster`.

After a subcommand, a word `NAME=VALUE` with any name of a setting sets that setting's environment variable:
`retinue restart WRITE_QUORUM=2` is the same as `WRITE_QUORUM=2 retinue restart`. So it has no effect where the variable
has none, as on `retinue init`. The arguments of `put`, `get`, `delete`, `scan`, `watch`, `export`, `config` and
`secrets` are never variables.

If two variables give one setting different values, the node does not start. An empty variable counts as unset.

The variables of the settings for tokens, TLS and the peer secret all work without the prefix too, as `REQUIRE_TOKEN`
does. A [home](deployment.md), a `LocalCluster` and the temporary cluster of `retinue dashboard` take no setting from
the environment. Without the prefix, these variables never make a subcommand choose the local cluster in place of a
home.

## Values

| kind of value | examples | note |
|---|---|---|
| duration | `250`, `250ms`, `1.5s`, `2 min`, `1m30s` | a bare number has the unit in the name of the setting |
| size | `4096`, `512kB`, `2MB`, `2MiB`, `1G` | all units are powers of 1024 |
| count | `100000`, `100_000`, `100,000`, `100k` | |
| fraction | `0.05`, `5%` | |
| switch | `true`, `yes`, `on`, `1`; `false`, `no`, `off`, `0` | |
| word | `warning`, `WARN`; `follower`, `replica` | case-insensitive |
| list | `a,b`, `a; b`, `a b`, `["a", "b"]` | |

Quotes around a value are removed. A trailing `# comment` is removed too, unless the value is a path.

## All settings
"""

_CLUSTER = """\
## A local cluster

`./run.sh start`, `retinue start` and `retinue up` run several nodes on one machine. You can give these commands any
setting that is the same on all nodes. Three variables describe the cluster:

- `PORT` is the leader's port. The followers use the next ports.
- `DATA_DIR` gets a subdirectory for each node. The default is `.retinue`, in the current folder or above it.
- `FOLLOWER_COUNT` is the number of followers. The default is 5 for a new cluster. For an existing cluster, it is the
  number with which that cluster was created.

The directory keeps the port and the settings through `restart`, and through `stop` and `start`. Only the simulated
network ends with a `stop`. To change a setting, give another value, such as `--no-tls`. `--unset NAME` gives a setting
its default again, as in `retinue restart --unset token_file`. A start whose nodes exit leaves the earlier settings in
place.

A start waits for as long as a node, the dashboard or the proxy uses CPU time and does not listen yet. Every 15 s, it
says on standard error what it waits for. It fails after 30 s without such progress, or 20 s for the dashboard and the
proxy. `retinue start` then leaves the nodes running, and goes on waiting if you repeat it.

The settings are in `cluster.json`. Without them, a store that has a generated `peer-secret` starts only once
you give `require_token`, `token_file` or `tls` again, or turn one of them off.

A directory that has served does not start once all its nodes have lost their `retinue.db`. Put the files back, or
[restore a backup](backup.md#restoring) into the directory. To begin afresh, delete the whole directory, or with a
single node [accept the loss](repair.md#accepting-a-loss).

### The cluster of a folder

Without an address or `DATA_DIR`, a subcommand looks for `.retinue` in the current folder and above it. If it finds one,
it uses that cluster or fails. To give a subfolder a cluster of its own, run `retinue start --data-dir .retinue` there
once.

- In a subfolder, `restore` refuses, because you may mean a new cluster. So do `start`, `restart` and `up` if you give
  any setting, also in the environment, or if the cluster above is in your home folder.
- Another user's cluster above is refused, unless `DATA_DIR` names it. A cluster in a shared folder such as `/tmp` does
  not count for the folders below.
- In retinue's checkout, subcommands use the containers of `docker compose up` while the local cluster is stopped.

## Who may connect

On Linux, whatever listens without `host` and without tokens is *private*: a local cluster, a node of `retinue serve`, a
proxy and a dashboard. Its ports admit only root, the user who runs it, and the users who may write to its directory, by
its mode and group. These users need no token. A node with `memory`, and a proxy or dashboard with `--url`, have no
directory.

To admit certain other users, set `require_token` on the nodes, and give each user a [token](tls.md#tokens). A proxy or
dashboard with `--url` then needs a token too. To admit all users of the machine, set `host=127.0.0.1` on the nodes, and
give `retinue proxy` the option `--host 127.0.0.1`. A reverse proxy, Prometheus, or a node of the same cluster that runs
as another user needs one of the two.

- A connection that reaches 127.0.0.1 from another system, as from Windows to WSL, is admitted.
- A proxy that has a token and no `--host` refuses to serve nodes that require no token.
- A client that closes its connection before any reply may be refused, so let it wait for a reply.

> **Warning:** macOS and WSL 1 cannot name the user of a connection. There, only `require_token` keeps the other users
> of the machine out.

## The data directory

A node keeps its data in one SQLite file, `retinue.db`. Beside it are SQLite's write-ahead log and the file `watermark`.
[Copy, move](repair.md#copies-and-rollbacks) or delete only the whole directory.

retinue writes a `.gitignore` that lists its own files into each directory for its data or secrets, so `git add` and
`git clean -fd` leave those files alone. A `.gitignore` of your own in that directory is not changed.

Use a local disk or a network-attached block device. SQLite's write-ahead log does not work on a network file system
such as NFS, SMB, CephFS or sshfs.

### Reading the file

> **Warning:** While the node runs, other programs may only read the file. SQLite 3.7.0 to 3.51.2 can lose commits when
> a second connection writes or runs a checkpoint (the WAL-reset bug). Litestream does both, and the `sqlite3` shell may
> do so without `-readonly`.

```sh
sqlite3 -readonly retinue.db 'select * from kvstore'
```

<!-- test: views -->
The file has three views, which need SQLite 3.32 or newer with its JSON functions:

- `kvstore` has the columns `key` and `value`. The `value` of a collection is `NULL`.
- `keyspace` adds the columns `version`, `type` and `expires_ms`.
- `log` has the past writes that the node still retains.

### Disk space

When the disk is full or a quota is exhausted, the node keeps running, but takes no writes until space is freed.
`min_free_bytes` applies to the free space of the disk, and not to a user's quota. Any error during a sync to disk stops
the node.

The file shrinks within seconds after at least half of the data, and at least 32 MiB, is deleted. Only the bytes of keys
and values count here for strings. A smaller deletion can make the file grow at first.

Other deleted and overwritten values leave the file when their [history](limits.md#history) ends, after `history_s`.
Above 64 MiB of data, that takes longer in proportion: with 640 MiB, ten times `history_s`. The file does not shrink
while the disk has less than `min_free_bytes` free.
"""


def register(subcommands: Subparsers[argparse.ArgumentParser]) -> None:
    """Add the subcommands `settings` and `version`."""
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
