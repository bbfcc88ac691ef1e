"""Access control: tokens and roles, the Host check, and cross-origin requests."""

import os
from pathlib import Path

import pytest

from retinue import tokens
from retinue.errors import BadRequest, Forbidden, Misdirected, SettingsError
from retinue.plumbing.settings import Settings, load
from retinue.server.http.access import Guard
from retinue.server.http.routes import ROUTES, HttpRoute
from retinue.tokens import Role
from tests.serving import Secured, Served, StartLeader, make_request
from tests.waiting import wait_until

CALLERS = (None, "wrong", "read", "write", "admin", "peer")
ALLOWED: dict[Role, set[str | None]] = {
    Role.PUBLIC: set(CALLERS),
    Role.READ: {"read", "write", "admin"},
    Role.WRITE: {"write", "admin"},
    Role.ADMIN: {"admin"},
    Role.PEER: {"peer"},
}


@pytest.mark.parametrize("caller", CALLERS)
@pytest.mark.parametrize("route", ROUTES, ids=lambda route: f"{route.method} {route.path}")
def test_every_route_with_every_kind_of_token(secured: Secured, route: HttpRoute, caller: str | None) -> None:
    before = secured.served.last_version
    path = route.path.replace("{key}", "matrix").replace("{version}", "1")
    # The body fails validation, so nothing changes even for an authorized caller. A GET of a stream never ends, hence
    # HEAD.
    method = "HEAD" if route.path in ("/watch", "/events") else route.method
    has_body = route.body is not None or route.method == "POST"
    response = secured(caller, method, path, {"no such member": 1} if has_body else None)
    if caller in ALLOWED[route.role]:
        assert response.status not in (401, 403) or (route.path, response.status) == ("/replicate", 403)
    elif caller in (None, "wrong", "peer") or route.role is Role.PEER:
        assert (response.status, response.headers["WWW-Authenticate"]) == (401, 'Bearer realm="retinue"')
    else:
        assert response.status == 403
    assert secured.served.last_version == before


def test_path_variants_do_not_bypass_authentication(secured: Secured) -> None:
    for path in ("/%6bv/a", "/kv", "/kv/a", "//kv/a", "/kv/../config", "/KV/a", "/kv/%2e%2e/health", "/health/../kv/a"):
        assert secured(None, "GET", path).status in (401, 404), path
    assert secured(None, "OPTIONS", "/kv/a").status == 204
    assert secured(None, "HEAD", "/kv/a").status == 401


def test_tokens_do_not_appear_in_responses(secured: Secured) -> None:
    for path in ("/config", "/status", "/metrics", "/openapi.json"):
        text = secured("admin", "GET", path).body.decode()
        for role in ("read", "write", "admin", "peer"):
            assert secured.tokens[role] not in text


def test_list_of_public_routes() -> None:
    public = {route.path for route in ROUTES if route.role is Role.PUBLIC}
    probes = {"/", "/health", "/leader", "/livez", "/ping", "/readyz", "/replica"}
    assert public == probes | {"/ca.pem", "/openapi.json", "/join"}  # The body of /join has a ticket.


def test_list_of_routes_above_the_read_role() -> None:
    """The test of every route takes its expectations from the same table as the node."""

    def with_role(role: Role) -> set[str]:
        return {f"{route.method} {route.path}" for route in ROUTES if route.role is role}

    assert {route for route in with_role(Role.READ) if not route.startswith("GET ")} == {"POST /mget"}
    assert "GET /tokens" in with_role(Role.ADMIN)
    assert with_role(Role.PEER) == {"POST /replicate"}
    of_keys = {f"{method} /kv/{{key}}" for method in ("PUT", "PATCH", "DELETE")}
    of_keys |= {"POST /records", "POST /incr/{key}", "POST /update/{key}", "DELETE /kv"}
    assert with_role(Role.WRITE) == of_keys | {"POST /batch", "POST /set", "POST /write", "DELETE /delete/{key}"}


def test_a_token_counts_only_as_a_bearer_token(secured: Secured) -> None:
    for scheme, status in ("Basic", 401), ("bearer", 200):
        assert (
            secured.served("GET", "/kv", None, {"Authorization": f"{scheme} {secured.tokens['read']}"}).status == status
        )


def test_the_peer_route_needs_the_secret_on_a_node_without_tokens(start_leader: StartLeader, tmp_path: Path) -> None:
    tokens.create_secret(tmp_path / "secret")
    served = start_leader(peer_secret_file=tmp_path / "secret")
    assert served("POST", "/replicate", {}).status == 401
    assert "requires no token" in served("POST", "/tokens", {"name": "app", "role": "read"}).body.decode()


def test_without_a_secret_the_peer_route_needs_an_admin_and_no_member_is_added(
    start_leader: StartLeader, tmp_path: Path
) -> None:
    known = {role: tokens.create(tmp_path / "tokens", role) for role in ("write", "admin")}
    secured = Secured(start_leader(token_file=tmp_path / "tokens"), known)
    assert [secured(role, "POST", "/replicate", {}).status for role in known] == [403, 400]
    assert "no peer_secret_file" in secured("admin", "POST", "/members", {"url": "http://127.0.0.1:1"}).body.decode()


