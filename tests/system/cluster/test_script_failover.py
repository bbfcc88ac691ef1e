"""Libraries that run Lua scripts follow the leader through Sentinel, which has their scripts."""

import limits
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry
from redis.sentinel import Sentinel

from retinue import LocalCluster
from tests.waiting import wait_until

BRIEF = {"retry": Retry(NoBackoff(), 0), "socket_timeout": 5}


def responds(client: redis.Redis) -> bool:
    try:
        return client.set("probe", 1)
    except redis.RedisError:
        return False


def test_a_lock_and_a_rate_limit_survive_a_failover(retinue_cluster: LocalCluster) -> None:
    nodes = retinue_cluster.sentinels
    sentinel = Sentinel(nodes, sentinel_kwargs=BRIEF, **BRIEF)
    url = f"redis+sentinel://{','.join([f'{host}:{port}' for host, port in nodes])}/mymaster"
    storage = limits.storage.storage_from_string(url, sentinel_kwargs=BRIEF, **BRIEF)
    limiter, limit = limits.strategies.FixedWindowRateLimiter(storage), limits.parse("3/day")
    with sentinel, storage.sentinel, storage.get_connection(), sentinel.master_for("mymaster") as leader:
        lock = leader.lock("lock", timeout=100)
        assert lock.acquire()
        assert lock.extend(100)
        assert limiter.hit(limit, "ada")
        shas = lock.lua_extend.sha, storage.lua_incr_expire.sha
        assert leader.script_exists(*shas) == [True, True]

        retinue_cluster.leader.kill()
        wait_until(lambda: responds(leader) and responds(storage.get_connection()), "a new leader")
        assert leader.script_exists(*shas) == [True, True]
        leader.script_flush()
        assert leader.script_exists(*shas) == [False, False]

        assert not leader.lock("lock").acquire(blocking=False)
        assert lock.extend(100)
        lock.release()
        assert [limiter.hit(limit, "ada") for _ in range(3)] == [True, True, False]
        assert leader.script_exists(*shas) == [True, True]
