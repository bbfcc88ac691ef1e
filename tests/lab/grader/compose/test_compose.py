"""Reading and rewriting compose projects, given as `docker compose config` prints them. No engine is needed."""

import json

import pytest

from retinue.errors import SettingsError
from retinue.lab.grader.compose.layout import candidate_ports, find_layout, settings_of
from retinue.lab.grader.compose.project import Project, find_file
from retinue.lab.grader.compose.rewriting import ProjectCopy, with_replicas_expanded, with_settings
from retinue.lab.grader.compose.safety import unsafe_requests
from retinue.lab.grader.compose.source import read_hints
from retinue.lab.grader.probes.settings import StartSettings, Variables


def node(environment=None, **fields):
    return {"build": {"context": "/project"}, "environment": environment or {}, "networks": {"default": None}} | fields


def services_of(**services):
    return with_replicas_expanded({"name": "lab", "services": services})


# --- roles and ports ---


@pytest.mark.parametrize(
    ("services", "leader", "followers", "supports"),
    [
        (
            {"kv_leader": node(), "follower10": node(), "follower2": node(), "tests": node(), "leader-ui": node()},
            "kv_leader",
            ["follower2", "follower10"],
            [],
        ),
        ({"a": node({"ROLE": "follower"}), "b": node({"NODE_ROLE": "leader"}), "c": node()}, "b", ["a"], []),
        (
            {"n0": node({"QUORUM": "1", "PEERS": "n1:80,n2:80"}), "n1": node(), "n2": node(), "x": node()},
            "n0",
            ["n1", "n2"],
            [],
        ),
        (
            {
                "web": node({"ROLE": "leader"}),
                "b": {"image": "python", "command": ["run"], "volumes": [{"type": "bind"}]},
            },
            "web",
            ["b"],
            [],
        ),
        ({"leader": node(), "f": node(deploy={"replicas": 2})}, "leader", ["f-1", "f-2"], []),
        (
            {
                "leader": node({"DB": "redis://cache"}),
                "f1": node(),
                "cache": {"image": "redis"},
                "grafana": {"image": "g"},
            },
            "leader",
            ["f1"],
            ["cache"],
        ),
    ],
)
def test_roles(services, leader, followers, supports):
    assert find_layout(services_of(**services)) == (leader, followers, supports)


def test_an_unclear_leader_must_be_named():
    services = services_of(a=node(), b=node())
    with pytest.raises(SettingsError, match=r"Tried names, .* a, b\. Name it with --leader SERVICE"):
        find_layout(services)
    assert find_layout(services, "b").followers == ["a"]
    with pytest.raises(SettingsError, match="--leader=c is no service"):
        find_layout(services, "c")


def test_ports():
    services = services_of(
        leader=node({"FOLLOWERS": "http://one:7001/x,follower2:7002"}, ports=[{"target": 5001}]),
        follower1=node(container_name="one"),
        follower2=node({"PORT": "9"}, ports=[{"target": 6002}]),
        follower3=node(command=["uvicorn", "--port", "7003"]),
        follower4=node(),
    )
    layout = find_layout(services)
    assert [candidate_ports(services, layout, name)[0] for name in layout.nodes] == [5001, 7001, 6002, 7003, 7003]
    assert 5001 in candidate_ports(services, layout, "follower4")


# --- settings ---


@pytest.mark.parametrize(
    ("own", "values"),
    [
        ({"WRITE_QUORUM": "2", "QUORUM_TIMEOUT": "5", "READ_QUORUM": "1"}, {"WRITE_QUORUM": "3"}),
        ({"MIN_DELAY": "0", "MAX_DELAY": "1000", "MAX_RETRY_DELAY": "9"}, {"MIN_DELAY": "100", "MAX_DELAY": "800"}),
        ({"MIN_DELAY": "0.0001", "MAX_DELAY": "1.0"}, {"MIN_DELAY": "0.1", "MAX_DELAY": "0.8"}),
        ({"DELAY_MIN_MS": "0", "DELAY_MAX_MS": "1"}, {"DELAY_MIN_MS": "100", "DELAY_MAX_MS": "800"}),
        ({"MAX_LAG": "1s", "REQUIRED_ACKS": "2"}, {"MAX_LAG": "0.8s", "REQUIRED_ACKS": "3"}),
    ],
)
def test_settings_are_recognised_by_name(own, values):
    variables = Variables.among(own)
    assert StartSettings(3, next(iter(variables.units()), None), 100, 800).values(variables) == values


