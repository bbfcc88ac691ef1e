"""The roles of a project's services: which is the leader, which are followers, their ports and their settings."""

import re
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from retinue.errors import SettingsError
from retinue.lab.grader.compose.project import Config

MAX_FOLLOWERS = 20
MAX_PORTS = 8
USUAL_PORTS = (8000, 5000, 8080, 3000, 80)

_LEADER = re.compile(r"(?i)leader|master|primary")
_FOLLOWER = re.compile(r"(?i)follower|replica(?!t)|slave|secondary|standby|backup")
_TOOL = re.compile(r"(?i)test|client|bench|perf|analy|plot|dashboard|monitor|runner|(?<![a-z])(ui|web|front|load)")
_ROLE = re.compile(r"(?i)(.*_)?(role|type|mode)")
_OPTION = re.compile(r"(?<![\w-])(--?[a-z][\w-]*(?=[= ])|[A-Z][A-Z0-9_]*(?==)).([\w.]+)")


class Layout(NamedTuple):
    """Service names by role."""

    leader: str
    followers: list[str]
    supports: list[str]
    """Other services that the nodes need, such as a database. The remaining ones are not started."""

    @property
    def nodes(self) -> list[str]:
        """The leader and the followers."""
        return [self.leader, *self.followers]


def settings_of(service: Config) -> dict[str, str]:
    """A service's environment, and the options and assignments in its command."""
    command = " ".join([*(service.get("entrypoint") or ()), *(service.get("command") or ())])
    variables = {name: str(text) for name, text in (service.get("environment") or {}).items() if text is not None}
    return dict(_OPTION.findall(command)) | variables


def _has_role(service: Config, pattern: re.Pattern[str]) -> bool:
    for name, text in settings_of(service).items():
        if _ROLE.fullmatch(name.lstrip("-")) and pattern.fullmatch(text):
            return True
        if re.fullmatch(r"(?i)is_?leader", name) and (text.lower() in ("1", "true", "yes")) == (pattern is _LEADER):
            return True
    return False


def host_names(name: str, service: Config) -> set[str]:
    """The names under which other containers reach a service."""
    aliases = [
        alias for network in (service.get("networks") or {}).values() for alias in (network or {}).get("aliases", ())
    ]
    return {name, *aliases, *filter(None, (service.get("container_name"), service.get("hostname")))}


def _mentions(text: str, name: str, service: Config) -> list[int]:
    """The port of each mention of a service in a text; 0 for one without a port."""
    hosts = "|".join(map(re.escape, host_names(name, service)))
    return [int(port or 0) for port in re.findall(rf"(?<![\w.-])(?:{hosts})(?![\w.-])(?::(\d{{1,5}}))?", text)]


def _text_of(service: Config) -> str:
    return " ".join([*settings_of(service).values(), *(service.get("command") or ())])


def _program_of(service: Config) -> object:
    return (
        service.get("image")
        if "build" not in service
        else (service["build"].get("context"), service["build"].get("dockerfile"))
    )


def _is_stock(service: Config) -> bool:
    """Whether a service runs a stock image, such as a database: it has no role, no build, and runs no mounted code."""
    runs_mounted = service.get("command") and any(mount["type"] == "bind" for mount in service.get("volumes") or ())
    return not ("build" in service or runs_mounted or _has_role(service, _LEADER) or _has_role(service, _FOLLOWER))


def find_layout(services: Mapping[str, Config], leader: str = "") -> Layout:
    """Find the leader, followers and supporting services. `leader` is the user's choice. Raises `SettingsError`."""
    listed = ", ".join(services) or "none"
    if leader and leader not in services:
        raise SettingsError(f"--leader={leader} is no service of this project: choose one of {listed}.")
    candidates = {
        name: service
        for name, service in services.items()
        if not _TOOL.search(name) or (_has_role(service, _LEADER) and "test" not in name.lower())
    } or services
    own = {name: service for name, service in candidates.items() if not _is_stock(service)}
    leader = leader or _find_leader(own) or _find_leader(candidates)
    if not leader:
        raise SettingsError(
            f"No service is evidently the leader. Tried names, role variables and quorum variables of: {listed}. Name "
            "it with --leader SERVICE."
        )
    others = {name: service for name, service in candidates.items() if name != leader}
    others = {name: service for name, service in others.items() if name in own} or others
    text = _text_of(services[leader])
    followers = (
        [name for name, service in others.items() if _has_role(service, _FOLLOWER) or _FOLLOWER.search(name)]
        or [name for name, service in others.items() if _mentions(text, name, service)]
        or [name for name, service in others.items() if _program_of(service) == _program_of(services[leader])]
        or list(others)
    )
    if not 0 < len(followers) <= MAX_FOLLOWERS:
        raise SettingsError(
            f"The project has {len(followers)} followers beside {leader} (services: {listed}), and 1 to "
            f"{MAX_FOLLOWERS} can be checked. If they run elsewhere, start them and give --url and --followers."
        )
    followers.sort(key=lambda name: [int(part) if part.isdecimal() else part for part in re.split(r"(\d+)", name)])
    return Layout(leader, followers, _supports(services, [leader, *followers]))


def _find_leader(services: Mapping[str, Config]) -> str:
    for names in (
        [name for name, service in services.items() if _has_role(service, _LEADER)],
        [name for name in services if _LEADER.search(name) and not _FOLLOWER.search(name)],
        [name for name, service in services.items() if any("quorum" in each.lower() for each in settings_of(service))],
    ):
        if len(names) == 1:
            return names[0]
    return ""


def _supports(services: Mapping[str, Config], nodes: list[str]) -> list[str]:
    needed = list(nodes)
    for name in needed:  # The list grows during the loop, so dependencies of dependencies are found.
        for other, service in services.items():
            is_named = _is_stock(service) and _mentions(_text_of(services[name]), other, service)
            if other not in needed and (is_named or other in (services[name].get("depends_on") or ())):
                needed.append(other)
    return needed[len(nodes) :]


def dialled_ports(services: Mapping[str, Config], leader: str, name: str) -> list[int]:
    """The ports of a service that the leader's settings name."""
    return [*dict.fromkeys(filter(None, _mentions(_text_of(services[leader]), name, services[name])))]


def candidate_ports(
    services: Mapping[str, Config], layout: Layout, name: str, exposed: Iterable[int] = ()
) -> list[int]:
    """The ports on which a node may listen, the likeliest first. `exposed`: those of its image."""

    def own(service: Config) -> list[int]:
        published = [port["target"] for port in service.get("ports") or () if port.get("protocol", "tcp") == "tcp"]
        settings = settings_of(service).items()
        named = [int(text) for each, text in settings if re.search(r"(?i)(?<![a-z])port$", each) and text.isdecimal()]
        bound = re.findall(r"(?:0\.0\.0\.0|\+|\*):(\d{2,5})", _text_of(service))
        declared = [str(port).partition("/")[0] for port in service.get("expose") or ()]
        return [*published, *named, *map(int, bound), *(int(port) for port in declared if port.isdecimal())]

    dialled = [port for node in layout.nodes for port in dialled_ports(services, node, name)]
    ports = [*own(services[name])[:1], *dialled, *own(services[name])]
    if not dialled and not services[name].get("ports"):
        siblings = [port for node in reversed(layout.nodes) for port in own(services[node])[:1]]
        named = [port for node in layout.nodes for port in own(services[node])]
        ports += [*exposed, *siblings, *named, *USUAL_PORTS]
    return [port for port in dict.fromkeys([*ports, *exposed]) if 0 < port < 65536][:MAX_PORTS]
