"""Subcommands that send HTTP requests to a running node: keys and values, status, configuration, promotion."""

from __future__ import annotations

import argparse
import errno
import json
import sys
from collections.abc import Iterator, Mapping
from contextlib import nullcontext, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from retinue.cli import destination, output
from retinue.cli.changes import waiting_for
from retinue.cli.options import Subparsers, add_subcommand, add_url_option, given_quorum
from retinue.client.blocking import Client, call
from retinue.client.router import KeyValue, WriteReceipt
from retinue.client.watching import KeyChange
from retinue.errors import EXIT_DONE, BadRequest, KeyNotFound, TooLarge, Unreachable
from retinue.node.naming import epoch_note
from retinue.parsing import SECONDS, quantity
from retinue.settings import MIB, VALUE_BYTES_MAX, named
from retinue.text_files import read_at_most

PROMOTE_TIMEOUT_S = 30.0
PROBE_TIMEOUT_S = 0.5
_STATES = {"catching_up": "catching up", "snapshot": "receiving snapshot"}

ACCEPT_LOSS = (
    "declare the unreachable nodes and disks permanently lost: writes that only they had are lost, nodes with new "
    "disks become voters without them, and they must be wiped before they are restarted"
)


def register(subcommands: Subparsers[argparse.ArgumentParser]) -> None:
    """Add these subcommands."""
    _register_writes(subcommands)
    get = add_subcommand(subcommands, "get", _get, "print the value of a key")
    get.add_argument("key", metavar="KEY")
    get.add_argument(
        "--read", default="", choices=("committed", "strong", "local"), help="consistency level of the read"
    )
    get.add_argument(
        "--min-version", metavar="TOKEN", default="", help="read no older than this session token of a write"
    )
    scan = add_subcommand(subcommands, "scan", _scan, "list keys and values in order")
    scan.add_argument("prefix", metavar="PREFIX", nargs="?", default="", help="only keys with this prefix")
    scan.add_argument("--after", metavar="KEY", default="", help="only keys after this one")
    scan.add_argument("--limit", metavar="N", type=int, help="at most N keys (default: all)")
    watch = add_subcommand(subcommands, "watch", _watch, "print changes of keys as they happen, until Ctrl-C")
    watch.add_argument("prefix", metavar="PREFIX", nargs="?", default="", help="only keys with this prefix")
    begin = watch.add_mutually_exclusive_group()
    begin.add_argument("--since", metavar="N", type=int, help="the changes after this version (default: from now on)")
    begin.add_argument("--all", action="store_true", help="print the current keys first")
    status = add_subcommand(subcommands, "status", _status, "show the cluster as a node sees it")
    config = add_subcommand(subcommands, "config", _config, "show or change the runtime configuration of a node")
    config.add_argument(
        "changes", metavar="NAME=VALUE", nargs="*", help="such as write_quorum=majority or max_delay_ms=50"
    )
    promote = add_subcommand(subcommands, "promote", _promote, "make a node the leader")
    promote.add_argument("--accept-loss", action="store_true", help=ACCEPT_LOSS)
    for parser in (get, scan, watch):
        _add_db_option(parser)
    for parser in (get, scan, watch, status, config, promote):
        add_url_option(parser)


def _register_writes(subcommands: Subparsers[argparse.ArgumentParser]) -> None:
    put = add_subcommand(subcommands, "put", _put, "store a value under a key")
    put.add_argument("key", metavar="KEY")
    put.add_argument("value", metavar="VALUE", nargs="?", help="text; leave it out with --file")
    put.add_argument("--file", metavar="PATH", help="read the value from this file; - is standard input")
    put.add_argument("--json-value", action="store_true", help="the value is JSON, such as 42 or [1, 2]")
    put.add_argument("--if-absent", action="store_true", help="only if the key does not exist")
    put.add_argument("--ttl", metavar="SECONDS", help="the value expires after this time, such as 60, 0.5 or 1h30m")
    delete = add_subcommand(subcommands, "delete", _delete, "remove a key")
    delete.add_argument("key", metavar="KEY")
    for parser in (put, delete):
        parser.add_argument("--if-version", metavar="N", type=int, help="only if the key has this version")
        parser.add_argument("--id", metavar="ID", default="", help="idempotency key: a retry with it is applied once")
        parser.add_argument("--w", metavar="N", help="followers that must acknowledge: a number, majority or all")
        parser.add_argument("--timeout-ms", metavar="MS", type=float, help="deadline of the write")
        _add_db_option(parser)
        add_url_option(parser)


