"""Makes Python on Linux look like Python on Windows, in every process that has this directory in PYTHONPATH."""

import asyncio
import ctypes
import os
import platform
import select
import selectors
import signal
import socket
import sys
import time
from types import SimpleNamespace

import psutil  # noqa: F401 - its code for Linux needs what is removed below

REFUSAL_S = 2  # Windows retries a refused connection for so long.

os.environ["NUMPY_MADVISE_HUGEPAGE"] = "0"  # Otherwise numpy for Linux calls `os.uname`.
platform.system = lambda: "Windows"
selectors.DefaultSelector = selectors.SelectSelector
for name in ("fcntl", "grp", "pty", "pwd", "readline", "resource", "termios", "tty", "uvloop"):
    sys.modules[name] = None
POSIX_ONLY = {
    os: "O_CLOEXEC O_NONBLOCK chown fchmod fork geteuid getuid killpg posix_spawn pread pwrite register_at_fork "
    "sched_getaffinity setsid statvfs sysconf uname",
    select: "POLLIN epoll poll",
    signal: "SIGALRM SIGCHLD SIGCONT SIGHUP SIGKILL SIGPIPE SIGQUIT SIGSTOP SIGUSR1 alarm pthread_sigmask setitimer",
    socket: "MSG_DONTWAIT MSG_NOSIGNAL SO_REUSEPORT TCP_USER_TIMEOUT",
    time: "CLOCK_MONOTONIC clock_gettime",
}
# These decide at import what they will use of `os`.
import concurrent.futures.thread  # noqa: E402, F401
import random  # noqa: E402, F401

for module, names in POSIX_ONLY.items():
    for name in names.split():
        vars(module).pop(name, None)


def not_implemented(*arguments, **options):
    raise NotImplementedError


class Loop(asyncio.SelectorEventLoop):
    add_signal_handler = remove_signal_handler = not_implemented

    async def sock_connect(self, sock, address):
        try:
            await super().sock_connect(sock, address)
        except OSError:
            await asyncio.sleep(REFUSAL_S)
            raise


class ProactorEventLoop(Loop):
    add_reader = add_writer = remove_reader = not_implemented


class SelectorEventLoop(Loop):
    subprocess_exec = subprocess_shell = not_implemented


asyncio.SelectorEventLoop = SelectorEventLoop
asyncio.ProactorEventLoop = asyncio.new_event_loop = asyncio.events.new_event_loop = ProactorEventLoop
resolve = socket.getaddrinfo


def getaddrinfo(host, *arguments, **options):
    hosts = ("::1", "127.0.0.1") if host == "localhost" else (host,)
    return [found for each in hosts for found in resolve(each, *arguments, **options)]


socket.getaddrinfo = getaddrinfo


class Library(ctypes.CDLL):
    def __init__(self, name, *arguments, **options):
        super().__init__(os.fspath(name), *arguments, **options)  # There is no library `None`.


ctypes.CDLL = Library
ctypes.WinDLL = {"winmm": SimpleNamespace(timeBeginPeriod=lambda period_ms: 0)}.__getitem__
sys.stdout.reconfigure(encoding="cp1252", newline="\r\n")  # as a pipe has in western Europe and America
if hasattr(os, "process_cpu_count"):  # On Linux, it needs `sched_getaffinity`.
    os.process_cpu_count = os.cpu_count
