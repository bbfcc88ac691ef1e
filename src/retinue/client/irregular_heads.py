"""Response heads that proxies send and `http.client` accepts, but httptools refuses."""

import re

_INTERIM_RESPONSES = re.compile(rb"([\r\n]|HTTP/\S+\s+1\d\d.*?\n\r?\n)*", re.DOTALL)
_STATUS_LINE = re.compile(rb"(HTTP/1\.[01])[ \t]+(\d{3})\s")
_END_OF_HEAD = re.compile(rb"\n\r?\n")
_FOLD = re.compile(rb"\r?\n[ \t]+")
_FIELD = re.compile(rb"^([\w!#$%&'*+.^`|~-]+):(.*)", re.MULTILINE)
_CONTROL_CHARACTER = re.compile(rb"[\x00-\x1f\x7f]")


def without_interim_responses(received: bytes) -> bytes:
    """Return the received bytes without the complete interim (1xx) responses at their start."""
    return _INTERIM_RESPONSES.sub(b"", received, count=1)


def normalize(received: bytes) -> bytes | None:
    """Rewrite the head of a response in the strict syntax, and keep what follows it. `None` if the head is incomplete.

    Interim responses are dropped. If the rest is not HTTP/1, it is returned unchanged. Otherwise folded lines are
    joined (RFC 9112, 5.2), and lines that are no header field are dropped.
    """
    response = without_interim_responses(received)
    if (end := _END_OF_HEAD.search(response)) is None:
        return None if b"HTTP/".startswith(response[:5]) else response
    if (status := _STATUS_LINE.match(response)) is None:
        return response
    unfolded = _FOLD.sub(b" ", response[: end.start()])
    pairs = [(name.lower(), _CONTROL_CHARACTER.sub(b" ", value).strip()) for name, value in _FIELD.findall(unfolded)]
    fields = dict(pairs)
    if lengths := [each.strip() for name, value in pairs if name == b"content-length" for each in value.split(b",")]:
        fields[b"content-length"] = lengths[0]
        if fields.get(b"transfer-encoding", b"").lower() != b"chunked":
            fields.pop(b"transfer-encoding", None)
        if b"transfer-encoding" in fields or not lengths[0].isdigit():
            del fields[b"content-length"]
        if set(lengths) != {fields.get(b"content-length")}:  # It is unclear where the next response would begin.
            fields[b"connection"] = b"close"
    lines = [b"%s %s " % status.groups(), *map(b": ".join, fields.items())]
    return b"\r\n".join(lines) + b"\r\n\r\n" + response[end.end() :]
