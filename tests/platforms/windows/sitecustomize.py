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

import psutil  # noqa: F401 - its code for Linux needs what is removed below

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


def not_implemented(*arguments):
    raise NotImplementedError


for name in ("add_reader", "add_signal_handler", "add_writer", "remove_reader", "remove_signal_handler"):
    setattr(asyncio.SelectorEventLoop, name, not_implemented)


class Library(ctypes.CDLL):
    def __init__(self, name, *arguments, **options):
        super().__init__(os.fspath(name), *arguments, **options)  # There is no library `None`.


ctypes.CDLL = Library
sys.stdout.reconfigure(encoding="cp1252")  # the encoding of a pipe in western Europe and America
