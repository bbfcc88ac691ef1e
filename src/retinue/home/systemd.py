"""A home's node as a systemd service: of the system for root, else of the user."""

from __future__ import annotations

import hashlib
import os
import socket
import subprocess
from contextlib import suppress
from pathlib import Path

from retinue.cluster.processes import OPEN_FILES, RETINUE
from retinue.errors import ClusterError
from retinue.home.files import Home, default_home


def _is_system() -> bool:
    return os.geteuid() == 0


def _scope() -> list[str]:
    return [] if _is_system() else ["--user"]


def _run(*command: str) -> str | None:
    """Run a program, and return its complaint; `None` if it succeeds."""
    try:
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    except OSError as error:
        return f"{command[0]}: {error.strerror}."
    return " ".join(done.stderr.split()) if done.returncode else None


def is_available() -> bool:
    """Whether systemd runs this machine, and takes commands from this user."""
    return Path("/run/systemd/system").is_dir() and _run("systemctl", *_scope(), "show-environment") is None


def unit_name(home: Home) -> str:
    """`retinue.service` for the default home; other homes add a hash of their path."""
    if home.path.resolve() == default_home().path.resolve():
        return "retinue.service"
    return f"retinue-{hashlib.sha256(bytes(home.path.resolve())).hexdigest()[:8]}.service"


def _unit_file(home: Home) -> Path:
    if _is_system():
        return Path("/etc/systemd/system") / unit_name(home)
    return Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config") / "systemd/user" / unit_name(home)


def _quoted(word: str) -> str:
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n").replace("%", "%%")
    return f'"{escaped}"'


def unit(home: Home, *, system: bool) -> str:
    """The text of the unit. Only the system's manager can confine a service's view of the file system."""
    program, *arguments = (*RETINUE, "serve", "--home", str(home.path))
    command = " ".join([_quoted(program), *(_quoted(word).replace("$", "$$") for word in arguments)])
    network = ["Wants=network-online.target", "After=network-online.target"]
    confinement = ["ProtectSystem=strict", "ProtectHome=read-only", f"ReadWritePaths={_quoted(str(home.path))}"]
    lines = [
        *("[Unit]", "Description=retinue node", *(network if system else ()), "StartLimitIntervalSec=0", ""),
        *("[Service]", "Type=notify", f"ExecStart={command}", "TimeoutStartSec=infinity"),
        *("Restart=on-failure", "RestartSec=5"),  # Also after a usage error: at boot, the address may come late.
        *(f"LimitNOFILE={OPEN_FILES}", "NoNewPrivileges=yes", *(confinement if system else ()), ""),
        *("[Install]", f"WantedBy={'multi-user' if system else 'default'}.target", ""),
    ]
    return "\n".join(lines)


def log_command(home: Home) -> str:
    """The command that shows the service's log; empty if the home has no unit."""
    return " ".join(["journalctl", *_scope(), "-u", unit_name(home)]) if _unit_file(home).exists() else ""


def start(home: Home) -> str:
    """Install and start the unit, and wait until the node listens. Returns a sentence on how it runs."""
    file, name = _unit_file(home), unit_name(home)
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(unit(home, system=_is_system()), encoding="utf-8")
    except OSError as error:
        raise ClusterError(f"{file} cannot be written ({error.strerror}): use --background.") from None
    for action in (["daemon-reload"], ["enable", name], ["start", name]):
        if (complaint := _run("systemctl", *_scope(), *action)) is not None:
            raise ClusterError(f"The node did not start; see `{log_command(home)}`. {complaint}")
    if not _is_system() and _run("loginctl", "--no-ask-password", "enable-linger") is not None:
        return f"It runs as {name} until you log out: run `sudo loginctl enable-linger $USER` to keep it running."
    return f"It runs as {name}, also after a reboot."


def stop(home: Home) -> None:
    """Stop the home's service, if it has one."""
    if _unit_file(home).exists() and is_available():
        _run("systemctl", *_scope(), "stop", unit_name(home))


def notify_ready() -> None:
    """Report to systemd, if it started this process, that the node listens."""
    if address := os.environ.get("NOTIFY_SOCKET", ""):
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
            channel.sendto(b"READY=1", "\0" + address[1:] if address.startswith("@") else address)
