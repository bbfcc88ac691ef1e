"""The page at /docs, on real nodes."""

import json
import os
import re
import subprocess

import pytest
from playwright.sync_api import expect

from tests.server.http.test_examples import FOR_A_FOLLOWER, WITH_PLACEHOLDERS, nodes  # noqa: F401 - a fixture
from tests.server.http.test_openapi import OPERATIONS
from tests.serving import Cluster
from tests.waiting import wait_until

EXPECTED_MESSAGES = re.compile("the server responded with a status of|escaping deep link whitespace")
"""The browser logs each error status, and Swagger UI each link to an operation with an underscore in its id."""


class Route:
    """The opened form of one route."""

    def __init__(self, page, name):
        self.block = page.locator(f".opblock[id$='-{OPERATIONS[name]['operationId']}']")
        self.status = self.block.locator(".live-responses-table tbody .response-col_status")
        self.body = self.block.locator(".live-responses-table .highlight-code")
        if "is-open" not in self.block.get_attribute("class"):
            self.block.locator(".opblock-summary-control").click()

    def execute(self, body=None, **parameters):
        for name, text in parameters.items():
            field, unfold = self.block.locator(f"[data-param-name={name}] input"), self.block.locator(".unfold")
            field.or_(unfold).first.wait_for()
            if not field.count():
                unfold.click()
            field.fill(text)
        if body is not None:
            self.block.locator("textarea").fill(json.dumps(body))
        self.block.get_by_role("button", name="Execute").click()
        return self

    @property
    def command(self):
        return self.block.locator("pre.curl").text_content()

    def paste(self, directory=None, **variables):
        """Run the curl command in a shell, and return its output."""
        options = {"cwd": directory, "env": os.environ | variables, "timeout": 20}
        return subprocess.run(self.command, shell=True, capture_output=True, check=True, **options).stdout


@pytest.fixture
def visit(browser):
    """Opens pages that must use only the nodes, and log nothing unexpected."""
    context = browser.new_context(ignore_https_errors=True)
    messages, urls = [], []
    context.on("console", lambda message: messages.append(message.text))
    context.on("weberror", lambda error: messages.append(str(error.error)))
    context.on("request", lambda request: urls.append(request.url))

    def opened(url):
        page = context.new_page()
        page.goto(url)
        return page

    yield opened
    context.close()
    assert [text for text in messages if not EXPECTED_MESSAGES.search(text)] == []
    assert [url for url in urls if not url.partition("://")[2].startswith(("127.0.0.1:", "localhost:"))] == []


@pytest.fixture(scope="module")
def cluster(host):
    started = Cluster(host)
    yield started
    started.stop()


def test_a_student_finds_the_page_on_a_follower_and_writes_a_key_on_the_leader(cluster, visit):
    page = visit(f"{cluster.url(1)}/docs")
    expect(page.locator("#about")).to_contain_text("follower1")
    expect(page.locator(".opblock-summary-path").first).to_have_text("/set")
    expect(Route(page, "POST /set").execute().status).to_have_text("403")
    page.get_by_role("link", name="Try it on the leader").click()
    expect(page.locator(".opblock.is-open .opblock-summary-path")).to_have_text("/set")
    expect(Route(page, "POST /set").execute().status).to_have_text("200")
    read = Route(page, "GET /get/{key}").execute()
    expect(read.body).to_contain_text('"value": "blue"')
    assert read.command == f"curl {cluster.url(0)}/get/color"
    cluster.leader("PUT", "/kv/color", {"value": 2**63 - 1}).checked()
    expect(read.execute().body).to_contain_text(str(2**63 - 1))

    page.set_viewport_size({"width": 390, "height": 844})
    assert page.evaluate("document.documentElement.scrollWidth") == 390
    page.get_by_role("link", name="Live page").click()
    with page.expect_popup() as tab:
        page.get_by_role("link", name="API", exact=True).click()
    expect(tab.value.locator("#about")).to_contain_text("the leader")


