"""Asking a real Valkey what one step does to given values, and what all steps do in a given order."""

from contextlib import ExitStack, closing
from functools import cache

from tests.server.resp.sequences import Round
from tests.server.resp.test_differential import CLEAR, disagreements
from tests.system.proxy.history import SUBSCRIBING, UNSUBSCRIBING, Connection, shown

BREAK_WATCH = [[b"WATCH", b"broken"], [b"SET", b"broken", b""]]
TIMEOUT_POSITIONS = {b"BLPOP": -1, b"BRPOP": -1, b"BLMOVE": -1, b"BZPOPMIN": -1, b"BLMPOP": 1}


def without_waiting(step):
    """A blocking pop takes effect at one moment, at which it finds an element or gives up."""
    if step.name not in TIMEOUT_POSITIONS or not step.shared_keys:
        return step.requests
    request = step.requests[0].copy()
    request[TIMEOUT_POSITIONS[step.name]] = b"0.001"
    return [request]


def results(step, replies):
    """Each command of a step that has run, with its reply."""
    if step.name != b"MULTI":
        return [(step.requests[0], replies[0])]
    executed = replies[-1][1]
    return list(zip(step.requests[1:-1], executed, strict=True)) if isinstance(executed, list) else []


def is_allowed_count(step, reply, subscribers, subscriptions):
    """Whether `PUBLISH` may give this reply if so many subscribers get its message.

    It counts before its commit and delivers afterwards, so it can miss each of the steps `subscriptions` that overlaps
    it. After a failover, it does not count the subscribers that have yet to reach the new leader.
    """
    names = [each.name for each in subscriptions if each.overlaps(step)]
    least = 0 if step.follows_failover else subscribers - sum(name in SUBSCRIBING for name in names)
    most = subscribers + sum(name in UNSUBSCRIBING for name in names)
    return reply[0] == b":" and least <= int(reply[1]) <= most


def difference(step, theirs, xdels):
    """Where the replies to a step first differ from those of Valkey, apart from the counts of `PUBLISH`."""
    if step.replies is None:
        return ""
    found = disagreements(Round(0, step.requests), step.replies, theirs, [], xdels)
    return next((text for text in found if not text.startswith("[b'PUBLISH',")), "")


class Oracle(ExitStack):
    """Runs single steps. `values` are those of the step's shared keys, as `DUMP` gives them, or `None` if absent."""

    def __init__(self, port):
        super().__init__()
        self._conns = {each: self.enter_context(closing(Connection(port, "oracle", each))) for each in (2, 3)}
        self.outcome, self.touches = cache(self._outcome), cache(self._touches)
        self._flags = cache(lambda name: self._conns[2]("COMMAND", "INFO", name))

    def only_reads(self, step):
        commands = step.requests[1:-1] if step.name == b"MULTI" else step.requests
        return all(b"+readonly" in self._flags(name.lower()) for name, *_ in commands)

    def _outcome(self, step, values, protocol, is_watch_broken):
        """Valkey's replies, how the client's differ from them, and the values afterwards."""
        before = _restoring(step, values) + BREAK_WATCH * is_watch_broken
        after = [[b"DUMP", key] for key in step.shared_keys]
        replies = self._conns[protocol].ask([*before, *without_waiting(step), *after])[len(before) :]
        theirs, dumps = replies[: len(step.requests)], replies[len(step.requests) :]
        return theirs, difference(step, theirs, []), [dump[1:] if dump[:1] == b"=" else None for _, dump in dumps]

    def _touches(self, step, values, keys):
        """Whether the step breaks a `WATCH` of these keys."""
        watcher, writer = self._conns.values()
        watcher.ask([*_restoring(step, values), [b"WATCH", *keys]])
        writer.ask(without_waiting(step))
        return watcher.ask([[b"MULTI"], [b"EXEC"]])[-1] == (b"*", b"-1")


def _restoring(step, values):
    pairs = zip(step.shared_keys, values, strict=True)
    return [
        [b"UNWATCH"],
        *[[b"RESTORE", key, 0, value, b"REPLACE"] if value else [b"DEL", key] for key, value in pairs],
    ]


def replay(port, order, contended=()):
    """Run steps on an empty Valkey, with a connection for each client, and compare replies and messages.

    The transactions in `contended` find their `WATCH` broken.
    """
    with ExitStack() as stack:
        stack.enter_context(closing(Connection(port, "cleaner"))).ask(CLEAR.requests)
        conns, xdels = {}, []
        subscriptions = [step for _, step in order if step.changes_subscription]
        for history, step in order:
            if history not in conns:
                conns[history] = stack.enter_context(closing(Connection(port, history.name, history.protocol)))
            if step in contended:
                conns[history].ask(BREAK_WATCH)
            theirs = conns[history].ask(without_waiting(step))
            found = difference(step, theirs, xdels)
            assert not found, f"{history.name} {step}\n{found}"
            both = zip(results(step, step.replies or theirs), results(step, theirs), strict=True)
            for (request, our), (_, their) in both:
                if request[0] == b"PUBLISH":
                    is_allowed = is_allowed_count(step, our, int(their[1]), subscriptions)
                    assert is_allowed, f"{history.name} {step}\nValkey: {shown(their)}"
        for history in {history for history, step in order if step.changes_subscription}:
            conn = conns[history]
            conn.ask([[b"PING"]])
            ours, theirs = history.messages, conn.history.messages
            assert ours == theirs, (
                f"the messages of {history.name}\n  retinue: {shown(ours)}\n  Valkey: {shown(theirs)}"
            )
