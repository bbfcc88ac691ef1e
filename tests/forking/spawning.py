"""A faster `os.posix_spawn` for the tests on Linux, because most of the CPU time of a short-lived node is its imports.

A program of retinue is forked from a server that has done the imports. It is still a process of its own, and a child
of the tests. Whatever a subprocess starts, and every program in a run with --long or --share, begins in a new
interpreter. Only those starts can show a fault in the order of imports, or in the teardown of the interpreter.
"""

import ctypes
import os
import pickle
import re
import resource
import signal
import socket
import subprocess
import sys
import threading
from collections import deque
from pathlib import Path

from retinue.plumbing.interpreter import real_python, with_import_path

SERVER = Path(__file__).with_name("server.py")
SERVERS = 3
"""The servers take turns, so that the nodes of a cluster differ in their hash seeds."""

READ_AT_START = ("PYTHON", "LD_", "MALLOC_", "GLIBC_", "OPENSSL_", "LANG", "LC_", "TZ")
LIMITS = (resource.RLIMIT_NOFILE, resource.RLIMIT_FSIZE, resource.RLIMIT_AS)
NETWORK_NAMESPACE = Path("/proc/thread-self/ns/net")
PR_SET_MM, PR_SET_MM_MAP_SIZE, PR_SET_CHILD_SUBREAPER = 35, 15, 36

libc = ctypes.CDLL(None)
real_posix_spawn = os.posix_spawn


def can_fork():
    """Whether the kernel lets a forked process show another command line and environment."""
    if sys.platform != "linux" or not NETWORK_NAMESPACE.exists():
        return False
    return libc.prctl(PR_SET_MM, PR_SET_MM_MAP_SIZE, ctypes.byref(ctypes.c_uint()), 0, 0) == 0


def start_conditions(environment):
    """What a new process can inherit from a server, but cannot take on later."""
    variables = {name: value for name, value in environment.items() if name.startswith(READ_AT_START)}
    return variables, os.getpid(), os.geteuid(), NETWORK_NAMESPACE.readlink()


class ForkServers:
    """The fork servers of one pytest process."""

    def __init__(self):
        self._environment = with_import_path(os.environ)
        self._conditions = start_conditions(self._environment)
        self._servers = deque(self._start_server() for _ in range(SERVERS))
        self._lock = threading.Lock()
        self.forks = 0

    def posix_spawn(self, path, arguments, environment, **options):
        """Like `os.posix_spawn`, which it calls unless a fork gives the same process."""
        pid = None
        is_retinue = path == real_python() and " ".join(arguments[1:3]).startswith("-Pm retinue")
        if is_retinue and options.get("setsid") and start_conditions(environment) == self._conditions:
            request = {
                "arguments": arguments,
                "environment": environment,
                "files": [action[1:] for action in options["file_actions"] if action[0] == os.POSIX_SPAWN_OPEN],
                "directory": f"/proc/{os.getpid()}/cwd",
                "umask": int(re.search(r"Umask:\s+(\d+)", Path("/proc/self/status").read_text())[1], 8),
                "limits": {number: resource.getrlimit(number) for number in LIMITS},
            }
            inherited = [action[1] for action in options["file_actions"] if action[0] == os.POSIX_SPAWN_DUP2]
            with self._lock:
                pid = self._fork(request, inherited)
        return pid or real_posix_spawn(path, arguments, environment, **options)

    def _fork(self, request, inherited):
        server = self._servers.popleft()
        libc.prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        try:
            socket.send_fds(server.channel, [b"."], inherited)
            pickle.dump(request, server.stdin)
            server.stdin.flush()
            pid, has_started = pickle.load(server.stdout)
        except BaseException:  # After Ctrl-C, nothing else would know the new process.
            self._servers.append(self._start_server())
            server.channel.close()
            if response := server.communicate(timeout=20)[0]:
                os.kill(pickle.loads(response)[0], signal.SIGKILL)
            raise
        finally:
            libc.prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
        self._servers.append(server)
        if has_started:
            self.forks += 1
            return pid
        os.waitpid(pid, 0)
        return None

    def _start_server(self):
        """Start a server in a process group of its own, which Ctrl-C does not reach, but in the session of the tests.

        With autogroup scheduling, Linux shares the CPU equally between sessions. If Python cannot spawn sessions, forks
        stay in their server's session. In a session of its own, a server and all its descendants would have one share.
        """
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        channel, remote = socket.socketpair()
        with remote:
            command = [sys.executable, "-P", SERVER, str(remote.fileno())]
            server = subprocess.Popen(
                command, env=self._environment, process_group=0, pass_fds=[remote.fileno()], **pipes
            )
        server.channel = channel  # for the descriptors that a new process inherits
        return server

    def close(self):
        for server in self._servers:
            server.channel.close()
            server.kill()
            server.communicate()
