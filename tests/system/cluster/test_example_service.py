"""The web service of examples/service.py: each of its routes, and its counters and balances through leader faults."""

import random
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import cycle, islice
from uuid import uuid4

import pytest

from examples.service import FIRST_BALANCE, Rating, Service, create_app
from tests.waiting import wait_until

FAULTS = 10
KINDS = ["transfer"] * 16 + ["visit"] * 8 + ["rate"] * 6 + ["check_balances"] * 2
"""The kind of request of each of the 32 threads."""
USERS = [f"user{number}" for number in range(KINDS.count("transfer"))]


def logged_in(app, user):
    browser = app.test_client()
    assert browser.post(f"/login/{user}").json == {"user": user}
    return browser


def transfer(browser, path, payment_id=None):
    return browser.post(f"/transfers/{path}", headers={"Idempotency-Key": payment_id or uuid4().hex}).status_code


@pytest.fixture
def app(retinue_node):
    return create_app(Service(retinue_node.client(), requests_per_minute=8))


def test_a_session_lasts_until_the_logout(app):
    ada = logged_in(app, "ada")
    assert app.test_client().post("/pages/home/visits").status_code == 401
    assert ada.post("/pages/home/visits").json == {"visits": 1}
    assert [ada.post("/logout").status_code for _ in range(2)] == [204, 204]
    assert ada.post("/pages/home/visits").status_code == 401


def test_each_user_has_a_rate_limit_that_expires(app, retinue_node):
    ada, alan = logged_in(app, "ada"), logged_in(app, "alan")
    assert [ada.get("/balances").status_code for _ in range(9)] == [200] * 8 + [429]
    assert alan.get("/balances").status_code == 200
    assert retinue_node.client().get("requests/ada").expires_ms is not None


def test_a_transfer_needs_money_another_account_and_no_maintenance(app, retinue_node):
    ada, _ = logged_in(app, "ada"), logged_in(app, "alan")
    retinue_node.client().batch({"accounts/ada": "100", "accounts/alan": "100"})  # as `retinue put` stores them
    paths = "alan/70", "alan/70", "alan/0", "ada/1", "nobody/1"
    assert [transfer(ada, path) for path in paths] == [204, 409, 409, 409, 409]
    retinue_node.client().put("accounts/alan", 170.5)
    assert transfer(ada, "alan/1") == 409
    assert retinue_node.client().get("accounts/alan").value == 170.5
    retinue_node.client().put("accounts/alan", 170)
    retinue_node.client().put("flags/maintenance", True)
    assert transfer(ada, "alan/1") == 503
    assert logged_in(app, "ada").get("/balances?user=ada&user=nobody&user=alan").json == {"ada": 30, "alan": 170}


def test_a_transfer_needs_an_id_which_names_one_payment_of_its_payer(app, retinue_node):
    ada, alan = logged_in(app, "ada"), logged_in(app, "alan")
    assert ada.post("/transfers/alan/1").status_code == 400
    assert [transfer(ada, path, "rent") for path in ("alan/100", "alan/100", "alan/99")] == [204, 204, 409]
    assert transfer(alan, "ada/5", "rent") == 204
    assert ada.get("/balances?user=ada&user=alan").json == {"ada": 5, "alan": 195}
    stored = retinue_node.client().get_many(["payments/ada/rent", "accounts/ada", "accounts/alan"])
    assert [item.expires_ms is not None for item in stored] == [True, False, False]


def test_bad_input_differs_from_a_failure_of_the_store(retinue_node):
    browser = create_app(Service(retinue_node.client(retry=False))).test_client()
    assert browser.post("/login/" + "a" * 2000).status_code == 400
    retinue_node.leader.kill()
    assert browser.post("/login/ada").status_code == 503


