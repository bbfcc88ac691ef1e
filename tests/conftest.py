"""Shared fixtures: nodes and a certificate. Slow tests, campaigns and Docker tests run only on request."""

import atexit
import gc
import os
import ssl
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest import mock

import hypothesis
import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from retinue.node.allocator import tune_allocator
from tests.certificates import write_self_signed
from tests.clusters import machines, nodes, retinue_cluster, retinue_node, start_cluster  # noqa: F401 - fixtures
from tests.fast_forward import FastForwardHost
from tests.forking.spawning import ForkServers, can_fork
from tests.inherited import UMASK, reset_environment, reset_signals
from tests.selection import IS_LONG, SKIP_REASONS, Share, mark_folders, parse_tiers, select, tier_of
from tests.serving import Host, Served, StartLeader, lone_leader

reset_environment()
reset_signals()
tune_allocator()  # as in the process of a node
gc.set_threshold(50_000, 50, 50)  # halves the time of collecting the tests, which each worker repeats
atexit.register(gc.freeze)  # spares each worker a last collection of all its objects

# Property tests have no time limits, and draw the same examples in every run; long runs draw new ones.
hypothesis.settings.register_profile("retinue", hypothesis.settings.get_profile("ci"), derandomize=not IS_LONG)
hypothesis.settings.load_profile("retinue")

SKIPS_IN_CI = (*SKIP_REASONS.values(), "only root may mount", "this kernel", "in the history of this checkout")

collect_ignore = [] if os.environ.get("RETINUE_CONTAINERS") else ["containers"]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--url", help="nodes of a running cluster, which tests/test_integration.py then tests")
    parser.addoption(
        "--share",
        type=Share.parse,
        metavar="K/N",
        help="run only the K-th of N parts of the slow tests; with --long, of all tests",
    )
    parser.addoption("--tiers", type=parse_tiers, metavar="TIER,...", help="run only these of quick, main and full")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.import_plugin("tests.node_logs")  # Unlike a hook of this file, it also covers `examples/`.


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    gc.freeze()
    mark_folders(items)
    select(config, items)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    os.umask(UMASK)  # for each test, because `retinue serve` changes it in this process


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    # CI runs a main test only as an ordinary user, so a skip would take it out of CI.
    return fail_if_skipped_in_ci((yield), () if tier_of(item) in ("quick", "main") else SKIPS_IN_CI)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
    return fail_if_skipped_in_ci((yield), SKIPS_IN_CI)


def fail_if_skipped_in_ci(report, allowed_reasons):
    """With CI=true, a test may be skipped only for a reason that no installation would remove."""
    if os.environ.get("CI") == "true" and report.skipped and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2]
        if not any(allowed in reason for allowed in allowed_reasons):
            report.outcome = "failed"
            report.longrepr = f"{reason}. With CI=true this is a failure: install what is missing, as .ci/run does."
    return report


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Say how many tests were skipped for each reason."""
    skipped = terminalreporter.stats.get("skipped", ())
    reasons = Counter(report.longrepr[2].removeprefix("Skipped: ").strip() for report in skipped)
    if reasons:
        terminalreporter.section("why tests were skipped")
    for reason, count in reasons.most_common():
        terminalreporter.write_line(f"{count:5}  {reason}")


@pytest.fixture(scope="session", autouse=True)
def _fork_servers(pytestconfig: pytest.Config) -> Iterator[None]:
    if not can_fork() or IS_LONG or pytestconfig.getoption("share"):
        yield
        return
    with closing(ForkServers()) as servers, mock.patch("os.posix_spawn", servers.posix_spawn):
        yield


@pytest.fixture(scope="session")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, ssl.SSLContext]:
    """A certificate file for 127.0.0.1, and a server context that presents it."""
    folder = tmp_path_factory.mktemp("certificate")
    key, certificate = folder / "key.pem", folder / "certificate.pem"
    write_self_signed(ec.generate_private_key(ec.SECP256R1()), certificate, key)
    server_side = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server_side.load_cert_chain(certificate, key)
    return certificate, server_side


# --- in-process nodes; those of session scope are shared, so each test uses its own keys ---


@pytest.fixture(scope="session")
def host() -> Iterator[Host]:
    running = Host()
    yield running
    running.close()


@pytest.fixture(autouse=True)
def _no_ttls_left(request: pytest.FixtureRequest) -> Iterator[None]:
    """An expiry is a write: on a shared node it would change the version and the keys under a later test."""
    shared = request.getfixturevalue("host") if "host" in request.fixturenames else None
    yield
    if shared is not None:
        shared.delete_expiring_keys()


@pytest.fixture
def fast_forward() -> Iterator[FastForwardHost]:
    """A host of the test's own, for nodes whose timeouts are under test."""
    running = FastForwardHost()
    yield running
    running.close()


@pytest.fixture(scope="session")
def alone(host: Host) -> Served:
    """A leader without followers, for tests that need no other state than their own keys."""
    return lone_leader(host)


@pytest.fixture
def start_leader(host: Host) -> Iterator[StartLeader]:
    """Starts leaders without followers that end with the test."""
    started: list[Served] = []

    def start(**changes: Any) -> Served:
        started.append(lone_leader(host, **changes))
        return started[-1]

    yield start
    for served in started:
        host.stop(served)