def test_settings_are_changed_where_they_occur():
    service = node({"QUORUM": "1"}, command=["sh", "-c", "QUORUM=1 run --max-delay=5", "--quorum", "2"])
    changed = with_settings(service, {"QUORUM": "3", "--quorum": "3", "--max-delay": "9", "A": "1", "B": "1"}, ["B"])
    assert settings_of(changed) == {"QUORUM": "3", "B": "1", "--quorum": "3", "--max-delay": "9", "-c": "QUORUM"}
    assert changed["command"][2] == "QUORUM=3 run --max-delay=9"


@pytest.mark.parametrize(
    ("name", "text", "path"),
    [
        ("a.py", "@app.route('/put/<key>')", "/put/<key>"),
        ("a.py", 'router = APIRouter(prefix="/api/v1")\n@router.post("/save")', "/api/v1/save"),
        ("a.go", 'mux.HandleFunc("PUT /items/{key}", put)', "/items/{key}"),
        ("a.go", 'http.HandleFunc("/items/", items)', "/items/{key}"),
        ("a.ts", "app.use('/kv', router); router.get(`/:key`, get)", "/kv/:key"),
        ("A.cs", '[Route("api/[controller]")] class StoreController { [HttpPost("write")] }', "/api/store/write"),
    ],
)
def test_paths_in_the_source(tmp_path, name, text, path):
    (tmp_path / name).write_text(text)
    assert path in read_hints(tmp_path).paths


def test_the_compose_file_is_found(tmp_path):
    for name, text in (
        ("lab1/compose.yaml", "web"),
        ("lab4/docker-compose.yml", "leader"),
        ("lab4/test.compose.yml", "leader"),
    ):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    assert find_file(tmp_path) == (tmp_path, tmp_path / "lab4/docker-compose.yml")
    (tmp_path / "lab1/compose.yaml").write_text("leader")
    with pytest.raises(SettingsError, match=r"several projects \(lab1, lab4\)"):
        find_file(tmp_path)


# --- safety ---


def project_of(root, service, env_files=(), **top):
    services = {"leader": node(build={"context": str(root)}) | service, "follower": node(build={"context": str(root)})}
    return Project(
        root, root / "compose.yaml", {"name": "lab", "services": services, **top}, {"leader": list(env_files)}
    )


def bind(source, target="/data"):
    return {"type": "bind", "source": str(source), "target": target}


@pytest.mark.parametrize(
    ("service", "top", "phrase"),
    [
        ({"privileged": True}, {}, "is privileged"),
        ({"network_mode": "host"}, {}, "network_mode: host"),
        ({"pid": "host"}, {}, "pid: host"),
        ({"devices": ["/dev/sda"]}, {}, "devices"),
        ({"field_of_the_future": 1}, {}, "field_of_the_future"),
        ({"cap_add": ["SYS_ADMIN"]}, {}, "SYS_ADMIN"),
        ({"security_opt": ["seccomp=unconfined"]}, {}, "unconfined"),
        ({"volumes": [bind("/var/run/docker.sock")]}, {}, "mounts /var/run/docker.sock"),
        ({"build": {"context": "/"}}, {}, "builds from /"),
        ({"build": {"network": "host"}}, {}, "builds with network"),
        (
            {"volumes": [{"type": "volume", "source": "v", "target": "/v"}]},
            {"volumes": {"v": {"driver_opts": {"o": "bind", "device": "/"}}}},
            "driver options",
        ),
        ({"secrets": [{"source": "s"}]}, {"secrets": {"s": {"file": "/etc/shadow"}}}, "mounts /etc/shadow"),
        ({}, {"networks": {"default": {"driver": "macvlan"}}}, "no bridge"),
        ({}, {"env_files": ["/home/grader/.env"]}, "reads /home/grader/.env"),
    ],
)
def test_unsafe_requests(tmp_path, service, top, phrase):
    assert phrase in unsafe_requests(project_of(tmp_path, service, **top), ["leader"])[0]


