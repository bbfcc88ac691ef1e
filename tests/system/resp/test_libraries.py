"""Unmodified lock, cache, session and rate-limit libraries, and the recipes that use them, on three nodes."""

import asyncio
import importlib.metadata
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import cachelib
import django
import flask
import flask_limiter
import flask_session
import limits
import pytest
import redis
import redis.asyncio
from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import caches
from django.test import override_settings
from dogpile.cache import make_region
from dogpile.cache.api import NO_VALUE
from redis.exceptions import LockNotOwnedError

from tests.manual import marked_part, table_rows
from tests.server.resp.serving import in_threads
from tests.serving import WAIT_S, Cluster, Host
from tests.waiting import in_loop, wait_until

ROOT = Path(__file__).parents[3]
THREADS = 8

DJANGO_REDIS, DJANGO_OWN = "django_redis.cache.RedisCache", "django.core.cache.backends.redis.RedisCache"

# Warnings are errors here, and several libraries leave their connections to the garbage collector.
pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning")


@pytest.fixture(scope="module")
def cluster(host: Host) -> Iterator[Cluster]:
    """Three nodes that these tests may flush. Replication takes up to 1 ms, so commands meet uncommitted writes."""
    running = Cluster(host, min_delay_ms=0, max_delay_ms=1, seed=7)
    yield running
    running.stop()


@pytest.fixture
def url(cluster: Cluster) -> str:
    """The leader, without keys or scripts."""
    with redis.Redis(port=cluster.leader.resp.port) as client:
        client.flushall()
        client.script_flush()
    return f"redis://127.0.0.1:{cluster.leader.resp.port}/0"


@pytest.fixture
def client(url: str) -> Iterator[redis.Redis]:
    with redis.Redis.from_url(url) as opened:
        yield opened


# --- redis-py's Lock ---


@pytest.mark.parametrize("protocol", [2, 3])
def test_a_lock_is_acquired_extended_and_released(url: str, protocol: int) -> None:
    with redis.Redis.from_url(url, protocol=protocol) as client:
        with client.lock("lock", timeout=100) as lock:
            assert lock.owned()
            assert not client.lock("lock").acquire(blocking=False)
            assert lock.extend(1000)
            assert 1000 < client.ttl("lock") <= 1100
            assert lock.reacquire()
            assert 0 < client.ttl("lock") <= 100
            assert lock.extend(500, replace_ttl=True)
            assert 100 < client.ttl("lock") <= 500
        assert not lock.locked()


def test_an_expired_lock_belongs_to_its_next_holder(client: redis.Redis) -> None:
    first, second = client.lock("lock", timeout=0.05), client.lock("lock", sleep=0.01)
    assert first.acquire()
    assert second.acquire(blocking_timeout=WAIT_S)
    for late in (lambda: first.extend(10), first.reacquire, first.release):
        with pytest.raises(LockNotOwnedError):
            late()
    assert second.owned()


def test_a_lock_excludes_other_threads(client: redis.Redis) -> None:
    def count(_: int) -> None:
        for _ in range(5):
            with client.lock("lock", timeout=100, sleep=0.005):
                client.set("count", int(client.get("count") or 0) + 1)

    in_threads(count, THREADS)
    assert client.get("count") == b"40"


@in_loop
async def test_the_asyncio_lock_excludes_other_tasks(url: str) -> None:
    async with redis.asyncio.Redis.from_url(url) as client:

        async def count() -> None:
            for _ in range(3):
                async with client.lock("lock", timeout=100, sleep=0.005) as lock:
                    before = int(await client.get("count") or 0)
                    assert await lock.extend(1000)
                    assert await client.ttl("lock") > 1000
                    assert await lock.reacquire()
                    assert await client.ttl("lock") <= 100
                    await client.set("count", before + 1)

        await asyncio.gather(*[count() for _ in range(THREADS)])
        assert await client.mget("count", "lock") == [b"24", None]


# --- Django ---


@pytest.fixture(params=[DJANGO_REDIS, DJANGO_OWN], ids=["django-redis", "Django"])
def cache(request: pytest.FixtureRequest, url: str) -> Iterator:
    """Django's default cache, with each backend."""
    if not settings.configured:
        settings.configure(SECRET_KEY="tests")
        django.setup()
    with override_settings(CACHES={"default": {"BACKEND": request.param, "LOCATION": url}}):
        yield caches["default"]


