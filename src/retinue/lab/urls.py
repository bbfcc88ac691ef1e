"""Parsing of user-supplied URLs. Credentials are split off here, so that none are mistaken for a host or path."""

import re
from urllib.parse import SplitResult, urlsplit

from retinue.errors import SettingsError
from retinue.plumbing.redaction import has_misplaced_token, redact_arguments


def refusal(option: str, url: str, remedy: str) -> SettingsError:
    """The error for a URL that cannot be used. It quotes the URL without its secrets."""
    return SettingsError(f"{option}={redact_arguments([url])[0]} is not allowed: {remedy}")


def _ambiguous(option: str, url: str) -> SettingsError:
    return refusal(option, url, "percent-encode special characters in it, such as %2F for / and %40 for @.")


def _split_credentials(option: str, url: str) -> tuple[str, str, str]:
    """Split a URL into scheme with slashes, credentials, and the rest. Raises `SettingsError` if ambiguous."""
    scheme = re.match(r"[A-Za-z][\w+.-]*://", url)
    start = scheme[0] if scheme else ""
    credentials, _, rest = url.removeprefix(start).rpartition("@")
    if re.search(r"[/?#]", credentials):
        raise _ambiguous(option, url)
    return start, credentials, rest


def http_url(option: str, url: str) -> str:
    """Strip the credentials from a URL, for a server that is sent none. Raises `SettingsError`."""
    scheme, _, rest = _split_credentials(option, url.strip())
    if redact_arguments([scheme + rest]) != [scheme + rest]:
        raise refusal(option, url, "give an address such as http://127.0.0.1:8000, and a token in RETINUE_TOKEN.")
    return scheme + rest


def http_urls(option: str, text: str) -> tuple[str, ...]:
    """Split comma-separated URLs, and strip the credentials of each. A password may contain commas too."""
    try:
        urls: list[str] = []
        for part in re.split(r"(?i),\s*(?=https?://)", text):
            scheme, credentials, _ = _split_credentials(option, part.strip())
            if "," in credentials and (not scheme or re.search(r"@|:\d+,", credentials)):
                raise _ambiguous(option, text)
            urls += http_url(option, part).split(",")
    except SettingsError:
        remedy = "give addresses such as http://127.0.0.1:8001,http://127.0.0.1:8002, and a token in RETINUE_TOKEN."
        raise refusal(option, text, remedy) from None
    return tuple(url.strip() for url in urls if url.strip())


def database_url(option: str, url: str) -> SplitResult:
    """The parts of a URL that may have credentials. Raises `SettingsError` unless it is clear where they end."""
    # An @ in a query that follows a path, as in /shop?user=me@example, does not end credentials.
    with_query = re.match(r"([\w+.-]+://(?:[^/?#@]*@)?[^/?#@]*/[^?#@:]*)(\?\w+=.*)", url)
    location, query = with_query.groups() if with_query else (url, "")
    scheme, credentials, rest = _split_credentials(option, location)
    if not url.isprintable():
        raise _ambiguous(option, url)
    if has_misplaced_token(rest.partition("/")[0]):
        raise refusal(option, url, "put an @ between the token and the host.")
    try:
        parts = urlsplit(scheme + rest + query, allow_fragments=False)
    except ValueError:
        raise refusal(option, url, "correct its host.") from None
    return parts._replace(netloc=f"{credentials.replace('@', '%40')}@{parts.netloc}") if credentials else parts
