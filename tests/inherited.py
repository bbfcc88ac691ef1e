"""Reset what the test run inherits from its caller, so that results are the same in every shell."""

import os
import signal

from retinue.cli.local_options import FOLLOWER_COUNT_NAMES
from retinue.plumbing.processes import restore_signals
from retinue.plumbing.settings import DEFINITIONS, PREFIX

UMASK = 0o022

TEST_OPTIONS = {f"RETINUE_{name}" for name in ("LONG", "CAMPAIGN_SCALE", "SEED", "CONTAINERS", "CONTAINER_SETUP")}
SETTINGS = {*FOLLOWER_COUNT_NAMES, *(name for definition in DEFINITIONS for name in definition.environment)}
TERMINAL = {"COLUMNS", "LINES", "FORCE_COLOR", "NO_COLOR", "TTY_COMPATIBLE", "TTY_INTERACTIVE"}
OTHER_PROGRAMS = {"NOTIFY_SOCKET", "JOURNAL_STREAM", "REDISCLI_AUTH", "ETCDCTL_CACERT", "ETCDCTL_CERT", "ETCDCTL_KEY"}


def reset_environment() -> None:
    """Remove the variables that would configure the programs under test, and keep proxies away from loopback."""
    own = {name for name in os.environ if name.startswith(PREFIX)} - TEST_OPTIONS
    # With PYTHONDONTWRITEBYTECODE, every test node would recompile the program, which takes longer than starting it.
    for name in {*own, *SETTINGS, *TERMINAL, *OTHER_PROGRAMS, "PYTHONDONTWRITEBYTECODE"}:
        os.environ.pop(name, None)
    # numpy's threads spin while they wait for work, on cores that other tests need.
    os.environ["OPENBLAS_NUM_THREADS"] = "1"
    direct = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
    if direct != "*":
        hosts = ",".join(filter(None, (direct, "127.0.0.1,localhost,::1")))
        os.environ.update(no_proxy=hosts, NO_PROXY=hosts)


def reset_signals() -> None:
    """Let the signals arrive that tests send. Under `nohup`, SIGHUP stays ignored: see `default_sighup`."""
    restore_signals()
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def default_sighup() -> None:
    """The `preexec_fn` of a process that a test sends SIGHUP to."""
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