only_django_redis = pytest.mark.parametrize("cache", [DJANGO_REDIS], ids=["django-redis"], indirect=True)


def test_django_caches_values(cache, client: redis.Redis) -> None:
    cache.set("a", {"pickled": [1, b"\xff"]}, timeout=100)
    assert cache.get("a") == {"pickled": [1, b"\xff"]}
    assert not cache.add("a", 1)
    assert cache.get_or_set("b", "new") == "new"
    cache.set_many({"c": 3, "d": None}, timeout=100)
    assert cache.get_many(["b", "c", "d", "e"]) == {"b": "new", "c": 3, "d": None}
    assert cache.touch("c", 1000)
    assert 100 < client.ttl(":1:c") <= 1000
    assert cache.touch("c", None)
    assert client.ttl(":1:c") == -1
    assert cache.incr_version("c") == 2
    assert cache.decr("c", version=2) == 2
    cache.delete_many(["a", "b"])
    assert not cache.has_key("a")
    cache.clear()
    assert client.dbsize() == 0


def test_django_counts_every_increment(cache) -> None:
    cache.set("count", 0)
    in_threads(lambda _: [cache.incr("count") for _ in range(50)], THREADS)
    assert cache.get("count") == 400
    with pytest.raises(ValueError, match="not found"):
        cache.incr("absent")


@pytest.mark.usefixtures("cache")
def test_django_keeps_sessions(client: redis.Redis) -> None:
    session = SessionStore()
    session["user"] = "ada"
    session.set_expiry(100)
    session.save()
    first_key = session.session_key
    assert 0 < client.ttl(f":1:{session.cache_key}") <= 100
    session.cycle_key()
    assert (SessionStore(first_key).get("user"), SessionStore(session.session_key).get("user")) == (None, "ada")
    session.flush()
    assert client.dbsize() == 0


@only_django_redis
def test_django_redis_has_locks_ttls_and_patterns(cache) -> None:
    with cache.lock("lock", timeout=100):
        assert not cache.lock("lock").acquire(blocking=False)
    assert not cache.lock("lock").locked()
    cache.set_many({f"page:{number}": number for number in range(30)} | {"other": 1}, timeout=100)
    assert 0 < cache.ttl("other") <= 100
    assert cache.persist("other")
    assert cache.ttl("other") is None
    assert cache.delete_pattern("page:*") == 30
    assert cache.keys("*") == ["other"]


@only_django_redis
def test_an_atomic_call_takes_more_keys_than_an_http_batch(cache, client: redis.Redis) -> None:
    cache.set_many({f"page:{number}": number for number in range(1001)})
    assert (client.dbsize(), cache.delete_pattern("page:*", itersize=1000), client.dbsize()) == (1001, 1001, 0)


def test_database_sixteen_is_refused(cluster: Cluster) -> None:
    with (
        redis.Redis.from_url(f"redis://127.0.0.1:{cluster.leader.resp.port}/16") as client,
        pytest.raises(redis.ResponseError, match="DB index is out of range"),
    ):
        client.ping()


# --- rate limits ---


@pytest.mark.parametrize("strategy", ["fixed-window", "moving-window", "sliding-window-counter"])
def test_limits_admits_exactly_the_limit(url: str, strategy: str) -> None:
    storage = limits.storage.storage_from_string(url)
    limiter, limit = limits.strategies.STRATEGIES[strategy](storage), limits.parse("25/day")
    admitted: list[bool] = []
    in_threads(lambda _: admitted.extend([limiter.hit(limit, "ada") for _ in range(10)]), THREADS)
    assert sum(admitted) == 25
    assert limiter.get_window_stats(limit, "ada").remaining == 0
    assert limiter.hit(limit, "bob", cost=25)
    limiter.clear(limit, "ada")
    assert (limiter.test(limit, "ada"), limiter.test(limit, "bob")) == (True, False)
    assert storage.reset() == 1
    assert limiter.test(limit, "bob")


@pytest.mark.parametrize("strategy", ["fixed-window", "moving-window", "sliding-window-counter"])
def test_limits_admits_again_in_the_next_window(url: str, strategy: str) -> None:
    limiter = limits.strategies.STRATEGIES[strategy](limits.storage.storage_from_string(url))
    limit = limits.parse("1/second")
    assert limiter.hit(limit, "ada")
    wait_until(lambda: limiter.hit(limit, "ada"), "the next window", poll_s=0.05)