def _add_db_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--db", metavar="N", type=int, default=0, help="the database, from 0 to 15 (default: 0)")


def _client(parsed: argparse.Namespace, *, retry: bool = False, any_node: bool = True) -> Client:
    """Create a client, by default without retries, so that the operator sees an error immediately.

    Without `any_node` the request is meant for the first address, even if that is silent.
    """
    to = destination.resolve(parsed)
    return to.client(_responsive_first(to.urls, to.ca) if any_node else (), retry=retry, db=getattr(parsed, "db", 0))


def _responsive_first(urls: tuple[str, ...], ca: str | None = None) -> tuple[str, ...]:
    """Move leading nodes that do not respond to the end: a write sent to one would time out with an unknown outcome."""
    for index, url in enumerate(urls[:-1]):
        with suppress(Unreachable):
            call(url, "GET", "/livez", ca=ca, timeout_s=PROBE_TIMEOUT_S)
            return urls[index:] + urls[:index]
    return urls[-1:] + urls[:-1]


def _put(parsed: argparse.Namespace) -> int:
    if (parsed.value is None) == (parsed.file is None):
        raise BadRequest("Give either a value or --file.")
    value = parsed.value if parsed.file is None else _file_content(parsed.file)
    if parsed.json_value:
        value = _parsed_json(value)
    with _client(parsed) as client:
        receipt = client.put(
            parsed.key,
            value,
            if_absent=parsed.if_absent,
            ttl=None if parsed.ttl is None else _ttl_seconds(parsed.ttl),
            if_version=parsed.if_version,
            w=given_quorum(parsed.w, "--w"),
            timeout_ms=parsed.timeout_ms,
            request_id=parsed.id,
        )
    return _show_receipt(parsed, receipt)


def _ttl_seconds(text: str) -> float:
    with suppress(ValueError):
        if (ttl_s := quantity(text, SECONDS)) is not None and ttl_s > 0:
            return float(ttl_s)
    raise BadRequest(f"--ttl must be a positive number of seconds or a duration such as 1h30m, not {text!r}.")


def _delete(parsed: argparse.Namespace) -> int:
    with _client(parsed) as client:
        receipt = client.delete(
            parsed.key,
            if_version=parsed.if_version,
            w=given_quorum(parsed.w, "--w"),
            timeout_ms=parsed.timeout_ms,
            request_id=parsed.id,
        )
    return _show_receipt(parsed, receipt)


def _get(parsed: argparse.Namespace) -> int:
    with _client(parsed) as client:
        found = client.get(parsed.key, read=parsed.read, min_version=parsed.min_version)
    if found is None:
        raise KeyNotFound(f"Key {parsed.key!r} has no value.", key=parsed.key)

    def show() -> None:
        output.show_value(_content(found))
        if found.type != "string":
            output.note(_format_collection(found))
        if found.expires_ms:
            output.note(_format_expiry(found.expires_ms))

    return output.result(parsed, found.answer, show)


def _scan(parsed: argparse.Namespace) -> int:
    with _client(parsed) as client:
        found = client.scan(parsed.prefix, after=parsed.after, limit=parsed.limit)

    def show() -> None:
        for item in found:
            output.print_line(_format_item(item))

    items = [item.answer for item in found]
    return output.result(parsed, {"items": items, "next": found.next, "version": found.version}, show)


