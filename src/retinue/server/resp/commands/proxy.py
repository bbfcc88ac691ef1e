"""The command with which `retinue proxy` begins a link. `server/resp/connections/leader_end.py` serves the link."""

import re

from retinue.server.resp.client_state import ClientState
from retinue.server.resp.commands.arguments import integer_of, word_of
from retinue.server.resp.commands.table import PUBLIC, command
from retinue.server.resp.protocol.frames import FOREIGN, RETRY, UNSUPPORTED, VERSION
from retinue.server.resp.protocol.replies import CommandError

_ID = re.compile(rb"[\w-]{16,64}")


# The client of the proxy authenticates later. Until then, the link can do no more than any other connection.
@command("proxy", 8, PUBLIC, in_multi=False)
def proxy(client: ClientState, arguments: list[bytes]) -> None:
    """PROXY OPEN version cluster epoch circuit link NEW | RESUME: begins a link of `retinue proxy`; not for clients."""
    _, word, version, cluster_id, epoch, circuit_id, number, mode = arguments
    node = client.node
    if word_of(word) != "OPEN" or not _ID.fullmatch(circuit_id) or client.psync_replica is not None:
        raise CommandError("ERR PROXY is only for `retinue proxy`")
    if integer_of(version) != VERSION:
        raise CommandError(f"{UNSUPPORTED} the proxy runs another release")
    # With a full disk, a client should still read, and learn why it cannot write.
    if node.cluster.is_disk_low and word_of(mode) == "NEW" and not node.circuits.has_horizons:
        raise CommandError(f"{UNSUPPORTED} the disk of the leader is nearly full")
    if not node.cluster.serving:
        raise CommandError(f"{RETRY} this node does not lead")
    if cluster_id != node.cluster.cluster_id.encode():
        raise CommandError(f"{FOREIGN} this node belongs to another cluster")
    if integer_of(epoch) != node.cluster.epoch:
        raise CommandError(f"{RETRY} this node leads in another epoch")
    if circuit_id in client.server.closed_circuits:
        raise CommandError("ERR the node has closed it, for CLIENT KILL or at a limit: see its log")
    client.open_circuit(circuit_id, integer_of(number))