def test_the_body_and_execute_are_on_the_first_screen_and_options_unfold(cluster, visit):
    page = visit(f"{cluster.url(0)}/docs")
    write = Route(page, "POST /set")
    expect(write.block.locator("textarea")).to_be_in_viewport(ratio=1)
    expect(write.block.get_by_role("button", name="Execute")).to_be_in_viewport(ratio=1)
    expect(write.execute(ttl="3600").status).to_have_text("200")
    assert "/set?ttl=3600" in write.command
    write.block.locator(".opblock-summary-control").click()
    expect(write.block.locator("textarea")).to_have_count(0)
    expect(Route(page, "POST /set").block.locator("[data-param-name=ttl] input")).to_have_value("3600")


def test_a_change_of_the_cluster_is_sent_only_after_a_confirmation(cluster, visit):
    page = visit(f"{cluster.url(0)}/docs")
    page.once("dialog", lambda dialog: dialog.dismiss())
    change = Route(page, "PATCH /config").execute({"write_quorum": 1})
    expect(change.block).to_contain_text("The request was not sent.")
    assert cluster.leader("GET", "/config").json()["write_quorum"] == 2
    page.once("dialog", lambda dialog: dialog.accept())
    expect(change.execute().status).to_have_text("200")
    assert cluster.leader("GET", "/config").json()["write_quorum"] == 1
    cluster.leader("PATCH", "/config", {"write_quorum": 2}).checked()


def test_with_tls_and_a_token_the_commands_work_as_pasted_and_do_not_show_the_token(nodes, visit, tmp_path):  # noqa: F811
    token, ca = nodes.access(0).values()
    (tmp_path / "ca.pem").write_text(ca)
    url = nodes.url(0).replace("127.0.0.1", "localhost")
    page = visit(f"{url}/docs")
    expect(page.locator("#with-token")).to_be_visible()
    expect(page.locator("#with-ca")).to_be_visible()
    key, value = "a/../b c?'é", "it's $HOME `id` \\ !"
    write = Route(page, "PUT /kv/{key}").execute({"value": value}, key=key, w="majority")
    expect(write.status).to_have_text("401")
    receipt = json.loads(write.paste(tmp_path, RETINUE_TOKEN=token))
    assert (receipt["key"], receipt["value"]) == (key, value)

    page.get_by_role("button", name="Authorize", exact=True).click()
    page.locator(".modal-ux input").fill(token)
    page.locator(".modal-ux .authorize").click()
    page.locator(".modal-ux .btn-done").click()
    head = Route(page, "HEAD /kv/{key}").execute(key=key)
    expect(head.status).to_have_text("200")
    assert head.paste(tmp_path, RETINUE_TOKEN=token).startswith(b"HTTP/1.1 200")
    assert url in head.command
    assert token not in page.locator("body").inner_text()
    assert page.context.storage_state() == {"cookies": [], "origins": []}


def test_endless_and_large_responses_are_cut_off(start_leader, visit):
    node = start_leader()
    node("PUT", "/kv/large", {"value": "x" * 500_000}).checked()
    page = visit(f"{node.http.url}/docs")
    watch = Route(page, "GET /watch").execute(prefix="color", since=str(node.last_version))
    node("PUT", "/kv/color", {"value": "blue"}).checked()
    backup = Route(page, "GET /backup").execute()
    expect(backup.body).to_contain_text("only the first 50,000 characters")
    assert len(backup.body.text_content()) < 51_000
    expect(watch.body).to_contain_text("only the first 5 seconds")
    expect(watch.body).to_contain_text('"value":"blue"')
    wait_until(lambda: node.http.app.metrics.in_flight == 0, "the page has closed the stream")


@pytest.mark.slow
def test_the_address_cannot_load_another_document(cluster, visit):
    other = f"{cluster.url(0)}/health"
    page = visit(f"{cluster.url(0)}/docs?url={other}&configUrl={other}")
    expect(page.locator(".opblock")).to_have_count(len(OPERATIONS))
    assert other not in page.evaluate("performance.getEntriesByType('resource').map((entry) => entry.name)")


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_every_example_can_be_sent_unchanged(nodes, visit):  # noqa: F811
    page = visit(f"{nodes.url(0)}/docs#token={nodes.access(0)['token']}")
    page.on("dialog", lambda dialog: dialog.accept())
    refused = WITH_PLACEHOLDERS | dict(zip(FOR_A_FOLLOWER, (401, 503), strict=True))
    for name in OPERATIONS:
        route = Route(page, name).execute()
        expect(route.status, name).to_have_text(str(refused.get(name, 200)))
        route.block.locator(".opblock-summary-control").click()
