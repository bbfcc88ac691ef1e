"""The watcher: a process that announces a long step for its node while the node's event loop is late and at work.

A frozen node uses no CPU time, and the watcher of a node that is cut off reaches nobody. So the peers of both still
time out.

The node (`watcher.py`) runs this file as a script, and writes to its standard input. The script ends with that input.
It imports nothing of retinue, and most other modules only in the first long step, so it starts fast and stays small.
"""

import _thread
import marshal
import os
import select
import signal
import sys
import time

TYPE_CHECKING = False
if TYPE_CHECKING:
    from ssl import SSLContext

    Tls = tuple[bytes, bytes, str, str]
    """The node's certificate with its key, the password of that key, the trusted CAs, and the server name."""

    Target = tuple[tuple[str, int], Tls | None, bytes, bytes, bytes]
    """A peer's address, how to connect, the link's secret, the text to sign, and a `Bypass` that lacks its proof."""

LOOK_S = 0.1
"""The interval at which the CPU time of a late node is read. The first reading is taken after half of it."""

WORK_S = 0.0002
"""The CPU time between two readings above which a node is working. It is low, as reading a slow disk takes little."""

ROUND_TRIPS = 4
"""The most round trips that an announcement takes, from its connection to the close."""

OVERLAP_S, TIMEOUT_S = 0.3, 5.0
"""How long an unfinished announcement to a peer holds up the next one to that peer.

That is `OVERLAP_S` if the network is slow, and up to `TIMEOUT_S` for a near peer that is busy.
"""

FIRST_NUMBER = 1 << 32
"""The placeholder for an announcement's number in the encoded bytes of a `Target`.

The real number is this constant plus the time in microseconds, as in `core/long_steps.py`.
"""


class WorkMeter:
    """Tells steady work from the rare wake-ups of a background thread, by the readings of a CPU clock."""

    def __init__(self) -> None:
        self._cpu_s: float | None = None
        self._has_rested = False

    def shows_work(self, cpu_s: float) -> bool:
        """Take a reading of a CPU clock, and return whether it shows steady work.

        It does if the clock has advanced since the last reading, and did not stand still in the interval before that.
        """
        before_s, self._cpu_s, had_rested = self._cpu_s, cpu_s, self._has_rested
        if before_s is None:
            return False
        self._has_rested = cpu_s <= before_s + WORK_S
        return not (self._has_rested or had_rested)


class Watch:
    """Watches one node's process, and announces a long step while its event loop is late and at work.

    An event loop that is late by more than `limit_s` counts as stuck for ever.
    """

    def __init__(self, pid: int, limit_s: float) -> None:
        self._pid, self._limit_s = pid, limit_s
        self._input = b""
        self._due_s = time.monotonic()
        self._targets: list[Target] = []
        self._meter = WorkMeter()
        self._is_working = False
        self._next_s: dict[Target, float] = {}
        self._contexts: dict[Tls, SSLContext] = {}

    def run(self) -> None:
        """Watch until the input ends."""
        os.set_blocking(0, False)
        hang_up = select.poll()
        hang_up.register(0, 0)  # Input wakes nobody, so it costs the node no context switch.
        while self._read():
            late_s = time.monotonic() - self._due_s - LOOK_S / 2
            self._is_working = 0 <= late_s < self._limit_s and self._meter.shows_work(_cpu_s(self._pid))
            if self._is_working:
                for target in self._targets:
                    if time.monotonic() >= self._next_s.get(target, 0):
                        self._next_s[target] = time.monotonic() + OVERLAP_S
                        _thread.start_new_thread(self._announce, (target,))
            hang_up.poll(1000 * (LOOK_S if late_s >= 0 else -late_s))

    def _read(self) -> bool:
        """Read the node's messages: when its loop is due, and any new targets.

        Returns whether the node is still there.
        """
        try:
            while data := os.read(0, 1 << 16):
                self._input += data
        except BlockingIOError:
            while len(self._input) >= (end := 4 + int.from_bytes(self._input[:4])):
                due_s, targets = marshal.loads(self._input[4:end])  # noqa: S302 - from the parent process
                self._input, self._targets = self._input[end:], self._targets if targets is None else targets
                self._meter = self._meter if due_s == self._due_s else WorkMeter()
                self._due_s = due_s
            return True
        return False

    def _announce(self, target: Target) -> None:
        """Send one announcement on a connection of its own. A failure risks only an election."""
        import hmac
        import socket
        from contextlib import ExitStack, suppress

        address, tls, secret, signed, frame = target
        with suppress(OSError), ExitStack() as stack:
            stack.callback(self._next_s.pop, target, None)
            begun_s = time.monotonic()
            connection = stack.enter_context(socket.create_connection(address, TIMEOUT_S))
            if ROUND_TRIPS * (time.monotonic() - begun_s) < OVERLAP_S:
                self._next_s[target] = begun_s + TIMEOUT_S
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if tls is not None:
                connection = stack.enter_context(self._context(tls).wrap_socket(connection, server_hostname=tls[3]))
            # The peer's challenge shows that it reads now. A busy peer must not find an old announcement later.
            if connection.recv(1 << 16) and self._is_working:
                number = FIRST_NUMBER + time.monotonic_ns() // 1000
                proof = hmac.digest(secret, _numbered(signed, number), "sha256")
                connection.sendall(_numbered(frame, number) + proof)
                connection.recv(1 << 16)
                time.sleep(LOOK_S)  # Every other reading is enough, and a handshake is work for the peer.

    def _context(self, tls: Tls) -> SSLContext:
        import ssl

        if (context := self._contexts.get(tls)) is None:
            pem, password, ca_pem, _ = tls
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.minimum_version = False, ssl.TLSVersion.TLSv1_3
            context.load_verify_locations(cadata=ca_pem)
            _load_certificate(context, pem, password)
            self._contexts = {tls: context}
        return context


def _load_certificate(context: SSLContext, pem: bytes, password: bytes) -> None:
    """Load a certificate and its key into `context`. `ssl` needs a file for that, which is in memory if possible."""
    if hasattr(os, "memfd_create") and os.access("/proc/self/fd", os.R_OK):
        with os.fdopen(os.memfd_create("certificate"), "wb", buffering=0) as in_memory:
            in_memory.write(pem)
            context.load_cert_chain(f"/proc/self/fd/{in_memory.fileno()}", password=password)
    else:
        import tempfile

        with tempfile.NamedTemporaryFile(buffering=0) as temporary:
            temporary.write(pem)
            context.load_cert_chain(temporary.name, password=password)


def _numbered(text: bytes, number: int) -> bytes:
    """Replace the encoded placeholder `FIRST_NUMBER` in `text` by an announcement's real `number`.

    The length stays the same, because MessagePack has eight bytes for each such number.
    """
    return text.replace(FIRST_NUMBER.to_bytes(8), number.to_bytes(8))


def _cpu_s(pid: int) -> float:
    """The CPU time of a process; 0 if it is gone."""
    try:
        return time.clock_gettime(~pid << 3 | 2)  # The result of `clock_getcpuclockid` on Linux.
    except OSError:
        import psutil

        try:
            return float(sum(psutil.Process(pid).cpu_times()[:2]))
        except psutil.Error:
            return 0.0


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # systemd signals all processes, and the node may still have work.
    sys.path.append(sys.argv[3])  # where psutil is
    _cpu_s(os.getpid())  # Import psutil now if it is needed: a deployment may delete it.
    Watch(int(sys.argv[1]), float(sys.argv[2])).run()
    os._exit(0)  # A thread may still be inside OpenSSL.
