"""Pipelines that mix reads and writes: they share commits, and their replies stay right if a frame is lost."""

from itertools import count

import pytest

from retinue.server.resp.protocol import frames
from tests.server.proxy.links import Client
from tests.server.proxy.serving import ask

LARGE = "v" * 300_000
PIPELINES = {
    "reads in the lane": "INCR n; GET n; INCR n; MGET n m; DEL n; EXISTS n; INCR n",
    "all keys": "SET n 1; DBSIZE; KEYS *; RANDOMKEY; DEL n; EVAL_RO return(redis.call(ARGV[1])) 0 DBSIZE; DEL n",
    "commands without state": "PING; INCR n; ECHO x; INCR n; PING; GET n; PING; INCR n",
    "reads outside the lane": "GET n; INCR n; SELECT 1; KEYS m; SET m 1; SELECT 1; DBSIZE; DEL m; SELECT 0; INCR n",
    "transactions": "MULTI; INCR n; EXEC; MULTI; GET n; EXEC; WATCH n; MULTI; INCR n; GET n; EXEC; GET n; INCR n",
    "a broken watch": "WATCH n; INCR n; MULTI; INCR n; EXEC; GET n; INCR n",
    "much input behind a pause": f"GET n; SET n {LARGE}; SELECT 0; SET m {LARGE}; STRLEN n; DEL n",
    "large reads": f"SET large {LARGE}; " + "APPEND large x; GET large; " * 6 + "DEL large",
    "a recorded read behind a large reply": f"SET large {LARGE}; INCR n; SET large x GET; GET n; INCR n",
    "a rewind": f"RPUSH list {f'{LARGE} ' * 5}; LPOP list 4; INCR n; GET n; PING; MULTI; INCR n; EXEC; GET n; INCR n",
}


def receive_all_but(client, lost):
    """Receive frames until all requests have replies, and lose the link with one of them. False if there are fewer."""
    reader, chunks = frames.ProxyFrameReader(frames.TO_PROXY), []
    while client.circuit.has_requests:
        for header, chunk, is_last in reader.feed(client.read()):
            chunks.append(chunk)
            if is_last:
                if not lost:
                    client.lose_link()
                    return True
                client.circuit.receive(frames.frame(header, *chunks))
                chunks, lost = [], lost - 1
    return False


@pytest.mark.parametrize("pipeline", PIPELINES.values(), ids=PIPELINES)
def test_the_replies_are_those_of_a_direct_connection_whichever_frame_is_lost(leader, pipeline):
    direct, client = leader.connect(), Client(leader)
    wanted = ask(direct, pipeline)
    for lost in count():
        assert client.ask("FLUSHALL") == "+OK"
        client.send(pipeline)
        if not receive_all_but(client, lost):
            break
        assert (client.connect(), client.reason) == (wanted, None), f"frame {lost}"
    assert client.receive() == wanted


@pytest.mark.parametrize(
    "commands", ["SET k{0} v; GET k{0}", "GET k{0}; SET k{0} v", "MULTI; INCR k{0}; EXEC", "PUBLISH c m; GET k{0}"]
)
def test_a_pipeline_shares_its_commits(leader, client, commands):
    before = leader.node.cluster.trusted
    client.ask(";".join(map(commands.format, range(1000))))
    assert leader.node.cluster.trusted - before < 100


def test_the_record_does_not_grow_with_the_replies_of_a_pipeline(leader, client):
    assert client.ask(f"SET large {LARGE}") == "+OK"
    before_bytes = leader.node.replica.log.written_bytes
    assert client.ask(";".join(["MULTI; INCR n; GET large; EXEC"] * 30)).count(LARGE) == 30
    assert leader.node.replica.log.written_bytes - before_bytes < 3 * 30 * len(LARGE)


@pytest.mark.parametrize("read", ["GET page", "GET session", "LRANGE feed 0 -1"])
def test_the_large_reply_of_a_read_is_not_written_to_the_log(leader, client, read):
    page = "v" * 50_000
    client.ask(f"SET page {page}; SET session {page} EX 3600; RPUSH feed {page}")
    before_bytes = leader.node.replica.log.written_bytes
    assert client.ask(";".join([f"INCR n; {read}; INCR n"] * 5)).count(page) == 5
    assert leader.node.replica.log.written_bytes - before_bytes < len(page)


def test_the_record_has_the_reply_of_a_read_between_refused_writes(leader, client):
    leader.set_disk_low(True)
    assert "$1 0 -MISCONF" in client.ask("INCR n; GET n; INCR n")
    (circuit,) = leader.node.circuits.attached.values()
    assert circuit.replies.get(client.circuit.answered - 2) in (b"$1\r\n0\r\n", None)
