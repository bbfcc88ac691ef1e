"""Calls of the `docker` command, each with a timeout and bounded output."""

import asyncio
import os
import shutil
import signal
from contextlib import suppress
from pathlib import Path
from typing import IO
from urllib.parse import urlsplit

from retinue.errors import ClusterError, SettingsError

TIMEOUT_S = 60.0
OUTPUT_LIMIT_BYTES = 4 << 20
SHOWN_LINES = 6
SHOWN_LINE_CHARS = 200

_PASSED_ON = ("PATH", "HOME", "USER", "LANG", "TMPDIR", "SSH_AUTH_SOCK", "SSL_CERT_FILE", "SSL_CERT_DIR")
_PASSED_ON_PREFIXES = ("DOCKER_", "BUILDX_", "BUILDKIT_", "XDG_", "WSL")
_PROXIES = ("HTTPS_PROXY", "HTTP_PROXY", "ALL_PROXY")


class DockerError(ClusterError):
    """A `docker` command failed or timed out. After a failure, `fields["output"]` has what it printed."""


def environment() -> dict[str, str]:
    """The environment for `docker`, with only the variables that it needs.

    Other variables may be secret, and a compose file could read them.
    """
    names = [name for name in os.environ if name in _PASSED_ON or name.startswith(_PASSED_ON_PREFIXES)]
    passed_on = {name: os.environ[name] for name in names if name != "DOCKER_AUTH_CONFIG"}
    if any(name.upper() in _PROXIES and value for name, value in os.environ.items()):
        # A proxy's URL may have a password. The engine has the proxy for its pulls, so it fetches registry tokens too.
        passed_on |= {"BUILDKIT_NO_CLIENT_TOKEN": "1"}
    return passed_on


def last_lines(text: str, count: int = SHOWN_LINES) -> str:
    """The end of a program's output."""
    lines = [line.strip()[:SHOWN_LINE_CHARS] for line in text.splitlines() if line.strip(" -\t")]
    return "\n".join(lines[-count:])


async def _tail(stream: asyncio.StreamReader | None) -> str:
    assert stream is not None
    kept = bytearray()
    while chunk := await stream.read(1 << 16):
        kept += chunk
        del kept[:-OUTPUT_LIMIT_BYTES]
    return kept.decode("utf-8", "replace")


async def docker(
    *arguments: str,
    cwd: Path | None = None,
    timeout_s: float = TIMEOUT_S,
    stdin: IO[bytes] | None = None,
    with_stderr: bool = False,
) -> str:
    """Run a command and return the end of its output. Raises `DockerError`.

    The command runs in a session of its own, so Ctrl-C reaches only this process, which ends it and cleans up.
    """
    named = f"docker {next((word for word in ('config', 'build', 'up') if word in arguments), arguments[0])}"
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        "docker",
        *arguments,
        cwd=cwd,
        env=environment() | ({"PWD": str(cwd)} if cwd else {}),
        stdin=stdin or asyncio.subprocess.DEVNULL,
        stdout=pipe,
        stderr=asyncio.subprocess.STDOUT if with_stderr else pipe,
        start_new_session=True,
    )
    try:
        async with asyncio.timeout(timeout_s):
            outputs = await asyncio.gather(*map(_tail, filter(None, (process.stdout, process.stderr))))
            code = await process.wait()
    except TimeoutError:
        raise DockerError(f"`{named}` did not end within {timeout_s:g} s.") from None
    finally:
        if process.returncode is None:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
    if code:
        raise DockerError(f"`{named}` failed:\n{last_lines(outputs[-1])}", output=outputs[-1])
    return outputs[0]


async def require_engine() -> None:
    """Raise `SettingsError` unless Docker and Compose work, and their published ports are on this machine."""
    instead = "or start the nodes yourself and give --url and --followers"
    if shutil.which("docker") is None:
        raise SettingsError(f"Checking a folder needs Docker, which is not installed: install it, {instead}.")
    try:
        await docker("compose", "version")
    except DockerError:
        raise SettingsError(f"`docker compose` is missing: install Compose 2, {instead}.") from None
    try:
        await docker("version", "--format", "{{.Server.Version}}", timeout_s=30)
    except DockerError as error:
        reason = error.detail.splitlines()[-1]
        raise SettingsError(f"The Docker engine does not respond ({reason}): start it, {instead}.") from None
    address = os.environ.get("DOCKER_HOST", "")
    with suppress(DockerError):  # Podman has no such contexts.
        address = (await docker("context", "inspect", "--format", "{{.Endpoints.docker.Host}}")).strip()
    host = urlsplit(address).hostname
    if host not in (None, "localhost", "127.0.0.1", "::1"):
        raise SettingsError(
            f"The Docker engine is on {host}, whose loopback ports are out of reach: run the check there."
        )
