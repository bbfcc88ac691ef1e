"""How a user reproduces each defect by hand: the steps, and the output that shows it.

The steps are lines for bash and zsh. They use the variables and functions that `snippets.py` defines.
"""

from collections.abc import Sequence
from typing import NamedTuple


class Recipe(NamedTuple):
    """The steps that show a defect."""

    steps: Sequence[str]
    sign: str
    """The output that shows the defect, as the end of a sentence."""
    note: str = ""
    """What else the user must know, in sentences."""


def _repeated(count: int, *steps: str) -> list[str]:
    """The shell lines of a loop that repeats `steps`, with a new key in each round."""
    return [f"for n in $(seq {count}); do", "  key=${prefix}n${n}x", *(f"  {step}" for step in steps), "done"]


_WRITE = "write_key first"
_SETTLE = 'sleep "$settle_s"'
_READ_FOLLOWERS = 'for node in "${followers[@]}"; do read_follower "$node"; done'
_READ_ALL = ("read_leader", _READ_FOLLOWERS)
_BY_CHANCE = "Chance decides, so run it again if the defect does not show."
_AFTER_LOST_SENDS = "Lost sends give the same output, so cure them first."

WRITE_FAILS = Recipe([_WRITE], "the write fails")
RACING_WRITES_FAIL = Recipe(
    ['for n in $(seq 10); do write_key "value$n" & done', "wait"], "one of the writes fails", _BY_CHANCE
)
RACING_WRITES_FAIL_IN_BODY = RACING_WRITES_FAIL._replace(
    sign="a write reports a failure, but has a status below 300",
    note="A write must fail for this, so stop some followers if none does.",
)
LOST_SENDS = Recipe([_WRITE, _SETTLE, *_READ_ALL], "a follower lacks the value that the leader has", _BY_CHANCE)
OLD_VALUE_WINS = Recipe(
    ['for n in 1 2 3 4; do write_key "value$n" & done', "wait", _SETTLE, *_READ_ALL],
    "a follower has another value than the leader",
    f"{_BY_CHANCE} {_AFTER_LOST_SENDS}",
)
DELETE_NOT_SENT = Recipe(
    [_WRITE, _SETTLE, "delete_key", _SETTLE, *_READ_ALL], "the followers have a value, and the leader has none"
)
DELETE_COMES_BACK = Recipe(
    [_WRITE, _SETTLE, "write_key second &", "sleep 0.05", "delete_key", "wait", _SETTLE, *_READ_ALL],
    "a follower has a value, and the leader has none",
    f"{_BY_CHANCE} {_AFTER_LOST_SENDS}",
)
FOLLOWER_TAKES_WRITES = Recipe(
    ['node="${followers[@]: -1}"', 'write_key first "$node"', _SETTLE, "read_leader", 'read_follower "$node"'],
    "the follower has the value, and the leader does not",
)
SENDS_QUEUE = Recipe(_repeated(5, _WRITE), "a write takes far longer than the largest delay")
DELAY_NOT_RANDOM = Recipe(
    _repeated(
        3,
        f"{_WRITE} &",
        'for node in "${followers[@]}"; do',
        "  for poll in $(seq 100); do",
        '    if read_follower "$node" | grep -q first; then',
        '      printf "write %s reached %s at poll %s\\n" "$n" "$node" "$poll"',
        "      break",
        "    fi",
        "    sleep 0.05",
        "  done &",
        "done",
        "wait",
    ),
    "the copies of a write arrive together, or always in one order",
)
DELAY_IN_FOLLOWER = Recipe(
    [_WRITE], "the write takes far less time than the smallest delay", "Set the delays to 0 on the followers."
)
WAITS_FOR_ALL = Recipe(_repeated(3, _WRITE, _READ_FOLLOWERS), "every follower has each value right after its write")
SHARED_CONTAINER = Recipe(["docker compose ps"], "there are fewer containers than nodes")


def burst(writes: int) -> Recipe:
    """The recipe that sends this many writes at once, to show that requests or sends queue."""
    return SENDS_QUEUE._replace(steps=[*_repeated(writes, f"{_WRITE} &"), "wait"])


def early_response(quorum: int) -> Recipe:
    """The recipe that shows writes being acknowledged before this quorum has them."""
    return WAITS_FOR_ALL._replace(sign=f"fewer followers than {quorum} have a value right after its write")


def write_between(stop: str, resume: str, sign: str) -> Recipe:
    """The recipe that runs the shell command `stop`, makes a write, and then runs `resume`.

    `stop` pauses or kills followers. `sign` is the output that shows the defect.
    """
    return Recipe([stop, _WRITE, "read_leader", resume, "sleep 5"], sign)


def overwrite_after(restart: str) -> Recipe:
    """The recipe that overwrites a key after the command `restart` has restarted the leader."""
    before = 'for n in 1 2 3; do write_key "old$n"; done'
    steps = [before, _SETTLE, restart, "sleep 5", "write_key new", _SETTLE, *_READ_ALL]
    return Recipe(steps, "only the leader has the new value")
