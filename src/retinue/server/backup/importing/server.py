"""What kind of server the source is, and which databases it uses. A read-only user may lack `INFO`."""

import itertools
import re
from binascii import crc_hqx

from retinue.client.redis_connection import ErrorReply
from retinue.server.backup.format import BackupError
from retinue.server.backup.importing.connection import Connection

_SLOTS = 16384


class Server:
    """The mode, databases and statistics of the source at one time. Raises `BackupError` if it cannot be imported."""

    def __init__(self, connection: Connection) -> None:
        self._connection, self.url = connection, connection.url
        text = self._read_info()
        self.info = info = dict(re.findall(r"(?m)^(\w+):(.*?)\r?$", text))
        has_keyspace = "# Keyspace" in text
        self.mode = info.get("redis_mode") or info.get("server_mode") or ("" if has_keyspace else self._probe_mode())
        if self.mode == "sentinel":
            raise BackupError(f"{connection.url} is a Sentinel: give the address of its primary, or of a replica.")
        if "1" in (info.get("loading"), info.get("master_sync_in_progress")):
            raise BackupError(f"{connection.url} is still loading its data: repeat the command when it has finished.")
        listed = {int(number): int(keys) for number, keys in re.findall(r"(?m)^db(\d+):keys=(\d+)", text)}
        self.databases = listed if has_keyspace else self._probe_databases()
        """The number of keys in each database that has some."""
        counts = re.findall(r"(?:subexpiry|keys_with_volatile_items)=(\d+)", text)
        self.may_have_field_ttls = not counts or any(map(int, counts))
        self._changes = int(info.get("rdb_changes_since_last_save", 0))
        self._last_save = info.get("rdb_last_save_time"), info.get("rdb_saves")
        self._expiring_keys = sum(map(int, re.findall(r"(?m)^db\d+:keys=\d+,expires=(\d+)", text)))
        statistics = self._read_info(b"commandstats") if text else ""
        self.served = set(re.findall(r"(?m)^cmdstat_([\w.|-]+):calls=[1-9]", statistics.lower()))
        """The full names of the commands that the source has run since its start, such as `get` and `client|id`."""

    @property
    def lacks_primary(self) -> bool:
        """Whether the source is a replica that gets no writes from its primary."""
        return self.info.get("master_link_status") == "down"

    def has_written_since(self, earlier: Server) -> bool:
        """Whether the source's count of changes shows a write since the state `earlier`.

        A save resets that count. But a server saves by itself only after a change, so a save also shows a write if
        nothing was unsaved before.
        """
        if self._last_save == earlier._last_save:
            changes = self._changes - earlier._changes
        else:
            changes = self._changes if earlier._changes else max(self._changes, 1)
        # Only a replica counts an expiry as a change, because its primary sends it as a delete.
        expiries = max(earlier._expiring_keys - self._expiring_keys, 0) if self.info.get("role") == "slave" else 0
        return changes > expiries

    def check_has_all_keys(self) -> None:
        """Raise `BackupError` if the source is in cluster mode and does not serve every slot.

        This looks up a key of each slot, which unlike `CLUSTER INFO` needs no further permission.
        """
        if self.mode != "cluster":
            return
        connection = self._connection
        if self.info.get("role") != "master":
            connection.attempt(b"READONLY")  # Otherwise a replica redirects every read.
        by_slot = {crc_hqx(key := number.to_bytes(2), 0) % _SLOTS: key for number in range(1 << 16)}
        for reply in connection.exchange([(b"TYPE", key) for key in by_slot.values()]):
            if isinstance(reply, ErrorReply) and reply.startswith(("MOVED", "ASK")):
                raise BackupError(
                    f"{connection.url} is in cluster mode, and leaves keys to {reply.split()[-1]}. Nothing was "
                    "imported: if the cluster has one shard, give the address of its primary. Otherwise copy all "
                    "shards into a new server, and import that."
                )
            connection.checked(reply)

    def _read_info(self, *section: bytes) -> str:
        reply = self._connection.attempt(b"INFO", *section)
        return reply.decode(errors="replace") if isinstance(reply, bytes) else ""

    def _probe_mode(self) -> str:
        hello = self._connection.attempt(b"HELLO", b"2")  # It needs no permission.
        return hello[hello.index(b"mode") + 1].decode() if isinstance(hello, list) and b"mode" in hello else ""

    def _probe_databases(self) -> dict[int, int]:
        connection, found = self._connection, {}
        for number in itertools.count():
            reply = connection.attempt(b"SELECT", b"%d" % number)
            if number and isinstance(reply, ErrorReply) and reply.startswith("ERR"):
                break
            connection.checked(reply)
            if keys := connection.call(b"DBSIZE"):
                found[number] = keys
        connection.call(b"SELECT", b"0")
        return found
