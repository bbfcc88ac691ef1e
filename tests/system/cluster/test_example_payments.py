"""examples/service.py in two web servers: each payment is sent twice, through faults, and is charged once."""

import itertools
import os
import random
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from subprocess import PIPE, Popen

import pytest

from tests.manual import ROOT
from tests.plumbing.tls.encrypted import application_url
from tests.system.cluster.test_example_service import leader_fault
from tests.waiting import wait_until

USERS = [f"user{number}" for number in range(6)]
BALANCE = 10**6
SERVER = """
import logging, sys
from werkzeug.serving import make_server
from examples.service import Service, create_app
from retinue import Client

logging.disable()
app = create_app(Service(Client(timeout_s=float(sys.argv[1])), requests_per_minute=10**9))
server = make_server("127.0.0.1", 0, app, threaded=True)
print(server.port, flush=True)
server.serve_forever()
"""


@contextmanager
def web_servers(cluster, timeout_s):
    """Run two processes of the service, and give their ports."""
    url = application_url(cluster).with_token() if cluster.token else ",".join(cluster.urls)
    command, environment = [sys.executable, "-c", SERVER, str(timeout_s)], os.environ | {"RETINUE_URL": url}
    with ExitStack() as stack:
        servers = []
        for _ in range(2):
            servers.append(stack.enter_context(Popen(command, cwd=ROOT, env=environment, stdout=PIPE)))
            stack.callback(servers[-1].kill)
        yield [int(server.stdout.readline()) for server in servers]


def post(port, path, headers):
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("POST", path, headers=headers)
        return connection.getresponse()


class Customers:
    """Sends each payment to both servers, and repeats each of the two requests until it has succeeded."""

    def __init__(self, ports):
        self.ports = ports
        self.cookies = {
            user: post(ports[0], f"/login/{user}", {}).headers["Set-Cookie"].split(";")[0] for user in USERS
        }
        self.payments, self.failures = [], []
        self.stop = threading.Event()

    def keep_paying(self, payer):
        rng = random.Random(payer)
        with ThreadPoolExecutor(len(self.ports)) as pool:
            while not self.stop.is_set():
                payee = rng.choice([user for user in USERS if user != payer])
                payment = payer, f"{rng.getrandbits(64):x}", payee, rng.randint(1, 30)
                send_to_each = rng.choice([pool.map, map])  # at once, or one after the other
                list(send_to_each(self.send, self.ports, itertools.repeat(payment)))
                self.payments.append(payment)

    def send(self, port, payment):
        payer, payment_id, payee, amount = payment
        headers, deadline_s = {"Cookie": self.cookies[payer], "Idempotency-Key": payment_id}, time.monotonic() + 60
        while (status := post(port, f"/transfers/{payee}/{amount}", headers).status) != 204:
            assert status == 503
            assert time.monotonic() < deadline_s
            self.failures.append(payment)


def pay_through_faults(cluster, customers, faults, outage_s):
    def wait_for_payments():
        goal = len(customers.payments) + 2 * len(USERS)
        wait_until(lambda: len(customers.payments) >= goal or any(run.done() for run in runs), "more payments")

    with ThreadPoolExecutor(len(USERS)) as pool:
        runs = [pool.submit(customers.keep_paying, user) for user in USERS]
        try:
            wait_for_payments()
            for fault in itertools.islice(itertools.cycle(["kill", "pause", "isolate"]), faults):
                with leader_fault(cluster, fault):
                    wait_for_payments()
            followers, failures, end_s = cluster.followers, len(customers.failures), time.monotonic() + outage_s
            for follower in followers:  # The leader keeps the writes in flight, so their outcome is unknown.
                follower.pause()
            wait_until(lambda: len(customers.failures) > failures and time.monotonic() > end_s, "a 503", 60)
            for follower in followers:
                follower.resume()
            wait_for_payments()
        finally:
            customers.stop.set()
    for run in runs:
        run.result()


@pytest.mark.parametrize(
    ("faults", "outage_s", "timeout_s"),
    [
        pytest.param(2, 0, 0.3, id="brief", marks=pytest.mark.retinue(failover_ms=400, write_timeout_ms=300)),
        pytest.param(
            10,
            15,
            10,
            id="tls-token-synced",
            marks=[pytest.mark.slow, pytest.mark.retinue(tls=True, require_token=True, synchronous="FULL")],
        ),
    ],
)
def test_each_payment_is_charged_once(retinue_cluster, faults, outage_s, timeout_s):
    client, accounts = retinue_cluster.client(), [f"accounts/{user}" for user in USERS]
    client.batch(dict.fromkeys(accounts, BALANCE))
    with web_servers(retinue_cluster, timeout_s) as ports:
        customers = Customers(ports)
        pay_through_faults(retinue_cluster, customers, faults, outage_s)

    print(f"{len(customers.payments)} payments, each sent twice, and {len(customers.failures)} repeats after a 503")
    balances = Counter(dict.fromkeys(USERS, BALANCE))
    for payer, _, payee, amount in customers.payments:
        balances.update({payer: -amount, payee: amount})
    assert [account.value for account in client.get_many(accounts)] == [balances[user] for user in USERS]
    records = {f"payments/{payer}/{payment_id}" for payer, payment_id, *_ in customers.payments}
    assert {item.key for item in client.scan("payments/")} == records
