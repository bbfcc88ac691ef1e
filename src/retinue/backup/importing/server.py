"""What kind of server the source is, and which databases it uses. A read-only user may lack `INFO`."""

from __future__ import annotations

import itertools
import re

from retinue.backup.format import BackupError
from retinue.backup.importing.connection import Connection, ErrorReply

_MODES = {
    "cluster": "is in cluster mode, and has only a part of the keys: copy all shards into one server, and import that",
    "sentinel": "is a Sentinel: give the address of its primary, or of a replica",
}


class Server:
    """The state of the source at one time. Raises `BackupError` if it cannot be imported."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        reply = connection.attempt(b"INFO")
        text = reply.decode(errors="replace") if isinstance(reply, bytes) else ""
        self._info = info = dict(re.findall(r"(?m)^(\w+):(.*?)\r?$", text))
        self._check_mode(info.get("redis_mode") or info.get("server_mode", ""))
        if "1" in (info.get("loading"), info.get("master_sync_in_progress")):
            raise BackupError(f"{connection.url} is still loading its data: repeat the command when it has finished.")
        listed = {int(number): int(keys) for number, keys in re.findall(r"(?m)^db(\d+):keys=(\d+)", text)}
        self.databases = listed if "# Keyspace" in text else self._probe_databases()
        """The number of keys in each database that has some."""
        counts = re.findall(r"(?:subexpiry|keys_with_volatile_items)=(\d+)", text)
        self.may_have_field_ttls = not counts or any(map(int, counts))
        self.changes = int(info.get("rdb_changes_since_last_save", 0))

    def _check_mode(self, mode: str) -> None:
        if mode in _MODES:
            raise BackupError(f"{self._connection.url} {_MODES[mode]}.")

    def _probe_databases(self) -> dict[int, int]:
        connection, found = self._connection, {}
        hello = connection.attempt(b"HELLO", b"2")  # It needs no permission.
        if isinstance(hello, list) and b"mode" in hello:
            self._check_mode(hello[hello.index(b"mode") + 1].decode())
        for number in itertools.count():
            reply = connection.attempt(b"SELECT", b"%d" % number)
            if number and isinstance(reply, ErrorReply) and reply.startswith("ERR"):
                break
            connection.checked(reply)
            if keys := connection.call(b"DBSIZE"):
                found[number] = keys
        connection.call(b"SELECT", b"0")
        return found

    def warnings(self) -> list[str]:
        """What an operator must know about a copy of its keys."""
        url, found = self._connection.url, []
        if self._info.get("master_link_status") == "down":
            found.append(f"{url} is a replica without a link to its primary: if that is up, import it instead.")
        if self._info.get("number_of_libraries", "0") != "0":
            found.append(f"The functions of {url} are not imported, because there is no FCALL: send them with EVAL.")
        return found
