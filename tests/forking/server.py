"""The program of a fork server: it imports retinue once, and forks a process for each request on its standard input.

The new process takes on all that `posix_spawn` would have given it, and then runs its module as `python -m` does.
"""

import atexit
import ctypes
import gc
import importlib
import os
import pickle
import random
import resource
import runpy
import select
import signal
import socket
import sys
import threading
import time
from pathlib import Path

PRELOADED = (
    "encodings.idna",
    "retinue.cli",
    "retinue.server.process",
    "retinue.cluster.home.serving",
    "retinue.plumbing.tls.certificates",
    "retinue.cli.role",
    "retinue.cluster.embedded.addresses",
    "retinue.server.proxy.server",
    "retinue.dashboard.server",
)
PR_SET_MM, PR_SET_MM_MAP = 35, 14

libc = ctypes.CDLL(None)
libc.sbrk.restype = libc.malloc.restype = ctypes.c_void_p


def copy_strings(strings):
    """Copy strings to memory that is never freed, and return its first address and its end."""
    content = b"".join(os.fsencode(string) + b"\0" for string in strings)
    address = libc.malloc(len(content))
    ctypes.memmove(address, content, len(content))
    return address, address + len(content)


def show_in_proc(arguments, environment):
    """Change the command line and the environment that other processes see. Returns whether the kernel allows it."""
    strings = *copy_strings(arguments), *copy_strings(f"{name}={value}" for name, value in environment.items())
    # The fields have the numbers of proc_pid_stat(5), and the order of `struct prctl_mm_map`.
    stat = dict(enumerate(Path("/proc/self/stat").read_text().rpartition(")")[2].split(), 3))
    code_data_and_heap = [int(stat[number]) for number in (26, 27, 45, 46, 47)]
    stack, no_auxiliary_vector, same_executable = int(stat[28]), 0, 0xFFFFFFFF << 32
    layout = (ctypes.c_uint64 * 13)(
        *code_data_and_heap, libc.sbrk(0), stack, *strings, no_auxiliary_vector, same_executable
    )
    return libc.prctl(PR_SET_MM, PR_SET_MM_MAP, layout, ctypes.sizeof(layout), 0) == 0


def can_spawn_sessions():
    """Some builds of Python cannot, such as conda-forge's. A spawned node then only leads a process group."""
    try:
        os.posix_spawn("/no such program", ["probe"], {}, setsid=True)
    except NotImplementedError:
        return False
    except FileNotFoundError:
        return True


def take_on(request):
    """Give this process the attributes and the files that the request names."""
    if can_spawn_sessions():
        os.setsid()
    else:
        os.setpgrp()
    os.chdir(request["directory"])
    os.umask(request["umask"])
    for number, limit in request["limits"].items():
        resource.setrlimit(number, limit)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for number in (signal.SIGHUP, signal.SIGQUIT):
        signal.signal(number, signal.SIG_DFL)
    os.environ.clear()
    os.environ.update(request["environment"])
    sys.orig_argv, sys.argv = request["arguments"], request["arguments"][2:]
    assert show_in_proc(request["arguments"], request["environment"])
    for descriptor, path, flags, mode in request["files"]:
        opened = os.open(path, flags, mode)
        os.dup2(opened, descriptor)
        os.close(opened)


def fork_orphan(inherited):
    """Fork twice, so that the tests adopt the new process. Returns true in that process, once they have."""
    if child := os.fork():
        for descriptor in inherited:
            os.close(descriptor)
        assert os.waitpid(child, 0)[1] == 0
        return False
    parent = os.getpid()
    if os.fork():
        os._exit(0)
    while os.getppid() == parent:
        time.sleep(0.001)
    return True


def serve():
    """Serve until the input ends. This returns only in a new process, which has responded with its pid."""
    channel = socket.socket(fileno=int(sys.argv[1]))
    with channel, os.fdopen(os.dup(0), "rb") as requests, os.fdopen(os.dup(1), "wb") as responses:
        while requests.peek(1):
            request = pickle.load(requests)
            if fork_orphan(socket.recv_fds(channel, 1, 250)[1]):
                try:
                    take_on(request)
                except Exception:  # The real `posix_spawn` will start the program, or report the error.
                    pickle.dump((os.getpid(), False), responses)
                    break
                pickle.dump((os.getpid(), True), responses)
                return
    os._exit(0)


def preload():
    """Import what the programs need. Each new process gets its own random numbers."""
    gc.disable()
    for module in PRELOADED:
        importlib.import_module(module)
    sys.modules["retinue.cli"].shared_parser()
    for generator in gc.get_objects():
        if type(generator) is random.Random:
            os.register_at_fork(after_in_child=generator.seed)
    gc.freeze()
    gc.enable()


def run_program():
    """Run the module, and exit without freeing the server's objects, which would copy all of its memory."""
    try:
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    except SystemExit as ended:
        if not isinstance(ended.code, int):
            raise
        threading._shutdown()
        atexit._run_exitfuncs()
        sys.stderr.flush()
        os._exit(ended.code)


if __name__ == "__main__":
    select.select([0], [], [])  # Many runs of a few tests start no process.
    preload()
    serve()
    run_program()
