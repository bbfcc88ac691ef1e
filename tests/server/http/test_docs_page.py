"""How a node serves the page of its API. `tests/browser/test_docs_page.py` uses the page."""

import gzip
import re
import subprocess
import sys

import pytest

from retinue.server.feed.assets import PAGE_HEADERS


def test_the_page_and_its_files_need_no_token(secured):
    page = secured(None, "GET", "/docs")
    assert page.headers["content-type"] == "text/html; charset=utf-8"
    assert page.headers.items() >= PAGE_HEADERS.items()
    files = re.findall(r'(?:src|href)="([^":]+\.(?:js|css))"', page.body.decode())
    assert [secured(None, "GET", file).status for file in files] == [200] * 4


def test_the_index_links_the_page_and_reports_what_a_client_needs(alone, secured):
    index = alone("GET", "/").json()
    assert (index["links"]["docs"], index["needs_token"], index["needs_ca"]) == ("/docs", False, False)
    assert secured(None, "GET", "/").json()["needs_token"]


@pytest.mark.parametrize("path", ["/redoc", "/docs/"])
def test_other_usual_addresses_lead_to_the_page(alone, path):
    response = alone("GET", path)
    assert (response.status, response.headers["location"]) == (307, "/docs")


def test_swagger_ui_is_compressed_for_a_client_that_allows_it(alone):
    plain = alone("GET", "/docs/swagger-ui.css")
    compressed = alone("GET", "/docs/swagger-ui.css", None, {"Accept-Encoding": "gzip, br"})
    assert (plain.headers["content-encoding"], compressed.headers["content-encoding"]) == (None, "gzip")
    assert gzip.decompress(compressed.body) == plain.body


@pytest.mark.parametrize("name", ["oauth2-redirect.html", "../__init__.py", "missing.js"])
def test_no_other_file_of_the_package_is_served(alone, name):
    assert alone("GET", f"/docs/{name}").status == 404


def test_serving_swagger_ui_does_not_import_flask():
    program = (
        "import sys, retinue.server.process; from retinue.server.http import docs; docs._read('swagger-ui.css'); "
        "sys.exit('flask' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", program], check=True)
