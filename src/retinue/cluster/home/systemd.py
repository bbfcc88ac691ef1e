"""A home's node as a systemd service: of the system for root, else of the user."""

import hashlib
import os
import shlex
import socket
import stat
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from retinue.cluster.home.files import Home, default_home
from retinue.errors import ClusterError, SettingsError
from retinue.plumbing.files import delete_file, make_directory, sync_directory, write_output
from retinue.plumbing.processes import OPEN_FILES, RETINUE

_CONFINEMENT = (
    *("ProtectSystem=strict", "ProtectHome=read-only", "ProtectProc=invisible", "PrivateDevices=yes", "PrivateIPC=yes"),
    *(f"Protect{part}=yes" for part in ("KernelTunables", "KernelModules", "KernelLogs", "ControlGroups")),
    *("ProtectClock=yes", "ProtectHostname=yes", "RestrictNamespaces=yes", "RestrictRealtime=yes"),
    *("RestrictSUIDSGID=yes", "LockPersonality=yes", "SystemCallArchitectures=native"),
    "RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX AF_NETLINK",  # The resolver lists addresses through netlink.
    *("SystemCallFilter=@system-service", "SystemCallErrorNumber=EPERM"),
    "InaccessiblePaths=-/run/dbus -/run/systemd/private",  # There, uid 0 could start any service.
)
_FIRST_UNPRIVILEGED_PORT = 1024


def _is_system() -> bool:
    return os.geteuid() == 0


def _scope() -> list[str]:
    return [] if _is_system() else ["--user"]


def _run(*command: str, timeout_s: float | None = None) -> subprocess.CompletedProcess[str]:
    """Run a program of systemd. Under cron and `sudo -u` it needs the path of the user's manager."""
    environment = dict(os.environ)
    if not _is_system() and (runtime := Path(f"/run/user/{os.geteuid()}")).is_dir():
        environment["XDG_RUNTIME_DIR"] = str(runtime)
    try:
        return subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            env=environment,
            timeout=timeout_s,
            check=False,
        )
    except OSError as error:
        return subprocess.CompletedProcess(command, 1, "", f"{command[0]}: {error.strerror}.")


def _systemctl(*words: str, timeout_s: float | None = None) -> subprocess.CompletedProcess[str]:
    return _run("systemctl", *_scope(), *words, timeout_s=timeout_s)


def _runs_machine() -> bool:
    return Path("/run/systemd/system").is_dir()


def is_available() -> bool:
    """Whether systemd runs this machine, and takes commands from this user."""
    return _runs_machine() and _systemctl("show-environment").returncode == 0


def is_installed(home: Home) -> bool:
    """Whether systemd runs this machine, and has a unit for this home."""
    return _runs_machine() and _unit_file(home).exists()


def unit_name(home: Home) -> str:
    """The name of a home's unit: `retinue.service` for the default home; other homes add a hash of their path."""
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
    """The text of the unit. Only the system's manager can confine a service."""
    program, *arguments = (*RETINUE, "serve", "--home", str(home.path))
    command = " ".join([_quoted(program), *(_quoted(word).replace("$", "$$") for word in arguments)])
    order = ["Wants=network-online.target", "After=network-online.target"]
    order += [f"RequiresMountsFor={_quoted(str(home.path))}"]
    # A condition takes no quotes or escapes. It ends the restarts once the home has been moved away.
    identity_file = str(home.identity_file).replace("%", "%%")
    condition = [f"ConditionPathExists={identity_file}"] if identity_file.isprintable() else []
    lines = [
        *("[Unit]", "Description=retinue node", *(order if system else ()), *condition, "StartLimitIntervalSec=0", ""),
        *("[Service]", "Type=notify", f"ExecStart={command}", "TimeoutStartSec=infinity"),
        *("Restart=on-failure", "RestartSec=5"),  # Also after a usage error: at boot, the address may come late.
        *("SyslogIdentifier=retinue", "SyslogLevel=err"),  # Only the error that ends the node has no level of its own.
        *(f"LimitNOFILE={OPEN_FILES}", "UMask=0077", "NoNewPrivileges=yes", *(_confinement(home) if system else ())),
        *("", "[Install]", f"WantedBy={'multi-user' if system else 'default'}.target", ""),
    ]
    return "\n".join(lines)


def _confinement(home: Home) -> list[str]:
    return [
        *_CONFINEMENT,
        f"ReadWritePaths={_quoted(str(home.path))}",
        f"Environment={_quoted(f'TMPDIR={home.path}')}",  # for SQLite's VACUUM
        f"CapabilityBoundingSet={' '.join(_capabilities(home))}",
    ]


