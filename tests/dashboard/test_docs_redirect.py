"""The dashboard's `/docs` leads to a node's page of the API, at an address that a browser reaches."""

from contextlib import closing

from retinue.plumbing.ports import free_ports
from tests.dashboard.test_process import dashboard
from tests.serving import Client, lone_leader


def get_docs(url, *options):
    with dashboard("--url", url, *options) as (port, _), closing(Client(port)) as client:
        return client("GET", "/docs")


def test_it_leads_to_the_leader_without_a_token(live):
    response = live.client("GET", "/docs")
    assert (response.status, response.headers["location"]) == (307, f"{live.cluster.url('leader')}/docs")


def test_only_a_dashboard_in_a_container_uses_the_advertised_address(host):
    port, own = free_ports(2)
    advertised = f"http://localhost:{port}"
    node = lone_leader(host, port=port, advertise_url=advertised)
    try:
        assert get_docs(node.http.url, f"--port={own}").headers["location"] == f"{node.http.url}/docs"
        published = get_docs(node.http.url, f"--port={own}", f"--published-port={own}")
        assert published.headers["location"] == f"{advertised}/docs"
    finally:
        host.stop(node)


def test_without_a_node_the_error_says_what_to_do():
    silent, own = free_ports(2)
    response = get_docs(f"http://127.0.0.1:{silent}", f"--port={own}")
    assert response.status == 503
    assert "start one" in response.json()["detail"]
