"""Admin routes: health, status, settings, probes, metrics, promotion."""

from typing import Any

import pytest
from jsonschema import Draft202012Validator
from prometheus_client import CollectorRegistry

from retinue.server.http.metrics import RequestMetrics
from tests.serving import Cluster, Secured, Served, StartLeader


def settings_in(description: Any) -> Any:
    return description["components"]["schemas"]["ConfigPatch"]["properties"]


def is_described(cluster: Cluster, patch: dict[str, object]) -> bool:
    """Whether the leader's OpenAPI document allows this patch."""
    description = cluster.leader("GET", "/openapi.json").json()
    return Draft202012Validator(description | {"$ref": "#/components/schemas/ConfigPatch"}).is_valid(patch)


def test_health(alone: Served) -> None:
    response = alone("GET", "/health")
    assert response.status == 200
    assert response.json().items() >= {"status": "healthy", "role": "leader", "node": "leader", "epoch": 1}.items()


@pytest.mark.parametrize("path", ["/health", "/livez", "/readyz", "/leader", "/ping", "/"])
def test_probes_on_a_leader(alone: Served, path: str) -> None:
    assert alone("GET", path).status == 200
    assert alone("HEAD", path).status == 200


def test_the_replica_probe_fails_on_the_leader(alone: Served) -> None:
    response = alone("GET", "/replica")
    assert (response.status, response.headers["Retry-After"]) == (503, "1")
    assert response.json()["role"] == "leader"


def test_probes_on_a_follower(cluster: Cluster) -> None:
    follower = cluster.followers[0]
    assert follower("GET", "/replica?max_lag_ms=10000").json()["role"] == "follower"
    assert follower("GET", "/replica?max_lag_ms=0").status == 503
    response = follower("GET", "/leader")
    assert response.status == 503
    assert response.json()["leader"] == cluster.leader.http.url
    assert follower("GET", "/ping").json() == {"role": "follower", "status": "ok"}
    assert follower("GET", "/readyz").json()["role"] == "follower"


def test_status_and_config(cluster: Cluster) -> None:
    status = cluster.leader("GET", "/status").json()
    assert [follower["name"] for follower in status["followers"]] == ["follower1", "follower2"]
    config = cluster.leader("GET", "/config").json()
    assert config["port"] == cluster.leader.http.port
    assert (config["write_quorum"], config["role"]) == (2, "leader")
    assert len(config["followers"]) == 2


def test_changing_the_network_and_the_quorum(own_cluster: Cluster) -> None:
    leader = own_cluster.leader
    changed = leader("PATCH", "/config", {"min_delay_ms": 1, "max_delay_ms": 2.5, "write_quorum": 1})
    assert changed.status == 200
    assert changed.json().items() >= {"min_delay_ms": 1, "max_delay_ms": 2.5, "write_quorum": 1}.items()
    receipt = leader("PUT", "/kv/a?w=all", {"value": 1}).json()
    assert receipt["delays_ms"].keys() == {"follower1", "follower2"}
    assert all(1 <= delay_ms <= 2.5 for delay_ms in receipt["delays_ms"].values())
    assert leader("GET", "/config").json()["write_quorum"] == 1
    for follower in own_cluster.followers:
        config = follower("GET", "/config").json()
        assert (config["min_delay_ms"], config["max_delay_ms"]) == (1, 2.5)


@pytest.mark.parametrize(
    "patch",
    [
        {"write_quorum": 3},
        {"write_quorum": -1},
        {"write_quorum": True},
        {"write_quorum": 1.5},
        {"write_quorum": "2"},
        {"min_delay_ms": -1},
        {"max_delay_ms": 1e300},
        {"max_delay_ms": None},
        {"min_delay_ms": True},
        {"max_delay_ms": 10**400},
        {"max_delay_ms": [1]},
        {"delay_distribution": "normal"},
        {"delay_distribution": {}},
        {"in_order_delivery": "yes"},
        {"loss": 2},
        {"seed": "x"},
        {"seed": 1.5},
        {"links": []},
        {"links": {"follower9": {"loss": 0.5}}},
        {"links": {"follower1": {"speed": 1}}},
        {"links": {"follower1": 1}},
        {"links": {"follower1": {"cut": 1}}},
        {"links": {"follower1": {"loss": None}}},
        {"cut": "follower1"},
        {"cut": [1]},
        {"cut": [["follower1"]]},
        {"cut": ["leader"]},
        {"port": 1},
        {"data_dir": "/tmp/x"},
        {"max_delay_ms": 5, "write_quorum": 99},
    ],
    ids=repr,
)
def test_bad_settings_change_nothing(cluster: Cluster, patch: dict[str, object]) -> None:
    before = cluster.leader("GET", "/config").json()
    response = cluster.leader("PATCH", "/config", patch)
    assert response.status == 422
    assert not is_described(cluster, patch)
    assert response.json()["detail"].endswith(".")
    assert cluster.leader("GET", "/config").json() == before


@pytest.mark.parametrize(
    ("patch", "both"),
    [
        ({"min_delay_ms": 5}, ("min_delay_ms=5", "max_delay_ms=0")),
        ({"min_delay_ms": 7, "max_delay_ms": 6.5, "write_quorum": 1}, ("min_delay_ms=7", "max_delay_ms=6.5")),
        ({"links": {"follower2": {"min_ms": 3}}}, ("links.follower2.min_ms=3", "links.follower2.max_ms=0")),
    ],
    ids=repr,
)
def test_conflicting_settings_change_nothing(cluster: Cluster, patch: dict[str, object], both: tuple[str, str]) -> None:
    before = cluster.leader("GET", "/config").json()
    response = cluster.leader("PATCH", "/config", patch)
    assert (response.status, response.json()["outcome"]) == (409, "not_written")
    assert is_described(cluster, patch)
    assert all(value in response.json()["detail"] for value in both)
    assert cluster.leader("GET", "/config").json() == before