def _watch(parsed: argparse.Namespace) -> int:
    with _client(parsed, retry=True) as client:
        since = parsed.since
        if since is None and not parsed.all:
            since = client.scan(limit=1).version
        for change in client.watch(parsed.prefix, since=since):
            event = "delete" if change.deleted else "put"
            if parsed.json:
                print(output.safe_json({"event": event, **change.answer}, indent=None), flush=True)
            else:
                output.print_line(f"{change.version}\t{event}\t{_format_item(change)}")
                sys.stdout.flush()
    return EXIT_DONE


def _status(parsed: argparse.Namespace) -> int:
    with _client(parsed) as client:
        document = client.status()
    return output.result(parsed, document, lambda: _show_status(document))


def _show_status(status: Mapping[str, Any]) -> None:
    """Print `GET /status`. A field that a node of another release lacks is shown as "-", or omitted."""
    for line in _status_lines(status):
        output.print_line(line)
    followers = status.get("followers")
    if followers:
        columns = ("follower", "state", "votes", "versions behind", "ms behind", "ack ms", "address")
        output.show_table(columns, [_follower_row(status, follower) for follower in followers])
    for problem in status.get("link_problems") or ():
        output.print_line(str(problem))


def _display_name(status: Mapping[str, Any], name: object) -> str:
    """A member's label, if it has one."""
    return output.format_value(_labels(status).get(str(name), name))


def _labels(status: Mapping[str, Any]) -> dict[str, str]:
    return {each["name"]: each["label"] for each in status.get("members") or () if each.get("label")}


def _status_lines(status: Mapping[str, Any]) -> Iterator[str]:
    def text(name: str) -> str:
        return output.format_value(status.get(name))

    if status.get("shut_out"):  # What it knows of the cluster is out of date.
        yield text("why_not_serving")
        return
    if (damage := status.get("damage")) and damage["state"] == "waiting":  # Its figures are not those of its data.
        yield _damage_line(damage)
        return
    node, leader = _display_name(status, status.get("node")), _display_name(status, status.get("leader"))
    if status.get("role") == "leader":
        waits = "" if status.get("serving") else ", and is not serving yet"
        yield f"{node} leads in epoch {text('epoch')}{waits}"
    elif status.get("leader"):
        yield f"{node} follows {leader} at {text('leader_url')} in epoch {text('epoch')}"
    else:
        yield f"{node} has no leader in epoch {text('epoch')}"
    if note := epoch_note(status.get("epoch") or 0):
        yield note
    if status.get("leader_reason"):
        since_s = status.get("leader_since_s") or 0.0
        yield f"{leader} has led for {since_s:.0f} s: {text('leader_reason')}"
    if status.get("no_leader"):
        yield text("no_leader")
    yield f"committed up to version {text('commit')}; keys: {text('keys')}; pending writes: {text('pending_writes')}"
    if "data_bytes" in status:
        yield _data_line(status["data_bytes"], status.get("max_data_bytes") or 0)
    if "scrubs" in status and status.get("store_format"):
        yield f"complete checks of the store since the start: {text('scrubs')}"
    members = len(status.get("members") or ())
    yield (
        f"write quorum {text('write_quorum')} of {members - 1} followers; "
        f"a take-over needs {text('takeover_quorum')} of {members} nodes"
    )
    if tolerance := status.get("failures_survivable"):
        has_stopped = not status.get("leader") or (status.get("role") == "leader" and status.get("writable") is False)
        yield from _tolerance_lines(tolerance, has_stopped=has_stopped)
    lag = status.get("lag")
    if lag and status.get("role") != "leader":
        behind, silent_ms = output.format_value(lag.get("versions")), lag.get("ms") or 0.0
        if status.get("leader"):
            yield f"{behind} versions behind the leader, last contact {silent_ms:.0f} ms ago"
        else:
            yield f"no contact with a leader for {silent_ms / 1000:.1f} s"
    yield from _problem_lines(status)