@pytest.mark.parametrize(
    ("changes", "message"),
    [({"require_token": "true"}, "needs peer_secret_file"), ({"role": "follower", "token_file": "t"}, "peer port")],
    ids=["require_token", "follower"],
)
def test_tokens_without_a_peer_secret_fail_startup(changes: dict[str, str], message: str) -> None:
    with pytest.raises(SettingsError, match=message):
        load(changes, {})


@pytest.mark.parametrize("header", ["", "Bearer", "Bearer ", "Bearer nonsense", "Basic eDp5", "Bearer \xff\xfe"])
def test_unknown_tokens_are_refused(secured: Secured, header: str) -> None:
    assert secured.served("GET", "/kv", headers={"Authorization": header}).status == 401


def test_a_bad_peer_secret_fails_startup(tmp_path: Path) -> None:
    empty = tmp_path / "empty"
    empty.touch()
    for path in (empty, tmp_path / "missing"):
        with pytest.raises(SettingsError):
            Guard(Settings(peer_secret_file=path))


def test_the_token_file_is_read_again_when_it_changes(tmp_path: Path) -> None:
    path = tmp_path / "tokens"
    first = tokens.create(path, "read")
    file = tokens.TokenFile(path, recheck_interval_s=0)
    later = tokens.create(path, "write")
    assert file.role_of(later.encode()) is Role.WRITE
    assert file.role_of(first.encode()) is Role.READ
    path.write_text(path.read_text() + "nonsense\n")
    assert file.role_of(later.encode()) is Role.WRITE
    path.unlink()
    assert file.role_of(later.encode()) is Role.WRITE
    os.close(os.open(path, os.O_CREAT, 0o600))
    assert file.role_of(later.encode()) is None


@pytest.mark.parametrize("change", [{"write_quorum": 0}, {"max_delay_ms": 5}])
def test_an_insecure_node_has_one_rule_for_the_quorum_and_the_delays(nodes, tmp_path: Path, change) -> None:
    admin, writer = (tokens.create(tmp_path / "tokens", role) for role in ("admin", "write"))
    nodes.start("open", role="leader", host="0.0.0.0", insecure=True)
    nodes.start("closed", role="leader", host="0.0.0.0", insecure=True, token_file=tmp_path / "tokens")
    for name in nodes.running:
        wait_until(lambda name=name: nodes[name]("GET", "/leader").status == 200)
    assert change.items() <= nodes["open"]("PATCH", "/config", change).json().items()
    assert nodes["open"]("PATCH", "/config", change, {"Origin": "http://evil.example"}).status == 403
    assert nodes["open"]("PATCH", "/config", change, {"Host": "evil.example"}).status == 421
    responses = [nodes.send("PATCH", "/config", change, "closed", token=token) for token in ("", writer, admin)]
    assert [response.status for response in responses] == [401, 403, 200]


OWN_NAMES = ["localhost", "LOCALHOST:8000", "127.0.0.1:8000", "[::1]:8000", "[::1]", "192.0.2.7"]
OTHER_NAMES = ["evil.example", "localhost.evil.example", "", "127.0.0.1.evil.example", "evil.example:8000", "0x7f.1"]


def test_a_request_must_name_this_node(alone: Served) -> None:
    settings = Settings(allowed_hosts=("node.example",), advertise_url="http://db.example:9000")
    for host in (*OWN_NAMES, "node.example", "node.example.:80", "db.example:1234"):
        Guard(settings).check_host(make_request(alone, ("Host", host)))
    for host in (*OTHER_NAMES, "\xff"):
        with pytest.raises(Misdirected):
            Guard(settings).check_host(make_request(alone, ("Host", host)))
    with pytest.raises(BadRequest):
        Guard(settings).check_host(make_request(alone))


FOREIGN: list[dict[str, str]] = [
    {"Origin": "http://evil.example"},
    {"Origin": "null"},
    {"Origin": "http://localhost:3000"},
    {"Origin": ""},
    {"Sec-Fetch-Site": "cross-site"},
    {"Sec-Fetch-Site": "same-site"},
    {"Origin": "http://localhost:8000", "Sec-Fetch-Site": "cross-site"},
]
OWN: list[dict[str, str]] = [
    {},
    {"Origin": "http://localhost:8000", "Sec-Fetch-Site": "same-origin"},
    {"Origin": "https://LOCALHOST:8000"},
    {"Sec-Fetch-Site": "none"},
]


@pytest.mark.parametrize("method", ["PUT", "POST", "PATCH", "DELETE", "GET"])
def test_cross_origin_writes_are_refused(alone: Served, method: str) -> None:
    guard = Guard(Settings())
    for headers in FOREIGN + OWN:
        request = make_request(alone, ("Host", "localhost:8000"), *headers.items(), method=method)
        if method == "GET" or headers in OWN:
            guard.check_origin(request)
        else:
            with pytest.raises(Forbidden):
                guard.check_origin(request)