def test_build_fields_that_do_not_change_the_image_are_accepted_and_dropped(tmp_path):
    dropped = {"provenance": "false", "sbom": "generator=scanner", "cache_to": ["type=local,dest=/home/grader"]}
    dropped["x-bake"] = {"output": "type=local,dest=/home/grader"}
    build = {"context": str(tmp_path), "network": "none", **dropped}
    project = project_of(tmp_path, {"build": build})
    assert unsafe_requests(project, ["leader"]) == []
    services = with_replicas_expanded(project.config)
    text = ProjectCopy(project, services, find_layout(services), "own", tmp_path).build_file()
    assert [field for field in ("network", *dropped) if f'"{field}"' in text] == ["network"]


def test_a_link_does_not_lead_out_of_the_folder(tmp_path):
    root = tmp_path / "project"
    root.mkdir()
    (root / "data").symlink_to(tmp_path)
    assert unsafe_requests(project_of(root, {"volumes": [bind(root / "data")]}), ["leader"])
    usual = {"volumes": [bind(root / "new")], "restart": "always", "cap_drop": ["ALL"], "privileged": False}
    assert unsafe_requests(project_of(root, usual), ["leader", "follower"]) == []


def test_an_escaped_path_and_other_compose_files(tmp_path):
    root = tmp_path / "x$y"
    root.mkdir()
    (root / "a$b").symlink_to(tmp_path)
    escaped = str(root).replace("$", "$$")
    project = project_of(root, {"build": {"context": escaped}, "volumes": [bind(f"{escaped}/a$$b")]})
    assert unsafe_requests(project, ["leader"]) == [f"leader mounts {escaped}/a$$b"]
    for text, count in (("include: []", 0), ("include:\n- a.yml", 1), ("services: {a: {extends: {file: a.yml}}}", 1)):
        project.file.write_text(text)
        assert len(unsafe_requests(project, [])) == count


# --- the copy ---


@pytest.mark.parametrize("image", ["kv:latest", "lab-leader"])
def test_an_image_that_the_project_builds_is_never_taken_from_the_engine(image):
    assert services_of(leader=node(image="kv"), follower={"image": image})["follower"]["build"] == node()["build"]


def test_the_copy_shares_nothing_with_the_original(tmp_path):
    (tmp_path / "config.json").write_text("{}")
    leader = {
        "image": "postgres",
        "container_name": "kv",
        "ports": [{"target": 8000, "published": "8000"}],
        "volumes": [
            bind(tmp_path),
            bind(tmp_path / "config.json", "/c"),
            {"type": "volume", "source": "v", "target": "/v"},
        ],
    }
    shared = {"external": True, "name": "precious"}
    project = project_of(tmp_path, leader, volumes={"v": shared}, networks={"default": shared})
    services = with_replicas_expanded(project.config)
    copy = ProjectCopy(project, services, find_layout(services), "own", tmp_path.parent / "scratch")
    text = copy.run_file(copy.services, {"leader": [8000]})
    rewritten = json.loads(text)["services"]["leader"]
    assert [word for word in ("precious", "external", "postgres", str(tmp_path)) if word in text] == []
    assert rewritten["ports"] == [{"target": 8000, "host_ip": "127.0.0.1"}]
    assert rewritten["container_name"] == "own-leader"
    assert {"kv", "lab-leader-1"} <= {*rewritten["networks"]["default"]["aliases"]}
    assert (list(copy.builds), list(copy.folders)) == (["own-1"], [tmp_path])