def _problem_lines(status: Mapping[str, Any]) -> Iterator[str]:
    if learners := [_display_name(status, name) for name in status.get("without_vote") or ()]:
        yield f"new or damaged disks, catching up or waiting for a vote: {', '.join(learners)}"
    if status.get("damage"):
        yield _damage_line(status["damage"])
    if status.get("healed"):
        yield str(status["healed"])
    elif status.get("lost_commits"):
        yield "cannot vote: its disk lost recent writes, and it has not replicated all of them again yet"
    if status.get("cluster_conflict") and status["cluster_conflict"] != status.get("why_not_serving"):
        yield str(status["cluster_conflict"])
    if status.get("why_not_serving"):
        yield str(status["why_not_serving"])
    if status.get("data_limit_refusal_s") is not None:
        yield f"last write refused at max_data_bytes: {status['data_limit_refusal_s']:.0f} s ago"
    if status.get("disk_low"):
        yield "low disk space: writes are refused"


def _damage_line(damage: Mapping[str, Any]) -> str:
    return f"damaged files ({damage['state'].replace('_', ' ')}): {damage['message']}"


def _tolerance_lines(tolerance: Mapping[str, Any], *, has_stopped: bool) -> Iterator[str]:
    def count(name: str) -> str:
        configured, now = tolerance.get(name), tolerance.get(f"{name}_now")
        return f"{configured} for {name}" + ("" if now in (None, configured) else f" (now {now})")

    configured = f"{tolerance.get('writes')} for writes, {tolerance.get('elections')} for elections"
    if has_stopped and not tolerance.get("writes_now"):
        yield f"failures survivable: none now; with all nodes up, {configured}"
    elif tolerance.get("writes_now") is None:  # Only the leader knows who is up.
        yield f"failures survivable with all nodes up: {configured}"
    else:
        yield f"failures survivable: {count('writes')}, {count('elections')}"
    if tolerance.get("warning"):
        yield f"warning: {tolerance['warning']}"


def _data_line(data_bytes: int, max_bytes: int) -> str:
    size = f"data: {data_bytes / MIB:.1f} MiB"
    if not max_bytes:
        return f"{size}, without a limit"
    return f"{size} of {max_bytes / MIB:.1f} MiB (max_data_bytes), {data_bytes / max_bytes:.0%}"


def _follower_row(status: Mapping[str, Any], follower: Mapping[str, Any]) -> list[str]:
    state = str(follower.get("state"))
    name = _display_name(status, follower.get("name"))
    votes, versions, url = (output.format_value(follower.get(key)) for key in ("voter", "lag_versions", "url"))
    lag_ms, ack_ms = _number(follower.get("lag_ms"), 0), _number(follower.get("ack_ms"), 1)
    return [name, _STATES.get(state, state), votes, versions, lag_ms, ack_ms, url]


def _number(value: object, digits: int) -> str:
    return f"{value:.{digits}f}" if isinstance(value, int | float) else output.format_value(value)


def _config(parsed: argparse.Namespace) -> int:
    changes = {}
    for change in parsed.changes:
        name, equals, text = change.partition("=")
        if not equals:
            raise BadRequest(f"{change} is not an assignment: use NAME=VALUE, such as write_quorum=2.")
        try:
            changes[name] = json.loads(text)
        except ValueError:
            setting = named(name)
            value = text if setting is None else setting.read(name, text)
            changes[name] = value if isinstance(value, int | float | str) else text
    with _client(parsed, any_node=not changes) as client, waiting_for("the node, and its followers"):
        config = client.request("PATCH", "/config", changes) if changes else client.request("GET", "/config")
        has_members = not parsed.json and "members" in config
        labels = _labels(client.status()) if has_members else {}
    return output.result(parsed, config, lambda: output.show_mapping(_labelled(config, labels)))


