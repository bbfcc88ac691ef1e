"""Load generator wrapper: compiles `load.c`, runs it as a subprocess, and parses its JSON result.

Python is too slow to saturate a Redis-protocol server: it would be the bottleneck.
"""

import hashlib
import os
import shutil
import subprocess
from pathlib import Path

import msgspec

from retinue.errors import ClusterError

SOURCES = tuple(Path(__file__).with_name(name) for name in ("load.c", "protocols.h", "paced.h", "tls.h"))
WARM_UP_S = 0.5
_GRACE_S = 40.0


class Load(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters of one generator run."""

    mode: str
    port: int
    connections: int
    seconds: float
    value_bytes: int = 100
    keys: int = 10_000
    pipeline: int = 1
    replicas: int = 3
    """The minimum count that a `WAIT` or `WAITAOF` must return."""
    fill: bool = False
    warm_up: float = WARM_UP_S
    rate: float = 0.0
    """Requests a second of an open loop, in which `pipeline` is the size of one send; 0 for a closed loop."""
    server_pids: tuple[int, ...] = ()
    """The processes whose CPU time a closed loop reports. That leaves out connecting, which distorts a short round."""


class LoadResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one generator run."""

    connections: int
    count: int
    """Successful requests after the warm-up."""
    seconds: float
    per_second: float
    p50_us: float
    p95_us: float
    p99_us: float
    max_us: float
    mean_us: float = 0.0
    generator_cpu_s: float = 0.0
    accepted_s: float = 0.0
    """The time until every connection had its first response."""
    all: int = 0
    """All completed requests, including the warm-up."""
    servers_cpu_us: float = 0.0
    """User and system CPU of all server processes per request. From `System.work` or `server_pids`; else 0."""
    errors: dict[str, int] = {}
    """Counts by kind."""
    offered: int = 0
    """In an open loop: the requests that were due, including the warm-up."""
    sent: int = 0
    """Those of them that TCP has taken."""
    acknowledged: list[int] = []
    """In an open loop: for each key, the `paced_number` of its last acknowledged write, or 0."""


def paced_number(value: bytes) -> int:
    """Which write of its connection stored this value in an open loop, counted from 1; 0 for any other value."""
    return int(value[7::-1], 16) + 1 if value[8:9] == b"#" else 0


def build(cache: Path, *, tls: bool = False) -> Path:
    """Compile the generator unless it is in `cache`, and return its path. Raises `ClusterError`.

    With `tls` it speaks only TLS, and needs the headers of OpenSSL.
    """
    digest = hashlib.sha256(b"".join(source.read_bytes() for source in SOURCES)).hexdigest()[:12]
    program = cache / f"load-{'tls-' if tls else ''}{digest}"
    if not program.exists():
        compile_c(SOURCES[0], program, ["-DWITH_TLS", "-lssl", "-lcrypto"] if tls else [])
    return program


def compile_c(source: Path, output: Path, options: list[str]) -> None:
    """Compile and link one file. Raises `ClusterError`."""
    compiler = next((found for name in ("cc", "gcc", "clang") if (found := shutil.which(name))), None)
    if compiler is None:
        raise ClusterError(f"{source.name} cannot be built: there is no C compiler (on Debian: apt install gcc).")
    output.parent.mkdir(parents=True, exist_ok=True)
    temporary = output.with_suffix(f".{os.getpid()}")
    done = subprocess.run(
        [compiler, "-O2", "-o", str(temporary), str(source), *options], capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise ClusterError(f"{source.name} cannot be built: {(done.stderr.strip() or 'no reason given')[:300]}")
    temporary.replace(output)


def run(program: Path, load: Load) -> LoadResult:
    """Run the generator. Raises `ClusterError` if it cannot connect or the server disconnects."""
    fields = msgspec.structs.asdict(load) | {
        "fill": int(load.fill),
        "server_pids": " ".join(map(str, load.server_pids)),
    }
    options = [text for name, value in fields.items() for text in (f"--{name.replace('_', '-')}", str(value))]
    timeout_s = load.seconds + load.warm_up + _GRACE_S
    try:
        done = subprocess.run([str(program), *options], capture_output=True, text=True, timeout=timeout_s, check=False)
    except subprocess.TimeoutExpired:
        raise ClusterError(f"The load {load.mode} did not end within {timeout_s:.0f} s.") from None
    if done.returncode:
        raise ClusterError(f"The load {load.mode} ended early: {done.stderr.strip() or 'no reason given'}")
    return msgspec.json.decode(done.stdout, type=LoadResult)
