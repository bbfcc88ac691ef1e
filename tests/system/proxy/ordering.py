"""The search for an order of all steps in which Valkey gives the replies that the clients have received.

The order keeps each client's own order, and a step comes after all steps that were answered before it was sent. The
search is depth-first and visits no state twice. It only proposes the order: `replay` then runs it from start to end.
"""

from fnmatch import fnmatchcase
from typing import NamedTuple

from tests.system.proxy.conflicts import Conflicts
from tests.system.proxy.history import SUBSCRIBING, UNSUBSCRIBING, shown
from tests.system.proxy.oracle import Oracle, is_allowed_count, replay, results

MAX_STATES = 100_000


class Client(NamedTuple):
    """The state of a connection. It subscribes at most once, and then also unsubscribes."""

    position: int = 0
    watched: frozenset = frozenset()
    is_watch_broken: bool = False
    pattern: bytes = b""
    received: int = 0


class State(NamedTuple):
    clients: tuple[Client, ...]
    values: tuple[bytes | None, ...]
    rank: int = 0


class Mismatch(Exception):
    """A step cannot be the next one."""


def check(valkey_port, histories):
    """Fail unless one Valkey could have given these histories. Returns the number of states that were searched."""
    with Oracle(valkey_port) as oracle:
        search = Search(oracle, histories)
        # Private steps may read the clock, so they do not wait for the search.
        private = [(history, step) for history in histories for step in history.steps if step in search.private]
        replay(valkey_port, sorted(private, key=lambda pair: pair[1].sent_s))
        order = search.run()
    replay(valkey_port, [pair for pair in order if pair[1] not in search.private], search.contended)
    for history in histories:
        has_subscribed = any(step.changes_subscription for step in history.steps)
        assert has_subscribed or not history.messages, f"{history.name} has received messages without subscribing"
    return len(search.origins)