class Visitor:
    """The requests of one thread, and what the service has acknowledged to it.

    A thread keeps to one kind of request. Otherwise most threads wait in the slowest kind, and faults miss the others.
    """

    def __init__(self, app, number):
        self.user = USERS[number % len(USERS)]
        self.browser = logged_in(app, self.user)
        self.rng = random.Random(number)
        self.send_next = getattr(self, KINDS[number])
        self.visits, self.votes, self.stars, self.gains = [], [], 0, Counter()
        self.requests = 0

    def run(self, stop):
        while not stop.is_set():
            self.send_next()
            self.requests += 1

    def send(self, method, path, expected=(200,), **options):
        response = self.browser.open(path, method=method, **options)
        assert response.status_code in expected, f"{path}: {response.text}"
        return response

    def visit(self):
        self.visits.append(self.send("POST", "/pages/home/visits").json["visits"])

    def rate(self):
        stars = self.rng.randint(1, 5)
        self.votes.append(self.send("POST", f"/pages/home/ratings/{stars}").json["votes"])
        self.stars += stars

    def transfer(self):
        payee, amount = self.rng.choice(USERS), self.rng.randint(1, 30)
        headers = {"Idempotency-Key": uuid4().hex}
        if self.send("POST", f"/transfers/{payee}/{amount}", expected=(204, 409), headers=headers).status_code == 204:
            self.gains[self.user] -= amount
            self.gains[payee] += amount

    def check_balances(self):
        balances = self.send("GET", "/balances", query_string={"user": USERS}).json
        assert sum(balances.values()) == FIRST_BALANCE * len(USERS)
        assert min(balances.values()) >= 0
        return balances


@contextmanager
def leader_fault(cluster, fault):
    leader = cluster.leader
    begin, end = {
        "kill": (leader.kill, leader.start),
        "pause": (leader.pause, leader.resume),
        "isolate": (lambda: cluster.isolate(leader), cluster.heal),
        "stop": (leader.stop, leader.start),
    }[fault]
    begin()
    try:
        wait_until(lambda: cluster.wait_for_leader().name != leader.name, f"a new leader after the {fault}")
        yield
    finally:
        end()


def run_through_faults(cluster, visitors, requests_per_phase):
    """Each fault lasts until the next leader has served a phase of requests. Raises the exception of any visitor."""

    def run_phase():
        goal = sum(visitor.requests for visitor in visitors) + requests_per_phase
        wait_until(lambda: sum(visitor.requests for visitor in visitors) >= goal or any(run.done() for run in runs))
        for run in runs:
            if run.done():
                run.result()

    stop = threading.Event()
    with ThreadPoolExecutor(len(visitors)) as pool:
        runs = [pool.submit(visitor.run, stop) for visitor in visitors]
        try:
            run_phase()
            for fault in islice(cycle(["pause", "isolate", "kill", "stop"]), FAULTS):
                with leader_fault(cluster, fault):
                    run_phase()
        finally:
            stop.set()
    for run in runs:
        run.result()


@pytest.mark.parametrize(
    "requests_per_phase",
    [
        pytest.param(64, id="brief", marks=pytest.mark.retinue(failover_ms=400)),
        pytest.param(
            500,
            id="tls-token-synced",
            marks=[
                pytest.mark.slow,
                pytest.mark.timeout(300),
                pytest.mark.retinue(tls=True, require_token=True, synchronous="FULL"),
            ],
        ),
    ],
)
def test_counters_and_balances_are_exact_through_leader_faults(retinue_cluster, requests_per_phase):
    client = retinue_cluster.client()
    app = create_app(Service(client, requests_per_minute=10**9))
    visitors = [Visitor(app, number) for number in range(len(KINDS))]

    run_through_faults(retinue_cluster, visitors, requests_per_phase)

    visits = sorted(number for visitor in visitors for number in visitor.visits)
    assert visits == list(range(1, client.get("visits/home").value + 1))
    votes = sorted(number for visitor in visitors for number in visitor.votes)
    assert votes == list(range(1, len(votes) + 1))
    stars = sum(visitor.stars for visitor in visitors)
    assert client.get("ratings/home", type=Rating).value == Rating(len(votes), stars)
    gains = {user: sum(visitor.gains[user] for visitor in visitors) for user in USERS}
    assert any(gains.values())
    assert visitors[0].check_balances() == {user: FIRST_BALANCE + gain for user, gain in gains.items()}
