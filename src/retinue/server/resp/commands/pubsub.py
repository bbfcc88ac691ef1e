"""Commands that publish messages and subscribe to them. `server/resp/pubsub.py` delivers them."""

from functools import partial

from retinue.node.limits import StepLimits
from retinue.server.resp.client_state import ClientState
from retinue.server.resp.commands.arguments import printable
from retinue.server.resp.commands.table import READ, WRITE, command, container
from retinue.server.resp.execution.draft import Aborted, Atomic, Draft
from retinue.server.resp.keys import Pattern, ReplyTask
from retinue.server.resp.protocol.replies import CommandError, array, bulk, integer, reply_too_large
from retinue.server.resp.pubsub import CHANNEL_LIMIT_BYTES, EARLIER_WRITE_FAILED, MESSAGE_OVERHEAD_BYTES
from retinue.server.resp.replication import sentinel


@command("publish", 3, WRITE, in_scripts=True)
def publish(client: ClientState, arguments: list[bytes]) -> Atomic:
    """PUBLISH channel message: sends a message to the subscribers on the leader, and returns their number."""
    _, channel, payload = arguments
    if len(channel) > CHANNEL_LIMIT_BYTES:
        raise CommandError(f"ERR a channel has at most {CHANNEL_LIMIT_BYTES} bytes")
    if sentinel.is_event(channel):
        raise CommandError(f"ERR the channel '{printable(channel)}' is reserved for Sentinel's events: use another")
    return Atomic([], partial(_publish, channel, payload))


def _publish(channel: bytes, payload: bytes, draft: Draft) -> bytes:
    client = draft.client
    if draft.follows_failure:
        raise Aborted(EARLIER_WRITE_FAILED)
    draft.message_bytes += len(channel) + len(payload) + MESSAGE_OVERHEAD_BYTES
    if draft.messages and draft.message_bytes > (limit_bytes := client.limits.batch_bytes):
        raise Aborted(
            f"ERR a transaction or script publishes at most {limit_bytes} bytes (batch_limit_bytes). Nothing was "
            "written or sent: use a plain pipeline."
        )
    draft.messages.append((channel, payload))
    return integer(client.server.pubsub.count_receivers(channel))


@command("subscribe psubscribe", -2, READ, in_multi=False)
def subscribe(client: ClientState, arguments: list[bytes]) -> None:
    """SUBSCRIBE channel [channel ...], PSUBSCRIBE pattern [pattern ...]: subscribes to messages or Sentinel events."""
    client.server.pubsub.subscribe(client, arguments[1:], is_pattern=arguments[0].lower() == b"psubscribe")


@command("unsubscribe punsubscribe", -1, READ, in_multi=False)
def unsubscribe(client: ClientState, arguments: list[bytes]) -> None:
    """UNSUBSCRIBE [channel ...], PUNSUBSCRIBE [pattern ...]: ends subscriptions."""
    client.server.pubsub.unsubscribe(client, arguments[1:], is_pattern=arguments[0].lower() == b"punsubscribe")


container("pubsub", in_multi=False)


@command("pubsub|channels", -2, READ)
def pubsub_channels(client: ClientState, arguments: list[bytes]) -> None:
    """PUBSUB CHANNELS [pattern]: the channels that have subscribers on this node."""
    if len(arguments) > 3:
        raise CommandError(
            f"ERR unknown subcommand or wrong number of arguments for '{printable(arguments[1])}'. Try PUBSUB HELP."
        )
    pattern = Pattern(arguments[2] if arguments[2:] else b"*")
    client.start_task(_matching(client.limits, list(client.server.pubsub.channels), pattern))


def _matching(limits: StepLimits, channels: list[bytes], pattern: Pattern) -> ReplyTask:
    found, size_bytes = [], 0
    for channel in channels:
        if pattern.matches(channel):
            found.append(bulk(channel))
            size_bytes += len(channel)
        if size_bytes > limits.reply_bytes:
            raise reply_too_large(limits, "give a narrower pattern")
        yield None
    return array(found)


@command("pubsub|numsub", -2, READ, in_multi=True, in_scripts=True)
def pubsub_numsub(client: ClientState, arguments: list[bytes]) -> bytes:
    """PUBSUB NUMSUB [channel ...]: each channel with the number of its subscribers on this node."""
    channels = client.server.pubsub.channels
    return array([item for name in arguments[2:] for item in (bulk(name), integer(len(channels.get(name, ()))))])


@command("pubsub|numpat", 2, READ, in_multi=True, in_scripts=True)
def pubsub_numpat(client: ClientState, arguments: list[bytes]) -> bytes:
    """PUBSUB NUMPAT: the number of different patterns that have subscribers on this node."""
    return integer(len(client.server.pubsub.patterns))
