"""`retinue token create | list | revoke | operator`, `retinue secrets` and `retinue rotate`."""

import argparse
import os
import shlex
import uuid
from datetime import UTC, datetime
from pathlib import Path

from retinue import tokens
from retinue.cli import destination, output
from retinue.cli.changes import REQUEST_TIMEOUT_S, ask_leader
from retinue.cli.options import Subparsers, add_home_option, add_subcommand, add_url_option, option_value
from retinue.client.cluster_url import ClusterUrl
from retinue.client.exchange import quoted
from retinue.cluster.local.cluster import Cluster
from retinue.cluster.local.lookup import nearest_directory, running_cluster
from retinue.errors import ClusterError, Conflict, SettingsError
from retinue.plumbing.parsing import path
from retinue.plumbing.platforms import require_posix


def register(subcommands: Subparsers[argparse.ArgumentParser]) -> None:
    """Add the subcommands `token`, `secrets` and `rotate`."""
    token = add_subcommand(subcommands, "token", lambda _: _token_help(token), "manage client tokens", with_json=False)
    actions = token.add_subparsers(title="subcommands", metavar="SUBCOMMAND")
    create = add_subcommand(actions, "create", _create, "create a token and print it once")
    create.add_argument(
        "--role", choices=tokens.ROLES, required=True, help="the token's role; each includes the ones before it"
    )
    place = create.add_mutually_exclusive_group(required=True)
    place.add_argument("--name", help="create it for the whole cluster, under this name")
    place.add_argument("--file", type=Path, help="append its hash to this file, see token_file")
    listing = add_subcommand(actions, "list", _list, "show the tokens of the whole cluster")
    revoke = add_subcommand(actions, "revoke", _revoke, "revoke a token of the whole cluster")
    revoke.add_argument("name", metavar="NAME")
    operator = add_subcommand(actions, "operator", _operator, "print the admin token that follows from the peer secret")
    source = operator.add_mutually_exclusive_group()
    source.add_argument(
        "--data-dir",
        metavar="DIR",
        help="directory of the local cluster (default: DATA_DIR, else .retinue here or above)",
    )
    source.add_argument("--peer-secret-file", metavar="FILE", type=Path, help="the secret of nodes that `serve` runs")
    add_home_option(operator)
    operator.set_defaults(needs_posix=True)
    secrets = add_subcommand(
        subcommands, "secrets", _secrets, "create any missing secret files for a cluster in containers"
    )
    secrets.add_argument("directory", metavar="DIR", help="gets peer-secret, ca.pem, and tokens for token_file")
    secrets.add_argument("clients", metavar="NAME=ROLE", nargs="*", help="also create a token, in the file NAME.token")
    secrets.set_defaults(needs_posix=True)
    rotate = add_subcommand(subcommands, "rotate", _rotate, "change the peer secret and the CA of a running cluster")
    rotate.add_argument("--finish", action="store_true", help="use only the new secret, once clients have the new CA")
    for each in create, listing, revoke, rotate:
        add_url_option(each)


def _token_help(parser: argparse.ArgumentParser) -> int:
    parser.error("missing subcommand: create, list, revoke or operator")


def _create(parsed: argparse.Namespace) -> int:
    if parsed.file is not None:
        return _create_in_file(parsed)
    body = {"name": parsed.name, "role": parsed.role, "request_id": uuid.uuid4().hex}
    with destination.resolve(parsed).client() as client:
        try:
            created = ask_leader(client, "POST", "/tokens", body)
        except Conflict as error:
            raise Conflict(_for_same_cluster(parsed, error.detail), **error.fields) from None
    if created["ca_hashes"]:
        created["url"] = ClusterUrl(tuple(created["urls"]), created["token"], tuple(created["ca_hashes"])).with_token()

    def show() -> None:
        print(f"RETINUE_URL={created['url']}" if "url" in created else created["token"])
        output.note(created["message"])

    return output.result(parsed, created, show)