def _labelled(config: Mapping[str, Any], labels: Mapping[str, str]) -> Mapping[str, Any]:
    """`GET /config` with the operator's names."""
    if not labels:
        return config
    return {
        **config,
        "node": labels.get(config["node"], config["node"]),
        **{field: [labels.get(name, name) for name in config[field]] for field in ("members", "cut")},
        "links": {labels.get(name, name): link for name, link in config["links"].items()},
    }


def _promote(parsed: argparse.Namespace) -> int:
    body = {"accept_loss": parsed.accept_loss}
    with _client(parsed, any_node=False) as client, waiting_for("enough members to take part in the take-over"):
        promoted = client.request("POST", "/promote", body, timeout_s=PROMOTE_TIMEOUT_S)
    return output.result(parsed, promoted, lambda: output.print_line(str(promoted.get("message"))))


def _parsed_json(text: str | bytes) -> object:
    try:
        return json.loads(text, object_pairs_hook=_unique_object)
    except (ValueError, RecursionError) as error:
        raise BadRequest(f"The value is not JSON ({error}): omit --json-value to store it as text.") from None


def _unique_object(pairs: list[tuple[str, object]]) -> dict[str, object]:
    """Build a JSON object. Raises `ValueError` for a duplicate key, which nodes refuse too."""
    members = dict(pairs)
    if len(members) < len(pairs):
        raise ValueError("duplicate key in an object")
    return members


def _file_content(name: str) -> bytes:
    try:
        with nullcontext(sys.stdin.buffer) if name == "-" else Path(name).open("rb") as opened:
            return read_at_most(opened, VALUE_BYTES_MAX)
    except OSError as error:
        if error.errno == errno.EFBIG:
            raise TooLarge(f"No node accepts this value: {error.strerror}. Nothing was written: split it.") from None
        raise BadRequest(f"The file {name} cannot be read: {error.strerror}.") from None


def _content(item: KeyValue) -> bytes:
    """The value as bytes: a string as its text, other JSON and a collection as JSON."""
    if item.type != "string":
        return json.dumps(item.answer["value"], ensure_ascii=False).encode() + b"\n"
    if isinstance(item.value, bytes):
        return item.value
    if isinstance(item.value, str):
        return item.value.encode("utf-8", "surrogatepass")
    return json.dumps(item.value, ensure_ascii=False).encode()


def _format_item(item: KeyValue) -> str:
    """The columns key and value, and a third one for a value with a TTL."""
    expiry = f"\t{_format_expiry(item.expires_ms)}" if item.expires_ms else ""
    return f"{output.safe(item.key)}\t{_format_value(item)}{expiry}"


def _format_expiry(expires_ms: int) -> str:
    try:
        at = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=expires_ms)
    except OverflowError:
        return "expires after the year 9999"
    return f"expires {at.isoformat(timespec='milliseconds').replace('+00:00', 'Z')}"


def _format_value(item: KeyValue) -> str:
    """Format a value for one line of output; empty for a deleted key."""
    if isinstance(item, KeyChange) and item.deleted:
        return ""
    if item.type != "string":
        return output.safe(_format_collection(item))
    return output.safe(_content(item).decode("utf-8", "backslashreplace"))


def _format_collection(item: KeyValue) -> str:
    """The type of a collection, and its size unless it is from a watch's event."""
    count = item.answer.get("count")
    return f"({item.type})" if count is None else f"({item.type}, {count} element{'' if count == 1 else 's'})"


def _show_receipt(parsed: argparse.Namespace, receipt: WriteReceipt) -> int:
    noun = "acknowledgement" if receipt.acks == 1 else "acknowledgements"
    message = (
        f"{receipt.answer.get('outcome')} as version {receipt.version}: {receipt.acks} {noun}, "
        f"{receipt.required_quorum} required ({receipt.answer.get('total_time_ms')} ms, session {receipt.session})"
    )
    if receipt.expires_ms:
        message += f"; {_format_expiry(receipt.expires_ms)}"
    return output.result(parsed, receipt.answer, lambda: output.print_line(message))