def _capabilities(home: Home) -> list[str]:
    """The Linux capabilities that root's node needs: none, unless it uses other users' files or a privileged port."""
    needed, files = [], [*_program(), home.path]
    with suppress(SettingsError):
        settings = home.settings(home.identity())
        files += filter(None, (settings.tls_cert_file, settings.tls_key_file, settings.token_file))
        if settings.resp and 0 < settings.resp_port < _FIRST_UNPRIVILEGED_PORT:
            needed.append("CAP_NET_BIND_SERVICE")
    if any(each.st_uid for each in _stats([home.path, home.data_dir])):
        needed.append("CAP_DAC_OVERRIDE")
    elif any(each.st_uid and not each.st_mode & stat.S_IROTH for each in _stats(_with_parents(files))):
        needed.append("CAP_DAC_READ_SEARCH")
    return needed


def _program() -> list[Path]:
    return [Path(sys.executable), Path(__file__)]


def _with_parents(files: list[Path]) -> list[Path]:
    return [each for file in files for form in (file, file.resolve()) for each in (form, *form.parents)]


def _stats(files: list[Path]) -> list[os.stat_result]:
    return [file.stat() for file in files if file.exists()]


def log_command(home: Home) -> str:
    """The command that shows the service's log; empty if the home has no unit."""
    return shlex.join(journal_command(home)) if _unit_file(home).exists() else ""


def journal_command(home: Home) -> list[str]:
    """The `journalctl` command that shows the service's log, as a list of arguments."""
    return ["journalctl", "--unit" if _is_system() else "--user-unit", unit_name(home)]


def start(home: Home, timeout_s: float | None = None) -> str:
    """Install and start the unit, and wait until the node listens, or `timeout_s` ends. Returns how it runs.

    A new unit that does not start is removed again, or it would fail for ever.
    """
    file, name = _unit_file(home), unit_name(home)
    is_new, text = not file.exists(), unit(home, system=_is_system())
    try:
        make_directory(file.parent, mode=None)
        if is_new or file.read_bytes() != os.fsencode(text):  # A full disk must not prevent a start.
            write_output(file, os.fsencode(text))
    except OSError as error:
        raise ClusterError(f"{file} cannot be written ({error.strerror}): use --background.") from None
    for action in (["daemon-reload"], ["enable", name], ["start", name]):
        try:
            done = _systemctl(*action, timeout_s=timeout_s if action[0] == "start" else None)
        except subprocess.TimeoutExpired:
            break  # That ends only systemctl: the unit goes on starting.
        if done.returncode:
            see = log_command(home)
            errors = _run(*journal_command(home), "--quiet", "--priority=err", "--lines=2", "--since=-1min", "-ocat")
            if is_new:
                uninstall(home)
            own = [line for line in errors.stdout.splitlines() if line.startswith("retinue: ")]
            reason = own[-1].removeprefix("retinue: ") if own else " ".join(done.stderr.split())
            raise ClusterError(f"The node did not start; see `{see}`. {reason}")
    _sync_links(file)
    if not (_is_system() or _lingers()):
        return f"It runs as {name} until you log out: run `sudo loginctl enable-linger $USER` to keep it running."
    return f"It runs as {name}, also after a reboot.{_warning_of_foreign_program() if _is_system() else ''}"


def _sync_links(file: Path) -> None:
    """Sync the links that enable a unit to disk, which systemctl does not do."""
    try:
        for directory in (*file.parent.glob("*.target.wants/"), file.parent):
            sync_directory(directory)
    except OSError as error:
        raise ClusterError(f"{file.parent} cannot be synced ({error.strerror}): check its disk.") from None


def _lingers() -> bool:
    """Whether this user's units run without a login. Turns that on, if the user may."""
    if _run("loginctl", "show-user", str(os.geteuid()), "--property=Linger", "--value").stdout.strip() == "yes":
        return True
    if _run("loginctl", "--no-ask-password", "enable-linger").returncode:
        return False
    with suppress(OSError):  # logind chooses this directory, so it may not exist.
        sync_directory(Path("/var/lib/systemd/linger"))
    return True


def _warning_of_foreign_program() -> str:
    foreign = next((file for file in _with_parents(_program()) if file.stat().st_uid), None)
    return f" Root runs it from {foreign}, which another user can change: install it as root." if foreign else ""


def stop(home: Home) -> None:
    """Stop the home's service, if it has one."""
    if is_installed(home):
        _systemctl("stop", unit_name(home))


def uninstall(home: Home) -> None:
    """Stop, disable and delete the home's unit, if it has one. The user's manager need not run."""
    file = _unit_file(home)
    if not file.exists():
        return
    if _runs_machine():
        _systemctl("disable", "--now", file.name)
    try:
        for each in (*file.parent.glob(f"*.wants/{file.name}"), file):
            delete_file(each)
    except OSError as error:
        raise ClusterError(f"{error.filename} cannot be deleted ({error.strerror}): correct that.") from None
    _sync_links(file)
    if _runs_machine():
        _systemctl("daemon-reload")
        _systemctl("reset-failed", file.name)


def notify_ready() -> None:
    """Report to systemd, if it started this process, that the node listens."""
    if address := os.environ.get("NOTIFY_SOCKET", ""):
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
            channel.sendto(b"READY=1", "\0" + address[1:] if address.startswith("@") else address)