def _for_same_cluster(parsed: argparse.Namespace, detail: str) -> str:
    """Add this command's `--home` or `--url` to the `token revoke` command that an error message suggests.

    Without those options, the suggested command might reach another cluster.
    """
    revoke = f"retinue token revoke {parsed.name}"
    if f"`{revoke}`" not in detail:
        return detail
    home = f" --home {shlex.quote(parsed.home)}" if parsed.home else ""
    url = " with the same --url" if parsed.url else ""  # The URL is not quoted: it may contain a token.
    advice = "If an interrupted command has made it, revoke it and run this again."
    return f"{detail.replace(f'`{revoke}`', f'`{revoke}{home}`{url}')} {advice}"


def _create_in_file(parsed: argparse.Namespace) -> int:
    if parsed.url is not None:
        raise SettingsError("--url does not go with --file: for a token of the whole cluster, give --name instead.")
    require_posix("retinue token create")  # Nodes accept the file only with the permissions of POSIX.
    token = tokens.create(parsed.file, parsed.role)

    def show() -> None:
        print(token)
        output.note(f"The token is shown only once; {parsed.file} stores its hash.")

    return output.result(parsed, {"token": token, "role": parsed.role, "file": str(parsed.file)}, show)


def _operator(parsed: argparse.Namespace) -> int:
    if parsed.home and (parsed.data_dir or parsed.peer_secret_file):
        raise SettingsError("--home does not go with --data-dir or --peer-secret-file: give only one of them.")
    if parsed.peer_secret_file is not None:
        token = tokens.operator_token(tokens.read_secret(parsed.peer_secret_file))
    else:
        token = _own_operator_token(parsed)
    return output.result(parsed, {"token": token}, lambda: print(token))


def _own_operator_token(parsed: argparse.Namespace) -> str:
    """The operator token of this machine's node or of the local cluster, neither of which needs to be running."""
    directory = option_value("DATA_DIR", str(parsed.data_dir or nearest_directory(os.environ)), path)
    cluster = (None if parsed.data_dir else running_cluster(os.environ)) or Cluster.load(directory)
    if (home := destination.chosen_home(parsed, has_local_cluster=cluster is not None)) is not None:
        home.identity()  # Raises unless the directory is a home.
        return home.operator_token()
    if cluster is None:
        raise ClusterError(f"There is no cluster in {directory}: give --data-dir, --home or --peer-secret-file.")
    if not cluster.leader_settings.needs_token:
        raise ClusterError(
            f"The cluster in {cluster.data_dir} requires no token: to change that, restart it with --require-token."
        )
    return cluster.admin_token


def _secrets(parsed: argparse.Namespace) -> int:
    from retinue.cluster.home import mounted_secrets  # not at the top: it imports cryptography

    directory = option_value("DIR", parsed.directory, path)
    created = mounted_secrets.create(directory, mounted_secrets.parse_roles(parsed.clients))
    message = f"Created {', '.join(created)} in {directory}." if created else f"All secrets in {directory} exist."
    return output.result(parsed, {"directory": str(directory), "created": created}, lambda: output.print_line(message))


def _list(parsed: argparse.Namespace) -> int:
    with destination.resolve(parsed).client() as client:
        listed = client.request("GET", "/tokens", timeout_s=REQUEST_TIMEOUT_S)
    rows = [
        [each["name"], each["role"], f"{datetime.fromtimestamp(each['created_ms'] / 1000, UTC):%Y-%m-%d %H:%M} UTC"]
        for each in listed["tokens"]
    ]
    return output.result(parsed, listed, lambda: output.show_table(["name", "role", "created"], rows))


def _revoke(parsed: argparse.Namespace) -> int:
    path, done = f"/tokens/{quoted(parsed.name)}", f"The token {parsed.name} is revoked."
    with destination.resolve(parsed).client() as client:
        revoked = ask_leader(client, "DELETE", path, if_gone=done) | {"name": parsed.name}
    return output.result(parsed, revoked, lambda: output.print_line(revoked["message"]))


def _rotate(parsed: argparse.Namespace) -> int:
    with destination.resolve(parsed).client() as client:
        rotated = ask_leader(client, "POST", "/rotation", {"stage": "finish" if parsed.finish else "begin"})

    def show() -> None:
        output.print_line(rotated["message"])
        if rotated["ca_hashes"]:
            print(f"In RETINUE_URL: ?ca={','.join(rotated['ca_hashes'])}")
            output.note("For clients with a CA file, `retinue ca` prints its new content.")

    return output.result(parsed, rotated, show)
