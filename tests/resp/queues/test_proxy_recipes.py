"""The recipes in examples/queues/proxy, with TLS and tokens, by the commands of docs/reference/queues.md."""

import re
import time

import pytest

from bench.jobs_apps import PAGE, PROXY, App
from bench.proxy_process import running_proxy
from tests.tls.encrypted import application_url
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


def test_the_settings_on_the_page_are_those_of_the_recipes():
    for library in LIBRARIES:
        (block,) = re.findall(rf"(?ims)^### {library}\n.*?```python\n(.*?)```", PAGE.read_text())
        assert block in (PROXY.folder / f"{library}_app.py").read_text()


@pytest.mark.long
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


@pytest.mark.long
@pytest.mark.timeout(600)
def test_the_job_of_a_killed_worker_runs_again_despite_a_failover(app, retinue_cluster):
    app.enqueue("held")
    wait_until(app.runs, "the first run", 60)
    app.kill_worker()
    retinue_cluster.leader.kill()
    app.release()
    app.start_worker()
    wait_until(lambda: len(app.runs()["held"]) == 2, "the second run", RECOVERY_TIMEOUT_S, poll_s=0.5)
