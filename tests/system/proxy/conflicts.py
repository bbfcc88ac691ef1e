"""Which steps of other clients could come before a step, and make a difference to it. This keeps the search small."""

import math

CHANNELS = b"all channels"


class Conflicts:
    def __init__(self, histories):
        self._histories = histories
        self.watched = {}
        """The keys whose `WATCH` each step ends."""
        self.used = {}
        """The shared keys that each step depends on or changes, and `CHANNELS` if it uses those."""
        self._last_rank, self._next_rank, self._rivals = {}, {}, {}
        for history in histories:
            watched, last_rank, next_rank = set(), 0, math.inf
            for step in history.steps:
                self.watched[step] = watched if step.name in (b"MULTI", b"UNWATCH") else set()
                self.used[step] = {*step.shared_keys, *self.watched[step]}
                if step.changes_subscription or any(name == b"PUBLISH" for name, *_ in step.requests):
                    self.used[step].add(CHANNELS)
                if step.name in (b"WATCH", b"MULTI", b"UNWATCH"):
                    watched = watched | self.used[step] if step.name == b"WATCH" else set()
                self._last_rank[step] = last_rank = step.rank or last_rank
            for step in reversed(history.steps):
                self._next_rank[step] = next_rank = step.rank or next_rank

    def rivals(self, number, step):
        """For a step of this client, the numbers of the other clients, each with the position of its last such step."""
        if step not in self._rivals:
            self._rivals[step] = {
                other: position
                for other, history in enumerate(self._histories)
                if other != number
                for position, each in enumerate(history.steps)
                if not self.used[each].isdisjoint(self.used[step]) and each.overlaps(step)
                if self._last_rank[each] < self._next_rank[step]
            }
        return self._rivals[step]
