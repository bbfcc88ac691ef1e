"""The URL of the source. No error quotes any of it: in a malformed URL, every part may belong to the password."""

import os
import re
import ssl
from collections.abc import Mapping
from dataclasses import dataclass, field
from urllib.parse import parse_qsl, unquote_to_bytes, urlsplit

from retinue.errors import SettingsError
from retinue.plumbing.redaction import has_misplaced_token

DEFAULT_PORT = 6379
PASSWORD_VARIABLES = ("REDISCLI_AUTH", "VALKEYCLI_AUTH")

_USES_TLS = {"redis": False, "valkey": False, "rediss": True, "valkeys": True}
_MALFORMED = (
    "The URL is malformed: write redis://HOST, or in full rediss://USER:PASSWORD@HOST:PORT. Percent-encode the "
    "characters / ? # [ ] of a password, or put it into REDISCLI_AUTH."
)


@dataclass(frozen=True)
class SourceUrl:
    """The address, credentials and TLS options of the server to import. `str` gives only the address."""

    host: str
    port: int
    credentials: tuple[bytes, ...] = field(repr=False)
    """The arguments of `AUTH`, if any."""
    tls: ssl.SSLContext | None
    names_database: bool

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def is_url(text: str) -> bool:
    """Whether an argument was meant as a URL rather than as a file."""
    return bool(re.search(r":/|:.*@|@.*:", text)) and not os.path.exists(text)  # noqa: PTH110 - never raises


def parse_url(text: str, environ: Mapping[str, str]) -> SourceUrl:
    """Parse a URL as redis-cli or redis-py takes it. Raises `SettingsError`."""
    try:
        url = urlsplit(text.strip())
        port = url.port or DEFAULT_PORT
        host = (url.hostname or "").encode("idna").decode()
    except ValueError:
        raise SettingsError(_MALFORMED) from None
    if url.scheme not in _USES_TLS or not host or not re.fullmatch(r"/?\d*/?", url.path):
        raise SettingsError(_MALFORMED)
    if "@" in url.query or url.fragment or has_misplaced_token(url.netloc):
        raise SettingsError(_MALFORMED)
    options = dict(parse_qsl(url.query))
    other_password = next(filter(None, [options.get("password"), *map(environ.get, PASSWORD_VARIABLES)]), "")
    user = unquote_to_bytes(os.fsencode(url.username or "")) or os.fsencode(options.get("username", ""))
    password = unquote_to_bytes(os.fsencode(url.password or "")) or os.fsencode(other_password)
    if not password and url.password is None:  # For redis-cli, a lone word is the password.
        user, password = b"", user
    credentials = (user, password) if user else (password,) if password else ()
    tls = _tls_context(options) if _USES_TLS[url.scheme] else None
    return SourceUrl(host, port, credentials, tls, bool(url.path.strip("/")) or "db" in options)


def _tls_context(options: Mapping[str, str]) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    is_unchecked = options.get("ssl_cert_reqs", "").lower() in ("none", "cert_none")
    context.check_hostname = not is_unchecked and options.get("ssl_check_hostname", "").lower() not in ("false", "0")
    if is_unchecked:
        context.verify_mode = ssl.CERT_NONE
    option = "ssl_ca_certs"
    try:
        if option in options:
            context.load_verify_locations(options[option])
        else:
            context.load_default_certs()
        option = "ssl_certfile or ssl_keyfile"
        if "ssl_certfile" in options:
            context.load_cert_chain(options["ssl_certfile"], options.get("ssl_keyfile"))
    except OSError as error:
        raise SettingsError(f"The URL's {option} cannot be loaded ({error.strerror}): give a PEM file.") from None
    return context
