"""An application on redis-py's Sentinel keeps its data, and goes on, when the leader dies."""

from contextlib import closing

import redis
from redis.backoff import ConstantBackoff, NoBackoff
from redis.retry import Retry


class Sessions:
    def __init__(self, sentinels):
        brief = {"retry": Retry(NoBackoff(), 0), "socket_timeout": 2}
        self.sentinel = redis.Sentinel(sentinels, sentinel_kwargs=brief, **brief)
        self.leader = self.sentinel.master_for("mymaster", decode_responses=True)
        self.retry = Retry(ConstantBackoff(0.1), 100)

    def call(self, *command):
        """Each attempt asks the Sentinels for the leader again."""
        return self.retry.call_with_retry(lambda: self.leader.execute_command(*command), lambda error: None)

    def close(self):
        for client in (self.leader, *self.sentinel.sentinels):
            client.close()


def test_a_session_survives_a_failover(retinue_cluster):
    with closing(Sessions(retinue_cluster.sentinels)) as sessions:
        sessions.call("SET", "session:1", "alice")

        retinue_cluster.leader.kill()

        sessions.call("SET", "session:2", "bob")
        assert sessions.call("MGET", "session:1", "session:2") == ["alice", "bob"]
