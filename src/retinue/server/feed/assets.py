"""Static files of the live page and of the API's page, and the response headers that they are served with."""

from pathlib import Path

PAGE = Path(__file__).with_name("page")

PAGE_HEADERS = {
    "content-security-policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "referrer-policy": "no-referrer",
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
}
"""The security headers of the pages: a page loads nothing from other origins, and no other may embed or read it."""