def test_whole_numbers_may_be_written_with_a_fraction(alone: Served) -> None:
    changed = alone("PATCH", "/config", b'{"write_quorum": 0.0, "seed": 7.0}')
    assert (changed.status, changed.json()["write_quorum"], changed.json()["seed"]) == (200, 0, 7)
    assert alone("PATCH", "/config", {"seed": None}).json()["seed"] is None


def test_the_default_content_type_of_curl_is_accepted(alone: Served) -> None:
    form = {"Content-Type": "application/x-www-form-urlencoded"}
    assert alone("PATCH", "/config", b'{"loss": 0}', form).status == 200
    assert alone("PATCH", "/config", b'{"loss": 0}').status == 200


def test_metrics(alone: Served) -> None:
    alone("GET", "/health")
    response = alone("GET", "/metrics")
    assert response.headers["Content-Type"] == "text/plain; version=0.0.4; charset=utf-8"
    lines = response.body.decode().splitlines()
    assert any(
        line.startswith('retinue_http_requests_total{method="GET",route="/health",status="200"} ') for line in lines
    )
    assert "retinue_http_requests_in_flight 1.0" in lines
    assert "retinue_serving 1.0" in lines
    assert "retinue_write_quorum 0.0" in lines


def test_metrics_record_request_durations() -> None:
    registry, requests = CollectorRegistry(), RequestMetrics()
    registry.register(requests)
    for status, duration_s in (200, 0.001), (200, 0.002), (404, 0.25), (200, 61.0):
        requests.count("/kv/{key}", "GET", status, duration_s)
    route = {"route": "/kv/{key}", "method": "GET"}
    name = "retinue_http_request_duration_seconds"
    limits = ("0.001", "0.1", "60.0", "+Inf")
    up_to = {limit: registry.get_sample_value(f"{name}_bucket", route | {"le": limit}) for limit in limits}
    assert up_to == {"0.001": 1, "0.1": 2, "60.0": 3, "+Inf": 4}
    assert registry.get_sample_value(f"{name}_count", route) == 4
    assert registry.get_sample_value(f"{name}_sum", route) == pytest.approx(61.253)
    assert registry.get_sample_value("retinue_http_requests_total", route | {"status": "200"}) == 3


def test_followers_are_in_the_metrics(cluster: Cluster) -> None:
    text = cluster.leader("GET", "/metrics").body.decode()
    assert 'retinue_follower_lag_versions{follower="follower2"} ' in text
    assert 'retinue_follower_state{follower="follower1",state="live"} 1.0' in text


def test_promotion(own_cluster: Cluster) -> None:
    follower = own_cluster.followers[1]
    version = own_cluster.leader("PUT", "/kv/a?w=all", {"value": 1}).json()["version"]
    response = follower("POST", "/promote", {"accept_loss": False})
    assert response.status == 200
    assert response.json()["role"] == "leader"
    assert follower("GET", "/leader").status == 200
    assert follower("GET", "/kv/a").json()["version"] == version
    assert follower("PUT", "/kv/a", {"value": 2}).json()["epoch"] > 1


@pytest.mark.parametrize("body", [{"accept_loss": 1}, {"accept_loss": None}, {"force": True}, []])
def test_bad_promotions(cluster: Cluster, body: object) -> None:
    assert cluster.followers[0]("POST", "/promote", body).status == 422
    assert cluster.leader("GET", "/leader").status == 200


def test_openapi_has_the_members_and_limits_of_the_node(cluster: Cluster, alone: Served) -> None:
    response = cluster.leader("GET", "/openapi.json")
    assert response.headers["Content-Type"] == "application/json"
    assert response.json()["openapi"] == "3.1.0"
    allowed = settings_in(response.json())
    assert allowed["write_quorum"]["maximum"] == 2
    assert [choice.get("properties", {}).keys() for choice in allowed["links"]["anyOf"]] == [
        {"follower1", "follower2"},
        set(),
    ]
    assert allowed["cut"]["items"]["enum"] == ["follower1", "follower2"]
    allowed = settings_in(cluster.followers[0]("GET", "/openapi.json").json())
    assert allowed["cut"]["items"]["enum"] == ["leader", "follower2"]
    allowed = settings_in(alone("GET", "/openapi.json").json())
    assert (allowed["write_quorum"]["maximum"], allowed["cut"]["maxItems"]) == (0, 0)


def test_openapi_has_the_batch_limit(start_leader: StartLeader) -> None:
    served = start_leader(batch_limit=3)
    described = served("GET", "/openapi.json").json()["components"]["schemas"]["BatchBody"]
    assert described["properties"]["writes"]["maxItems"] == 3


def test_openapi_names_members_to_readers_only(secured: Secured) -> None:
    for role, visible in ((None, False), ("wrong", False), ("read", True), ("admin", True)):
        response = secured(role, "GET", "/openapi.json")
        assert response.status == 200
        assert ("maximum" in settings_in(response.json())["write_quorum"]) is visible
