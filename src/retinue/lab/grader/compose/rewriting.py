"""The project copy: a rewritten compose file with its own names, loopback ports, and volumes in place of folders."""

import copy
import json
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from retinue.lab.grader.compose.layout import MAX_FOLLOWERS, Layout
from retinue.lab.grader.compose.project import Config, Project, unescaped
from retinue.lab.grader.compose.safety import DROPPED, is_dropped_in_build, is_inside

LABEL = "retinue.check"
"""The label of every container, network, volume and image of a project copy. Its value is the copy's name."""

_LIMITS = {
    "mem_limit": "2g",
    "pids_limit": 4096,
    "restart": "no",
    "logging": {"driver": "json-file", "options": {"max-size": "1m"}},
}
# The name of a killed container is passed on to the host's resolver, which may take long to deny it.
_QUICK_DNS = {"dns_opt": ["attempts:1", "timeout:1", "ndots:0"], "dns_search": ["."]}


def with_replicas_expanded(config: Config) -> dict[str, Config]:
    """A project's services, with a separate service for each replica, under the names that Compose gives them.

    A service that runs the image of another service gets that service's `build`, because the engine may have a stale
    image of that name.
    """
    services, originals = {}, copy.deepcopy(config.get("services") or {})
    builds = {
        image.removesuffix(":latest"): service["build"]
        for name, service in originals.items()
        if "build" in service
        for image in (service.get("image", ""), f"{config['name']}-{name}", f"{config['name']}_{name}")
    }
    for name, service in originals.items():
        if build := builds.get(service.get("image", "?").removesuffix(":latest")):
            service.setdefault("build", build)
        count = service.get("scale", (service.get("deploy") or {}).get("replicas", 1))
        for number in range(1, min(count, MAX_FOLLOWERS + 1) + 1):
            each = copy.deepcopy(service)
            aliases = [name, *(sep.join((config["name"], name, str(number))) for sep in "-_")]
            aliases += [each["container_name"]] if "container_name" in each else []
            if each.get("network_mode") == "bridge":
                del each["network_mode"]
            if "network_mode" not in each:
                networks = {net: options or {} for net, options in (each.get("networks") or {"default": {}}).items()}
                each["networks"] = {
                    net: options | {"aliases": [*options.get("aliases", ()), *aliases]}
                    for net, options in networks.items()
                }
            each["x-service"] = name
            services[name if count == 1 else f"{name}-{number}"] = each
    return services


def with_settings(service: Config, values: Mapping[str, str], added: Sequence[str]) -> Config:
    """A copy of a service in which each variable or option in `values` has its new value.

    A variable that the service lacks is added only if it is in `added`.
    """
    changed = copy.deepcopy(service)
    environment = changed["environment"] = changed.get("environment") or {}
    for name, text in values.items():
        if not name.startswith("-") and (name in environment or name in added):
            environment[name] = text
        separator = "[= \0]" if name.startswith("-") else "="  # as in sh -c "QUORUM=2 ./server"
        for field in ("entrypoint", "command"):
            if changed.get(field):
                option = rf"((?<![\w-]){re.escape(name)}{separator})[\w.]+"
                changed[field] = re.sub(option, rf"\g<1>{text}", "\0".join(changed[field])).split("\0")
    return changed


