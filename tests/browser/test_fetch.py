"""The browser as an HTTP client of a node."""

from contextlib import closing

import pytest

from tests.server.http.client_steps import all_steps, check_responses, node_for_clients
from tests.server.http.real_clients import FETCH


@pytest.mark.parametrize("is_secured", [False, True], ids=["plain", "token and TLS"])
def test_a_page_of_the_node_can_use_its_routes(browser, host, tmp_path, is_secured):
    with (
        node_for_clients(host, tmp_path, is_secured) as (served, credentials),
        closing(browser.new_page(ignore_https_errors=True)) as page,
    ):
        page.goto(f"{served.http.url}/livez")
        steps = all_steps(credentials, can_chunk=False)  # Chromium streams an upload only over HTTP/2 or later.
        check_responses(served, steps, (page.evaluate(FETCH, ["", step._asdict()]) for step in steps))
