"""The compose layouts of a generated solution."""

import json
from dataclasses import dataclass

IMAGE = "python:3.15-slim"
FOLLOWER_COUNT = 5
COMMANDS = {"python": ["python", "-I", "-S", "/app/server.py"], "perl": ["perl", "/app/server.pl"]}


@dataclass(frozen=True)
class Layout:
    file: str
    leader: str
    follower_prefix: str
    followers: str  # five "services", one service with "replicas", or "one container"
    published: str  # of the followers
    container_names: bool
    followers_variable: str
    follower_list: str
    port: int
    different_ports: bool
    port_variable: str
    port_in_code: bool  # where every node has the same port
    variables_from: str
    variables_on_followers: bool
    environment_as_list: bool
    anchors: bool
    depends_on: str | None
    own_network: bool
    test_runner: str | None
    source: str
    data_directory: bool

    @property
    def root(self):
        """The project's folder, seen from the compose file."""
        return ".." if "/" in self.file else "."

    @property
    def follower_services(self):
        if self.followers == "services":
            return [f"{self.follower_prefix}{number}" for number in range(1, FOLLOWER_COUNT + 1)]
        return ["follower" if self.followers == "replicas" else "followers"]

    @property
    def follower_ports(self):
        if self.followers == "one container" or (self.followers == "services" and self.different_ports):
            return [self.port + number for number in range(1, FOLLOWER_COUNT + 1)]
        return [self.port] * len(self.follower_services)

    def host(self, service):
        """The name that other nodes dial. Replicas cannot have a container_name."""
        scaled = self.followers == "replicas" and service != self.leader
        return f"kv-{service}-node" if self.container_names and not scaled else service

    def follower_list_text(self):
        hosts = [self.host(service) for service in self.follower_services]
        if self.followers == "one container":
            hosts *= FOLLOWER_COUNT
        addresses = [f"{host}:{port}" for host, port in zip(hosts, self.follower_ports, strict=True)]
        urls = [f"http://{address}" for address in addresses]
        if self.follower_list == "hosts" and set(self.follower_ports) == {self.port}:
            return ",".join(hosts)
        if self.follower_list in ("hosts", "addresses"):
            return ",".join(addresses)
        return json.dumps(urls) if self.follower_list == "json" else ",".join(urls)


def draw_layout(rng):
    return Layout(
        file=rng.choice(("docker-compose.yml", "docker-compose.yaml", "compose.yaml", "docker/docker-compose.yml")),
        leader=rng.choice(("leader", "leader", "kv-leader", "leader_node")),
        follower_prefix=rng.choice(("follower", "follower-", "replica", "f")),
        followers=rng.choice(("services",) * 5 + ("replicas",)),
        published=rng.choice(("all", "all", "one", "none")),
        container_names=rng.random() < 0.5,
        followers_variable=rng.choice(("FOLLOWERS", "FOLLOWER_URLS", "FOLLOWER_HOSTS", "REPLICAS")),
        follower_list=rng.choice(("urls", "addresses", "hosts", "json", "in the code")),
        port=rng.choice((8000, 5000, 8080, 3000)),
        different_ports=rng.random() < 0.4,
        port_variable=rng.choice(("PORT", "HTTP_PORT")),
        port_in_code=rng.random() < 0.3,
        variables_from=rng.choice(("literals", "literals", "defaults", ".env", "env_file")),
        variables_on_followers=rng.random() < 0.3,
        environment_as_list=rng.random() < 0.5,
        anchors=rng.random() < 0.3,
        depends_on=rng.choice((None, "started", "healthy")),
        own_network=rng.random() < 0.5,
        test_runner=rng.choice((None, None, None, "exits", "idles")),
        source=rng.choice(("copied", "copied", "mounted", "copied and mounted")),
        data_directory=rng.random() < 0.25,
    )


def compose_files(variant):
    """The compose file and the environment files next to it, by their paths in the project."""
    layout = variant.layout
    shared = shared_fields(variant)
    document = {"x-node": Anchored(shared)} if layout.anchors else {}
    inherited = {"<<": ALIAS} if layout.anchors else shared
    services = {layout.leader: leader_service(variant), **follower_services(variant)}
    document["services"] = {name: inherited | service for name, service in services.items()}
    if layout.test_runner:
        document["services"]["test-runner"] = runner_service(layout)
    if layout.own_network:
        document["networks"] = {"kvnet": {"driver": "bridge"}}
    files = {layout.file: "".join(f"{line}\n" for line in yaml_lines(document))}
    if name := {".env": ".env", "env_file": "cluster.env"}.get(layout.variables_from):
        path = "/".join([*layout.file.split("/")[:-1], name])
        files[path] = "".join(f"{variable}={value}\n" for variable, value in variant.environment.items())
    return files