class Search:
    def __init__(self, oracle, histories):
        self._oracle, self._histories = oracle, histories
        self._steps = [step for history in histories for step in history.steps]
        keys = {key for step in self._steps for key in step.shared_keys}
        self._places = {key: place for place, key in enumerate(keys)}
        self._subscriptions = [step for step in self._steps if step.changes_subscription]
        self._conflicts = Conflicts(histories)
        self.private = {step for step in self._steps if not self._conflicts.used[step]}
        """The replies to these depend only on their own client, so the search leaves them to `replay`."""
        self._passive = self.private | {step for step in self._steps if step.shared_keys and oracle.only_reads(step)}
        """No other client can notice these steps."""
        self.contended = {step for each in histories for step in each.steps if self._is_contended(each, step)}
        self.origins = {}
        """For each state that was reached, the state before it and the number of the client that took a step."""

    def _is_contended(self, history, step):
        """Whether `EXEC` has failed during another client's write of a watched key. That need not have committed."""
        if step.name != b"MULTI" or not step.replies or step.replies[-1] not in ((b"*", b"-1"), (b"_", b"")):
            return False
        others = (each for other in self._histories if other is not history for each in other.steps)
        writes = (
            each for each in others if each.overlaps(step) and each.name != b"WATCH" and each not in self._passive
        )
        return any(self._conflicts.watched[step].intersection(each.shared_keys) for each in writes)

    def run(self):
        """All steps in order, each with the history of its client."""
        furthest = State((Client(),) * len(self._histories), (None,) * len(self._places))
        path, most_steps = [(furthest, self._successors(furthest))], 0
        while path and most_steps < len(self._steps) and len(self.origins) < MAX_STATES:
            state, successors = path[-1]
            number, after = next(successors, (None, None))
            if after is None:
                path.pop()
            elif after not in self.origins:
                self.origins[after] = state, number
                if len(path) > most_steps:
                    furthest, most_steps = after, len(path)
                path.append((after, self._successors(after)))
        assert most_steps == len(self._steps), self._explain(furthest, has_given_up=bool(path))
        return self._order(furthest)

    def _candidates(self, state):
        """The steps that real time allows next, by the numbers of their clients."""
        pairs = enumerate(zip(self._histories, state.clients, strict=True))
        steps = {
            number: each.steps[client.position] for number, (each, client) in pairs if client.position < len(each.steps)
        }
        deadline_s = min(step.answered_s for step in steps.values())
        return {number: step for number, step in steps.items() if step.sent_s <= deadline_s}

    def _successors(self, state):
        """The likeliest come first: a server tends to reply in the order of its work."""
        steps = self._candidates(state)
        safe = {number for number, step in steps.items() if self._is_safe(state, number, step)}
        for number in sorted(steps, key=lambda each: (each not in safe, steps[each].answered_s)):
            try:
                yield number, self._take(state, number, steps[number])
            except Mismatch:
                continue
            if number in safe:
                return

    def _is_safe(self, state, number, step):
        """Whether no other step needs to be tried if this one fits now."""
        rivals = {} if step in self._passive else self._conflicts.rivals(number, step)
        return all(state.clients[other].position > position for other, position in rivals.items())

    def _take(self, state, number, step):
        if step.rank > state.rank + 1:
            raise Mismatch("the journal has another step first")
        clients, values = list(state.clients), list(state.values)
        client = clients[number] = clients[number]._replace(position=clients[number].position + 1)
        if step.name == b"WATCH":
            clients[number] = client._replace(watched=client.watched | {*step.shared_keys})
        elif step.name in SUBSCRIBING:
            clients[number] = client._replace(pattern=step.requests[0][1])
        elif step.name in UNSUBSCRIBING:
            if extra := self._histories[number].messages[client.received :]:
                raise Mismatch(f"it has also received {shown(extra[0])}")
            clients[number] = client._replace(pattern=b"")
        else:
            if step.name in (b"MULTI", b"UNWATCH"):
                clients[number] = client._replace(watched=frozenset(), is_watch_broken=False)
            if step not in self.private:
                is_refused = (client.is_watch_broken and step.name == b"MULTI") or step in self.contended
                self._execute(step, self._histories[number].protocol, is_refused, clients, values)
        return State(tuple(clients), tuple(values), step.rank or state.rank)

    def _execute(self, step, protocol, is_refused, clients, values):
        before = tuple(values[self._places[key]] for key in step.shared_keys)
        theirs, difference, after = self._oracle.outcome(step, before, protocol, is_refused)
        if difference:
            raise Mismatch(f"the replies differ at {difference}")
        if is_refused or step in self._passive:
            return
        for key, value in zip(step.shared_keys, after, strict=True):
            values[self._places[key]] = value
        for number, client in enumerate(clients):
            keys = client.watched.intersection(step.shared_keys)
            if keys and self._oracle.touches(step, before, keys):
                clients[number] = client._replace(watched=frozenset(), is_watch_broken=True)
        for request, reply in results(step, step.replies or theirs):
            if request[0] == b"PUBLISH":
                subscribers = self._deliver(*request[1:], clients)
                if step.replies and not is_allowed_count(step, reply, subscribers, self._subscriptions):
                    raise Mismatch(f"there are {subscribers} subscribers")

    def _deliver(self, channel, message, clients):
        numbers = [number for number, each in enumerate(clients) if each.pattern and fnmatchcase(channel, each.pattern)]
        for number in numbers:
            history, received = self._histories[number], clients[number].received
            following = [content[-1] for _, content in history.messages[received : received + 1]]
            if following != [(b"$", b"=" + message)]:
                raise Mismatch(f"the next message of {history.name} is {shown(following)}")
            clients[number] = clients[number]._replace(received=received + 1)
        return len(numbers)

    def _order(self, state):
        order = []
        while state in self.origins:
            state, number = self.origins[state]
            order.append((self._histories[number], self._histories[number].steps[state.clients[number].position]))
        return order[::-1]

    def _explain(self, state, has_given_up):
        order = self._order(state)
        lines = [f"No order was found in {MAX_STATES} states." if has_given_up else "No order exists."]
        lines.append(f"The longest has {len(order)} of {len(self._steps)} steps. Its last shared steps are:")
        lines += [f"  {history.name} {step}" for history, step in order if step not in self.private][-25:]
        lines.append("None of these can follow:")
        for number, step in self._candidates(state).items():
            try:
                self._take(state, number, step)
            except Mismatch as mismatch:
                reason = str(mismatch).replace("\n", "\n    ")
                lines.append(f"  {self._histories[number].name} {step}\n    because {reason}")
        return "\n".join(lines)