# --- Flask ---


def test_flask_limiter_refuses_the_request_over_the_limit(url: str) -> None:
    app = flask.Flask(__name__)
    app.add_url_rule("/", "index", lambda: "hello")
    limiter = flask_limiter.Limiter(lambda: "ada", app=app, default_limits=["2/day"], storage_uri=url)
    browser = app.test_client()
    assert [browser.get("/").status_code for _ in range(3)] == [200, 200, 429]
    limiter.reset()
    assert browser.get("/").status_code == 200


def test_flask_session_keeps_sessions_and_ignores_a_long_cookie(client: redis.Redis) -> None:
    app = flask.Flask(__name__)
    app.config.update(SESSION_TYPE="redis", SESSION_REDIS=client)
    flask_session.Session(app)

    @app.get("/")
    def visit() -> str:
        flask.session["visits"] = flask.session.get("visits", 0) + 1
        return str(flask.session["visits"])

    browser = app.test_client()
    assert [browser.get("/").text for _ in range(2)] == ["1", "2"]
    browser.set_cookie("session", "x" * 3000)
    assert [browser.get("/").text for _ in range(2)] == ["1", "2"]


# --- other caches ---


@pytest.mark.parametrize("prefix", ["", "app:"])
def test_cachelib(client: redis.Redis, prefix: str) -> None:
    cache = cachelib.RedisCache(client, key_prefix=prefix)
    assert cache.set("a", [1], timeout=100)
    assert (cache.add("a", 2), cache.add("b", 2)) == (False, True)
    assert cache.set_many({"c": "x", "d": "y"}) == ["c", "d"]
    assert cache.get_many("a", "b", "c", "e") == [[1], 2, "x", None]
    assert (cache.inc("n", 5), cache.dec("n")) == (5, 4)
    assert cache.delete_many("c", "d") == ["c", "d"]
    assert cache.clear()
    assert client.dbsize() == 0


def test_dogpile_lets_one_thread_create_a_value(url: str) -> None:
    arguments = {"url": url, "distributed_lock": True, "thread_local_lock": False, "lock_sleep": 0.005}
    # A region for each thread, as in separate processes: they share only the lock in the cluster.
    regions = [make_region().configure("dogpile.cache.redis", arguments=arguments) for _ in range(THREADS)]
    all_missed, creators, values = threading.Barrier(THREADS, timeout=WAIT_S), [], []

    def use(number: int) -> None:
        assert regions[number].get("report") is NO_VALUE
        all_missed.wait()
        values.append(regions[number].get_or_create("report", lambda: creators.append(number) or number))

    in_threads(use, THREADS)
    assert len(creators) == 1
    assert values == creators * THREADS
    assert regions[0].backend.writer_client.keys() == [b"report"]


# --- the recipes and the page ---


def run_example(name: str, *arguments: str, **environment: str) -> list[str]:
    command = [sys.executable, str(ROOT / "examples" / name), *arguments]
    done = subprocess.run(command, env=os.environ | environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


@pytest.mark.usefixtures("url")
def test_the_rate_limit_recipe(cluster: Cluster) -> None:
    nodes = ",".join([f"127.0.0.1:{served.resp.port}" for served in (*cluster.followers, cluster.leader)])
    printed = [line for _ in range(2) for line in run_example("rate_limit.py", "ada", REDIS_NODES=nodes)]
    assert printed == ["allowed, 2 left", "allowed, 1 left", "allowed, 0 left", "refused"]


def test_the_django_recipe(url: str, client: redis.Redis) -> None:
    client.set(":1:visits", 10)
    printed = run_example("django_cache.py", REDIS_URL=url)
    assert printed == ["your visit 1, of 11 in all", "your visit 2, of 12 in all", "your visit 1, of 13 in all"]
    assert len(client.keys("*sessions*")) == 2


def test_the_page_gives_the_tested_versions() -> None:
    listed = {name: version for name, version, _ in table_rows(marked_part("docs/reference/redis.md", "libraries"))}
    names = ["redis-py", "Django", "django-redis", "limits", "Flask-Limiter", "Flask-Session", "cachelib"]
    installed = {name: importlib.metadata.version(name.removesuffix("-py")) for name in [*names, "dogpile.cache"]}
    assert listed == installed