def shared_fields(variant):
    layout = variant.layout
    fields = {"build": layout.root}
    if layout.source == "mounted":
        fields = {"image": IMAGE, "command": COMMANDS[variant.language]}
    volumes = [f"{layout.root}/app:/app"] if "mounted" in layout.source else []
    if layout.data_directory:
        volumes.append(f"{layout.root}/data:/data")
    if volumes:
        fields["volumes"] = volumes
    if layout.own_network:
        fields["networks"] = ["kvnet"]
    return fields


def node_service(variant, name, port, environment):
    layout = variant.layout
    service = {} if layout.host(name) == name else {"container_name": layout.host(name)}
    if not (layout.port_in_code and set(layout.follower_ports) == {layout.port}):
        environment[layout.port_variable] = str(port)
    if layout.data_directory:
        environment["DATA_DIR"] = "/data"
    if name == layout.leader or layout.variables_on_followers:
        if layout.variables_from == "env_file":
            service["env_file"] = ["cluster.env"]
        else:
            pattern = {"literals": "{1}", "defaults": "${{{0}:-{1}}}", ".env": "${{{0}}}"}[layout.variables_from]
            environment |= {variable: pattern.format(variable, text) for variable, text in variant.environment.items()}
    as_list = [f"{variable}={text}" for variable, text in environment.items()]
    service["environment"] = as_list if layout.environment_as_list else environment
    if layout.depends_on == "healthy":
        connect = f"import socket; socket.create_connection(('127.0.0.1', {port}))"
        service["healthcheck"] = {"test": ["CMD", "python", "-c", connect], "interval": "10s", "retries": 5}
    return service


def leader_service(variant):
    layout = variant.layout
    environment = {"ROLE": "leader"}
    if layout.follower_list != "in the code":
        environment[layout.followers_variable] = layout.follower_list_text()
    if layout.followers == "replicas":
        environment["FOLLOWER_COUNT"] = str(FOLLOWER_COUNT)
    service = node_service(variant, layout.leader, layout.port, environment)
    service["ports"] = [f"{layout.port}:{layout.port}"]
    if layout.depends_on == "healthy":
        service["depends_on"] = {name: {"condition": "service_healthy"} for name in layout.follower_services}
    elif layout.depends_on:
        service["depends_on"] = layout.follower_services
    return service


def follower_services(variant):
    layout = variant.layout
    mappings = [f"{layout.port + number}:{port}" for number, port in enumerate(layout.follower_ports, 1)]
    published = mappings[: {"all": FOLLOWER_COUNT, "one": 1, "none": 0}[layout.published]]
    services = {}
    for index, name in enumerate(layout.follower_services):
        environment = {"ROLE": "follower"}
        if variant.api.follower_writes == "forwarded":
            environment["LEADER_URL"] = f"http://{layout.host(layout.leader)}:{layout.port}"
        service = services[name] = node_service(variant, name, layout.follower_ports[index], environment)
        ports = published[index : index + 1]
        if layout.followers == "replicas":
            service["deploy"] = {"replicas": FOLLOWER_COUNT}
            ports = [str(layout.port)] if published else []
        elif layout.followers == "one container":
            command = " ".join(COMMANDS[variant.language])
            starts = "".join(f"{layout.port_variable}={port} {command} & " for port in layout.follower_ports)
            service["command"] = ["sh", "-c", f"trap exit TERM; {starts}wait"]
            ports = published
        if ports:
            service["ports"] = ports
    return services


def runner_service(layout):
    script = "echo tests passed" if layout.test_runner == "exits" else "trap exit TERM; sleep infinity & wait"
    return {
        "image": IMAGE,
        "command": ["sh", "-c", script],
        "environment": {"LEADER_URL": f"http://{layout.host(layout.leader)}:{layout.port}"},
        "depends_on": [layout.leader],
    } | ({"networks": ["kvnet"]} if layout.own_network else {})


class Anchored(dict):
    """The mapping that ALIAS refers to."""


ALIAS = object()


def yaml_lines(mapping):
    for name, value in mapping.items():
        if isinstance(value, dict):
            yield f"{name}: &node" if isinstance(value, Anchored) else f"{name}:"
            yield from (f"  {line}" for line in yaml_lines(value))
        elif isinstance(value, list):
            yield f"{name}:"
            yield from (f"  - {json.dumps(item)}" for item in value)
        else:
            yield f"{name}: {'*node' if value is ALIAS else json.dumps(value)}"
