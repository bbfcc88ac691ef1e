"""The recipes in examples/queues/proxy, with TLS and tokens, by the commands of docs/reference/queues.md."""

import ast
import re
import time

import pytest

from bench.queues.apps import PROXY, App
from bench.systems.proxy_process import running_proxy
from tests.manual import code_blocks, marked_part
from tests.plumbing.tls.encrypted import application_url
from tests.waiting import wait_until

LIBRARIES = ["celery", "rq", "dramatiq"]
RECOVERY_TIMEOUT_S = 300

pytestmark = pytest.mark.retinue(tls=True, require_token=True)


@pytest.fixture(params=LIBRARIES)
def app(request, retinue_cluster, tmp_path):
    url = application_url(retinue_cluster)
    with (
        running_proxy(url.with_token(), tmp_path / "proxy.log") as proxy,
        App(request.param, proxy.url(url.token, 3), tmp_path / "app", recipes=PROXY) as running,
    ):
        running.start_worker()
        yield running
        print(running.log("worker"))


def keywords(code):
    return {node.arg: ast.unparse(node.value) for node in ast.walk(ast.parse(code)) if isinstance(node, ast.keyword)}


@pytest.mark.parametrize(
    ("library", "names"),
    [
        ("celery", ["task_acks_late", "task_reject_on_worker_lost", "broker_transport_options"]),
        ("rq", ["max", "socket_timeout", "timeout", "max_connections", "connection"]),
        ("dramatiq", ["maintenance_chance", "socket_timeout", "timeout", "max_connections", "client"]),
    ],
)
def test_the_settings_in_the_guide_are_those_of_the_recipes(library, names):
    guide = marked_part("docs/redis.md", library)
    code = code_blocks(guide, "python")[0]
    settings = keywords(code)
    for node in ast.parse(code).body:
        if isinstance(node, ast.Assign):
            settings[node.targets[0].id.removeprefix("CELERY_").lower()] = ast.unparse(node.value)
    recipe = keywords((PROXY.folder / f"{library}_app.py").read_text())
    assert [settings[name] for name in names] == [recipe[name] for name in names]
    (command,) = code_blocks(marked_part("docs/reference/queues.md", library), "sh")
    assert re.search(r"--(?!config).*", command)[0] in code_blocks(guide, "sh")[0]


@pytest.mark.slow
def test_results_retries_and_delays_through_a_leader_kill(app, retinue_cluster):
    assert app.call("plain") == "PLAIN"
    sent_s = time.time()
    app.enqueue("later", delay_s=2)
    retinue_cluster.leader.kill()
    assert app.call("flaky") == "FLAKY"
    wait_until(lambda: "later" in app.runs(), "the delayed job")
    assert app.runs()["later"][0] >= sent_s + 1, "RQ rounds down to a whole second"
    assert {name: len(runs) for name, runs in app.runs().items()} == {"plain": 1, "later": 1, "flaky": 2}
    assert app.exits_s == []


@pytest.mark.slow
def test_the_wait_for_a_result_outlasts_the_default_timeout_of_redis_py(app):
    assert app.call("late", delay_s=7) == "LATE"


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_job_of_a_killed_worker_runs_again_despite_a_failover(app, retinue_cluster):
    app.enqueue("held")
    wait_until(app.runs, "the first run", 60)
    app.kill_worker()
    retinue_cluster.leader.kill()
    app.release()
    app.start_worker()
    wait_until(lambda: len(app.runs()["held"]) == 2, "the second run", RECOVERY_TIMEOUT_S, poll_s=0.5)