class ProjectCopy:
    """The services of a project that are started, under the project name `name`. `scratch` takes copies of files."""

    def __init__(
        self, project: Project, services: Mapping[str, Config], layout: Layout, name: str, scratch: Path
    ) -> None:
        self.name = name
        self.builds: dict[str, Config] = {}
        """The build settings of each distinct image that the services need, by the name of that image."""
        self.folders: dict[Path, str] = {}
        """Folders that are mounted, with the volume that stands in for each."""
        self.files: dict[Path, Path] = {}
        """The original path of each file that a service mounts, by the path of its copy in the scratch folder."""
        self._project = project
        self._layout = layout
        self._scratch = scratch
        self._volumes: dict[str, Config] = {}
        self.services = {each: self._rewrite(each, services[each]) for each in (*layout.nodes, *layout.supports)}

    def _rewrite(self, name: str, service: Config) -> Config:
        kept = {field: value for field, value in service.items() if field not in DROPPED and value is not None}
        kept = {field: value for field, value in kept.items() if not field.startswith("x-")}
        kept |= _LIMITS | {"labels": {LABEL: self.name}, "container_name": f"{self.name}-{name}"}
        if "network_mode" not in kept:
            kept = _QUICK_DNS | kept
        if kept.pop("build", None):
            kept |= {"image": self._image_for(service), "pull_policy": "never"}
        elif kept.get("pull_policy") != "never":
            kept["pull_policy"] = "missing"
        # The nodes are started in order by their own readiness; a health check may poll only twice a minute.
        needs = kept.pop("depends_on", {})
        if name in self._layout.nodes:
            kept["healthcheck"] = {"disable": True}
        else:
            kept["depends_on"] = {other: how for other, how in needs.items() if other in self._layout.supports}
        kept["volumes"] = [self._mount(mount) for mount in kept.get("volumes", ())]
        return kept

    def _image_for(self, service: Config) -> str:
        build = {field: value for field, value in service["build"].items() if not is_dropped_in_build(field)}
        spec = {"build": build | {"labels": {LABEL: self.name}}} | {
            f: service[f] for f in ("platform",) if f in service
        }
        image = next(
            (image for image, known in self.builds.items() if known == spec), f"{self.name}-{len(self.builds) + 1}"
        )
        self.builds[image] = spec
        return image

    def _mount(self, mount: Config) -> Config:
        source, target = mount.get("source", ""), mount["target"]
        if mount["type"] == "volume" and source:
            known = (self._project.config.get("volumes") or {}).get(source) or {}
            self._volumes[source] = {field: known[field] for field in ("driver", "driver_opts") if field in known}
        if mount["type"] != "bind" or not is_inside(unescaped(source), self._project.root):
            return mount
        path = unescaped(source).resolve()
        if path.exists() and not path.is_dir():
            place = next(
                (at for at, file in self.files.items() if file == path), self._scratch / f"file{len(self.files)}"
            )
            self.files[place] = path
            return {"type": "bind", "source": str(place), "target": target}
        volume = self.folders.setdefault(path, f"{self.name}-folder{len(self.folders)}")
        self._volumes[volume] = {"name": volume}
        return {"type": "volume", "source": volume, "target": target, "volume": {"nocopy": True}}

    def build_file(self) -> str:
        """A compose file that only builds the images."""
        services = {
            f"image{number}": spec | {"image": image} for number, (image, spec) in enumerate(self.builds.items())
        }
        return json.dumps({"services": services})

    def run_file(self, services: Mapping[str, Config], ports: Mapping[str, Sequence[int]]) -> str:
        """The text of the compose file that runs the project copy, with `services` as the settings of its services.

        It publishes the `ports` of each node on loopback.
        """
        labels, config = {"labels": {LABEL: self.name}}, self._project.config
        published = {
            name: service | {"ports": [{"target": port, "host_ip": "127.0.0.1"} for port in ports.get(name, ())]}
            for name, service in services.items()
        }
        attached = [(net, options) for each in services.values() for net, options in each.get("networks", {}).items()]
        networks: dict[str, Config] = {}
        for name, options in attached:
            known = (config.get("networks") or {}).get(name) or {}
            networks.setdefault(name, labels | {field: known[field] for field in ("driver",) if field in known})
            if "ipv4_address" in options:  # Only then is the subnet kept: it collides with a running original.
                networks[name]["ipam"] = {"config": known.get("ipam", {}).get("config", [])}
        volumes = {name: volume | labels for name, volume in self._volumes.items()}
        shared = {
            kind: {name: {f: v for f, v in each.items() if f != "name"} for name, each in config[kind].items()}
            for kind in ("configs", "secrets")
            if config.get(kind)
        }
        return json.dumps({"services": published, "networks": networks, "volumes": volumes, **shared})
