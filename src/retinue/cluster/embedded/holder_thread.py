"""The thread with which a holder replaces the supervisor, so that the store recovers if all its processes are killed.

A forked child relies on the thread of its parent, and stays free to do what needs a single thread, such as `unshare`.
But a daemon outlives that parent. A daemon is recognised by leaving the session and forking again.
"""

import _thread
import os
import signal
import threading

from retinue.cluster.local import lifetime
from retinue.cluster.local.held import HeldCluster
from retinue.plumbing import processes

DAEMON_DELAY_S = 3.0
"""How long the thread of a new daemon waits before it opens a descriptor, because a daemon first closes them all."""

_sessions: dict[HeldCluster, set[int]] = {}
"""For each cluster with a holder thread, the POSIX session ids in which a process need not start another.

These are the session of the process with the thread, and the one that `setsid` would give that process.
"""


def start(nodes: HeldCluster) -> None:
    """Start the thread that keeps a cluster supervised for as long as this program holds it."""
    _start_thread(nodes, nodes.ended, 0.0)


def _start_threads_of_daemon() -> None:
    for nodes, sessions in list(_sessions.items()):
        if os.getsid(0) not in sessions:
            _start_thread(nodes, threading.Event(), DAEMON_DELAY_S)  # The fork may have left `nodes.ended` locked.


def _start_thread(nodes: HeldCluster, ended: threading.Event, delay_s: float) -> None:
    def run() -> None:
        ended.wait(delay_s)
        lifetime.watch(nodes.data_dir, nodes.is_held, ended)
        _sessions.pop(nodes, None)
        children = processes.take_children(nodes.data_dir)
        while children := list(filter(processes.alive, children)):  # Other holders may go on using them.
            threading.Event().wait(lifetime.WATCH_POLL_S)  # The application's tests may patch `time.sleep`.

    _sessions[nodes] = {os.getsid(0), os.getpid()}
    # The thread inherits this mask. Otherwise it would receive the signals that the program blocks later.
    with processes.signals_blocked(signal.valid_signals()):
        _thread.start_new_thread(run, ())  # `Thread.start` waits, and gevent would run other greenlets meanwhile.


os.register_at_fork(after_in_child=_start_threads_of_daemon)
