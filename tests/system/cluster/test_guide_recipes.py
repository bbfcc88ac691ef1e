"""The payment, the periodic job and the registry of docs/python.md, as the guide prints them, through faults."""

import os
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from uuid import uuid4

import pytest

from retinue.errors import QuorumTimeout
from tests.cluster.embedded.test_page import program
from tests.system.cluster.test_example_service import leader_fault
from tests.waiting import wait_until

pytestmark = pytest.mark.retinue(failover_ms=400, write_timeout_ms=300)

PERIOD_S = 0.2
WORKER = """
import sys, threading, time
from retinue import Client

name, folder, period_s, ahead_s = sys.argv[1], sys.argv[2], float(sys.argv[3]), float(sys.argv[4])
time.time = lambda real=time.time: real() + ahead_s
client = Client(timeout_s=0.3)
{recipes}

def job(period):
    with open(folder + "/runs", "a") as runs:
        runs.write(f"{{period}}\\n")
    if period % 3 == 0:
        raise RuntimeError("this run fails")

threading.Thread(target=announce, args=(name, "http://" + name, 1), daemon=True).start()
run_periodically("report", period_s, job)
"""


def pay_with(client):
    names = {"client": client}
    exec(program("docs/python.md", "payment"), names)
    return names["pay"]


def test_a_payment_does_not_cut_off_the_fraction_of_a_balance(retinue_cluster):
    client, user = retinue_cluster.client(), uuid4()
    client.put(f"accounts/{user}", 10.5)
    with pytest.raises(ValueError, match=r"10\.5"):
        pay_with(client)(uuid4(), user, 1)
    assert client.get(f"accounts/{user}").value == 10.5


def test_a_payment_is_refused_only_if_it_was_not_made(retinue_cluster):
    client, user = retinue_cluster.client(), uuid4()
    pay, account = pay_with(client), f"accounts/{user}"
    client.put(account, "100")  # as `retinue put` stores it
    for refused in ("a", user, 101), ("a", user, 0), ("a", user, -1), ("a", "nobody", 1):
        with pytest.raises(ValueError, match="cannot pay"):
            pay(*refused)
    pay("a", user, 100)
    pay("a", user, 100)  # The account is empty now.
    assert client.get(account).value == 0

    client.batch({account: 500, "accounts/alan": 500})
    for other in ("a", user, 99), ("a", "alan", 100):
        with pytest.raises(ValueError, match="another payment"):
            pay(*other)
    pay("b", user, 1)
    assert [(item.value, item.expires_ms) for item in client.get_many([account, "accounts/alan"])] == [
        (499, None),
        (500, None),
    ]
    assert client.get("payments/b").expires_ms / 1000 - time.time() == pytest.approx(30 * 86400, abs=60)


def test_another_client_repeats_a_payment_whose_outcome_is_unknown(retinue_cluster):
    client, followers = retinue_cluster.client(), retinue_cluster.followers
    client.put("accounts/ada", 100)
    for follower in followers:
        follower.hold_back()
    with pytest.raises(QuorumTimeout):
        pay_with(retinue_cluster.client(retry=False))("a", "ada", 30)
    with ThreadPoolExecutor() as pool:
        repeat = pool.submit(pay_with(client), "a", "ada", 30)
        for follower in followers:
            follower.release()
        repeat.result()
    assert client.get("accounts/ada").value == 70


@pytest.mark.parametrize("payments", [30, pytest.param(1000, marks=pytest.mark.slow)])
def test_concurrent_repeats_through_a_failover_are_charged_once(retinue_cluster, payments):
    client = retinue_cluster.client()
    client.put("accounts/ada", 10**6)
    pays = [pay_with(retinue_cluster.client()) for _ in range(2)]
    with ThreadPoolExecutor(8) as pool:
        calls = [pool.submit(pay, number, "ada", number + 1) for number in range(payments) for pay in pays]
        calls[payments // 3].result()
        retinue_cluster.leader.kill()
        for call in calls:
            call.result()
    assert client.get("accounts/ada").value == 10**6 - sum(range(1, payments + 1))


@contextmanager
def workers(cluster, folder, period_s, clocks_ahead_s):
    """Run both loops in a process for each clock, and give the processes."""
    code = WORKER.format(recipes=program("docs/python.md", "loops"))
    environment = os.environ | {"RETINUE_URL": ",".join(cluster.urls)}
    (folder / "runs").touch()
    with ExitStack() as stack:
        errors, started = stack.enter_context((folder / "errors").open("a")), []
        for number, ahead_s in enumerate(clocks_ahead_s):
            command = [sys.executable, "-c", code, f"worker{number}", folder, str(period_s), str(ahead_s)]
            started.append(stack.enter_context(subprocess.Popen(command, env=environment, stderr=errors)))
            stack.callback(started[-1].kill)
        yield started


def runs_in(folder):
    return Counter(map(int, (folder / "runs").read_text().split()))


@pytest.mark.parametrize(
    ("count", "faults"),
    [(2, ["kill"]), pytest.param(10, ["kill", "pause", "isolate"] * 3, marks=pytest.mark.slow)],
    ids=["brief", "many"],
)
def test_no_period_runs_twice_and_the_registry_lists_the_live(retinue_cluster, tmp_path, count, faults):
    """The workers' clocks differ by several periods, a third of the runs fail, and an outage outlasts the TTL."""
    client, names = retinue_cluster.client(), [f"worker{number}" for number in range(count)]

    def wait_for_work(live):
        goal, listed = len(runs_in(tmp_path)) + 3, {f"live/{name}": f"http://{name}" for name in live}
        wait_until(lambda: len(runs_in(tmp_path)) >= goal, "three more periods")
        wait_until(lambda: {item.key: item.value for item in client.scan("live/")} == listed, f"a list of {live}")

    with workers(retinue_cluster, tmp_path, PERIOD_S, [number % 2 * 0.5 for number in range(count)]) as processes:
        wait_for_work(names)
        for fault in faults:
            with leader_fault(retinue_cluster, fault):
                wait_for_work(names)
        processes[-1].kill()
        followers, expired_s = retinue_cluster.followers, time.monotonic() + 1.2
        for follower in followers:
            follower.pause()
        wait_until(lambda: time.monotonic() > expired_s and "not announce" in (tmp_path / "errors").read_text())
        for follower in followers:
            follower.resume()
        wait_for_work(names[:-1])
    assert set(runs_in(tmp_path).values()) == {1}
    assert all(item.expires_ms > (time.time() + 86_000) * 1000 for item in client.scan("runs/"))


def test_a_claim_whose_outcome_was_unknown_still_runs_its_job(retinue_cluster, tmp_path):
    period_s, followers = 10, retinue_cluster.followers
    for follower in followers:
        follower.hold_back()
    period, elapsed_s = divmod(time.time(), period_s)
    with workers(retinue_cluster, tmp_path, period_s, [-elapsed_s]):  # Its period has just begun.
        wait_until(lambda: "Could not run report" in (tmp_path / "errors").read_text(), "a claim that times out")
        for follower in followers:
            follower.release()
        wait_until(lambda: runs_in(tmp_path), "a run")
    assert runs_in(tmp_path) == {period: 1}
