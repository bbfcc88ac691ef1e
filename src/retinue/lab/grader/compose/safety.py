"""What a project may not ask for unless the user allows it: anything that reaches beyond its containers and folder."""

import os
from collections.abc import Iterable, Iterator
from pathlib import Path

from retinue.errors import SettingsError
from retinue.lab.grader.compose.project import Config, Project, unescaped
from retinue.lab.grader.compose.references import references_of

KEPT = frozenset(
    {
        *("image", "build", "command", "entrypoint", "environment", "working_dir", "user", "group_add", "platform"),
        *("hostname", "domainname", "networks", "links", "extra_hosts", "dns", "dns_opt", "dns_search"),
        *("volumes", "tmpfs", "configs", "secrets", "read_only", "shm_size", "ulimits", "sysctls"),
        *("init", "tty", "stdin_open", "stop_signal", "cap_drop", "cap_add", "security_opt", "pull_policy"),
        *("healthcheck", "depends_on"),
    }
)
"""The fields of a service that the project copy keeps. Those that can have unsafe values are checked below."""

DROPPED = frozenset(
    {
        *("container_name", "ports", "expose", "restart", "deploy", "scale", "profiles", "labels", "label_file"),
        *("logging", "develop", "attach", "annotations", "env_file", "stop_grace_period", "mac_address"),
        *("cpus", "cpuset", "cpu_count", "cpu_percent", "cpu_period", "cpu_quota", "cpu_shares", "pids_limit"),
        *("mem_limit", "mem_reservation", "mem_swappiness", "memswap_limit", "oom_score_adj", "oom_kill_disable"),
    }
)
"""The fields of a service that the project copy drops or replaces.

A field that is neither here nor in `KEPT` is unsafe, including those of future Compose versions.
"""

_KEPT_IN_BUILD = frozenset(
    {
        *("context", "dockerfile", "dockerfile_inline", "args", "target", "labels", "platforms", "pull"),
        *("no_cache", "no_cache_filter", "shm_size", "extra_hosts", "ulimits"),
    }
)
_DROPPED_IN_BUILD = frozenset({"tags", "cache_from", "cache_to", "provenance", "sbom", "isolation"})
"""Fields of a build that do not change what the image runs."""

_CAPABILITIES = {"NET_ADMIN", "NET_RAW", "NET_BIND_SERVICE", "CHOWN", "SETUID", "SETGID", "DAC_OVERRIDE", "FOWNER"}


def is_inside(path: Path, root: Path) -> bool:
    """Whether a path is in the project's folder, after following symbolic links.

    Compose cancels `link/..` in some paths before it opens them, and not in others, so both readings must be inside.
    """
    try:
        # Unless it is strict, `resolve` stops following links where the path grows beyond PATH_MAX.
        real = [each.resolve(strict=each.exists()) for each in (path, Path(os.path.normpath(path)))]
        return path.is_absolute() and all(each.is_relative_to(root) for each in real)
    except OSError, RuntimeError, ValueError:
        return False


def refuse_unsafe(project: Project, names: Iterable[str] = ()) -> None:
    """Raise `SettingsError` if there are `unsafe_requests`."""
    if unsafe := unsafe_requests(project, names):
        more = f", and {len(unsafe) - 4} more" if unsafe[4:] else ""
        raise SettingsError(
            f"Refused, because the project reaches beyond its containers and its folder: {'; '.join(unsafe[:4])}"
            f"{more}. If you trust it, add --allow-unsafe."
        )


def unsafe_requests(project: Project, names: Iterable[str]) -> list[str]:
    """What is unsafe in these services, and in the files that Compose reads for any service: a phrase each.

    Raises `SettingsError` if a compose file cannot be read.
    """
    found = [f"{name} {what}" for name in names for what in _of_service(project, project.config["services"][name])]
    for name, files in project.env_files.items():
        found += [f"{name} reads {file}" for file in files if not is_inside(Path(file), project.root)]
    for file in (project.file, *project.overrides, project.file.parent / ".env"):
        if not is_inside(file, project.root):
            found.append(f"{file.name} is a link to a file outside the folder")
        elif file.name != ".env" and file.exists() and references_of(file).merges_files:
            found.append(f"{file.name} includes or extends other files, whose paths cannot be checked")
    return [*dict.fromkeys(found)]


def _of_service(project: Project, service: Config) -> Iterator[str]:
    for field, value in service.items():
        is_harmless = field in KEPT or field in DROPPED or field.startswith("x-") or not value
        if not is_harmless and (field, value) != ("network_mode", "bridge"):
            yield "is privileged" if field == "privileged" else f"has {field}: {value}"
    for capability in service.get("cap_add") or ():
        if capability.upper().removeprefix("CAP_") not in _CAPABILITIES:
            yield f"adds the capability {capability}"
    yield from (
        f"has security_opt {each}" for each in service.get("security_opt") or () if "no-new-priv" not in each[:11]
    )
    yield from _of_build(project, service.get("build") or {})
    yield from _of_files(project, service)
    for name in service.get("networks") or ():
        network = (project.config.get("networks") or {}).get(name) or {}
        if network.get("driver", "bridge") != "bridge" or network.get("name") == "host":
            yield f"uses the network {name}, which is no bridge"


def is_dropped_in_build(field: str) -> bool:
    """Whether the project copy leaves out this field of a build.

    An extension such as `x-bake` could name host files.
    """
    return field in _DROPPED_IN_BUILD or field.startswith("x-")


def _of_build(project: Project, build: Config) -> Iterator[str]:
    for field, value in build.items():
        is_harmless = field in _KEPT_IN_BUILD or is_dropped_in_build(field) or not value
        if not is_harmless and (field, value) not in (("network", "default"), ("network", "none")):
            yield f"builds with {field}"
    if build:
        context = build.get("context", "")
        dockerfile = str(Path(context, build.get("dockerfile", "Dockerfile")))
        for path in (context, dockerfile, f"{dockerfile}.dockerignore", str(Path(context, ".dockerignore"))):
            if not is_inside(unescaped(path), project.root):
                yield f"builds from {path} (if that is the project, name that folder)"
                return


def _of_files(project: Project, service: Config) -> Iterator[str]:
    for mount in service.get("volumes") or ():
        kind, source = mount.get("type"), mount.get("source", "")
        volume = (project.config.get("volumes") or {}).get(source) or {}
        if kind == "bind" and not is_inside(unescaped(source), project.root):
            yield f"mounts {source}"
        elif kind == "volume" and (volume.get("driver", "local") != "local" or volume.get("driver_opts")):
            yield f"mounts the volume {source}, which has driver options"
        elif kind not in ("bind", "volume", "tmpfs"):
            yield f"has a mount of type {kind}"
    for kind in ("configs", "secrets"):
        for used in service.get(kind) or ():
            file = ((project.config.get(kind) or {}).get(used["source"]) or {}).get("file")
            if file is not None and not is_inside(unescaped(file), project.root):
                yield f"mounts {file}"
