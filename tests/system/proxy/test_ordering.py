"""The check accepts small histories that one Valkey could give, and refuses each after one change."""

import io

import pytest

from tests.server.resp.test_differential import parsed, valkey_port  # noqa: F401 - a fixture
from tests.system.proxy.history import History, Step
from tests.system.proxy.ordering import check

SUBSCRIBE = "SUBSCRIBE n -> *3 $9 subscribe $1 n :1"
UNSUBSCRIBE = "UNSUBSCRIBE -> *3 $11 unsubscribe $1 n :0"
PUBLISHED = f"a 0 1 {SUBSCRIBE} | b 2 3 PUBLISH n x -> :1 | b 2 3 PUBLISH n y -> :1 | a 4 5 {UNSUBSCRIBE} | a got {{}}"
WATCHED = "a 0 1 WATCH k@0 -> +OK | b 2 3 {} | a 4 5 MULTI; EXEC -> +OK {{}}"

# Each case has a history with a gap, a right text for the gap, and a wrong one.
# A step has its client, the times of its request and its reply, its commands, and its replies.
CASES = {
    "repeated write": ("a 0 1 INCR k@0 -> {}", ":1", ":2"),
    "lost write": ("a 0 9 INCR k@0 -> :1 | b 0 9 INCR k@0 -> {}", ":2", ":1"),
    "stale read": ("a 0 2 INCR k@0 -> :1 | b {} 4 GET k@0 -> $-1", "1", "3"),
    "reordered pipeline": ("a 0 1 INCR k@0 -> :2 | {} 0 1 INCR k@0 -> :1", "b", "a"),
    "read of a later write": ("a 0 1 GET k@0 -> {} | a 0 1 INCR k@0 -> :1", "$-1", "$1 1"),
    "late evidence": ("a 0 2 SET k@0 x -> +OK | b {} 4 SET k@0 y -> +OK | a 5 6 GET k@0 -> $1 x", "1", "3"),
    "torn transaction": (
        "a 0 9 MULTI; INCR k@0; INCR k@0; EXEC -> +OK +QUEUED +QUEUED *2 :1 :2 | b 0 9 GET k@0 -> $1 {}",
        *("2", "1"),
    ),
    "ignored watch": (WATCHED.format("INCR k@0 -> :1"), "*-1", "*0"),
    "watch broken for no reason": (WATCHED.format("DEL k@0 -> :0"), "*0", "*-1"),
    "watch broken by a later write": (
        "a 0 1 WATCH k@0 -> +OK | a 2 4 MULTI; EXEC -> +OK *-1 | a 6 7 GET k@0 -> $-1 | b {} 9 INCR k@0 -> :1",
        *("3", "5"),
    ),
    "lost job": ("a 0 9 BLPOP q@0 0 -> *2 $3 q@0 $1 {} | b 1 2 RPUSH q@0 x y -> :2", "x", "y"),
    "timeout beside a job": ("a {} 9 BLPOP q@0 1 -> *-1 | b 1 2 RPUSH q@0 x -> :1", "0", "3"),
    "dropped at a close": ("a 0 1 INCR k@0 | b 2 3 GET k@0 -> {}", "$1 1", "$-1"),
    "forgotten database": ("a 0 1 INCR k -> :1 | a 2 3 SELECT 1 -> +OK | a 4 5 INCR k -> {}", ":1", ":2"),
    "lost message": (PUBLISHED, "x y", "x"),
    "repeated message": (PUBLISHED, "x y", "x y y"),
    "reordered messages": (PUBLISHED, "x y", "y x"),
    "early message": (f"b 0 2 PUBLISH n x -> :0 | a {{}} 4 {SUBSCRIBE} | a 5 6 {UNSUBSCRIBE} | a got x", "1", "3"),
    "uncounted subscriber": (f"a 0 {{}} {SUBSCRIBE} | b 2 4 PUBLISH n x -> :0 | a got x", "3", "1"),
    "invented subscriber": ("a 0 1 PUBLISH n x -> {}", ":0", ":1"),
}


def replies_of(text, count):
    stream = io.BytesIO("".join(f"{word}\r\n" for word in text.split()).encode())
    return [parsed(stream) for _ in range(count)]


def histories_of(text):
    histories = {name: History(name) for name in "ab"}
    for line in text.split("|"):
        sent, _, received = line.partition("->")
        name, *words = sent.split()
        if words[0] == "got":
            histories[name].messages = [replies_of(f"*3 $7 message $1 n $1 {word}", 1)[0] for word in words[1:]]
        else:
            requests = Step.parse(" ".join(words[2:])).requests
            replies = replies_of(received, len(requests)) if received else None
            histories[name].steps.append(Step(requests, replies, float(words[0]), float(words[1])))
    return list(histories.values())


@pytest.mark.parametrize(("history", "right", "wrong"), CASES.values(), ids=CASES)
def test_only_the_right_history_passes(valkey_port, history, right, wrong):  # noqa: F811
    check(valkey_port, histories_of(history.format(right)))
    with pytest.raises(AssertionError, match=r"No order exists|Valkey:"):
        check(valkey_port, histories_of(history.format(wrong)))
