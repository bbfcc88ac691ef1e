"""Each intended difference between our server and h11, with its reason. Any other difference fails the comparison."""

import re

LIMIT_BYTES = 16_384
HIDDEN = b"hidden-from-h11-"

_TOKEN = rb"[-!#$%&'*+.^_`|~0-9A-Za-z]+"
_QUOTED = rb'"(?:[\t !#-\[\]-~]|\\[\t -~])*"'
_EXTENSIONS = rb"(?:;%b(?:=(?:%b|%b))?)*" % (_TOKEN, _TOKEN, _QUOTED)

# What we accept and h11 does not. Each pattern and its replacement turn a head into one that h11 reads alike.
ACCEPTED = {
    "RFC 9112, 3: a recipient may take several spaces in the request line for one": (
        rb"\A(\S+) +(\S+) +",
        rb"\1 \2 ",
    ),
    "RFC 9112, 3.2: Host does not affect the framing, so the application checks it": (
        rb"(?i)\n(host:)",
        rb"\n" + HIDDEN + rb"\1",
    ),
    "RFC 9110, 8.6: a length may have any number of digits, and h11 takes 20": (
        rb"(?i)(\ncontent-length:[ \t]*)0+(?=\d)",
        rb"\1",
    ),
    "RFC 9112, 6.3: if chunked is the last coding, it frames the body. The application refuses the others": (
        rb"(?i)(\ntransfer-encoding:)[^\r\n]*,(?=[ \t]*chunked[ \t]*\r\n)",
        rb"\1",
    ),
    "RFC 9110, 5.3: several lines of Transfer-Encoding are one list": (
        rb"(?is)\n(transfer-encoding:)(?=.*\ntransfer-encoding:)",
        rb"\n" + HIDDEN + rb"\1",
    ),
}

EMPTY_LINES = b"\r\n"
"""RFC 9112, 2.2: a server should ignore empty lines before a request. h11 refuses them."""

LONG_CHUNK_SIZE = re.compile(rb"(?:\r\n)?0{5}[0-9A-Fa-f]{16}")
"""RFC 9112, 7.1: a chunk size may have any number of digits. h11 takes 20, so it cannot judge what follows."""

BARE_LF = re.compile(rb"(?<!\r)\n")
"""RFC 9112, 2.2: a recipient need not take it for the end of a line. So we may still wait for the end of the head."""

# Heads that h11 accepts and we may refuse.
REFUSED_HEADS = {
    "RFC 9110, 9.1: a server need not know every method": rb"\A(?!(?:GET|HEAD|POST|PUT|PATCH|DELETE|OPTIONS) )",
    "RFC 9112, 3.2: a target is a path, or a URL with a path, and has no fragment": (
        rb"\A\S+ +(?! |(?:https?://[-.:\w]+)?/[^ #]* )"
    ),
    "RFC 9110, 15.6.6: a server may refuse a version": rb"\A\S+ +\S+ +(?! |HTTP/1\.[01]\r)",
    "RFC 9112, 2.2: a recipient may refuse a bare LF": BARE_LF,
    "RFC 9112, 5.2: a server may refuse a folded line": rb"\n[ \t]",
    "RFC 9110, 5.5: control characters are invalid in a field": rb"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]",
    "RFC 9110, 8.6: a recipient may refuse a repeated length": (
        rb"(?is)\ncontent-length:(?:[^\n]*,|.*\ncontent-length:)"
    ),
    "RFC 9110, 8.6: a recipient must prevent the overflow of a length": rb"(?i)\ncontent-length:[ \t]*0*[1-9]\d{18}",
    "RFC 9112, 6.1: a server may refuse codings that it does not know": (
        rb"(?is)\ntransfer-encoding:(?:[^\n]*,|.*\ntransfer-encoding:)"
    ),
    "RFC 9112, 6.1: the framing of HTTP/1.0 with Transfer-Encoding is faulty": (
        rb"(?is)\A[^\n]*HTTP/1\.0\r.*\ntransfer-encoding:"
    ),
    "RFC 9110, 5.5 allows a tab after a value. httptools refuses one after the framing, and no client sends it": (
        rb"(?i)\n(?:content-length|transfer-encoding):[^\n]*\t *\r"
    ),
    "RFC 9110, 5.4: a server may limit the size of a head": rb"(?s)\A.{%d}" % (LIMIT_BYTES + 1),
}

AMBIGUOUS = re.compile(rb"(?is)\A(?=.*\ncontent-length:)(?=.*\ntransfer-encoding:)")
"""RFC 9112, 6.1: a server may refuse a length beside chunks, and must close after it. h11 goes on."""

MAY_CLOSE = re.compile(rb"(?i)\nproxy-connection:|\A[^\n]* HTTP/(?!1\.1)\d\.\d\r")
"""RFC 9112, 9.5: a server may close at any time. Unlike h11, httptools may after this header, or another version."""

_STRICT_CHUNKS = re.compile(
    rb"(?:0*[1-9A-Fa-f][0-9A-Fa-f]*%b\r\n\r\n)*0+%b\r\n(?:%b:[\t -~]*\r\n)*\r\n" % (_EXTENSIONS, _EXTENSIONS, _TOKEN)
)
_FRAMING_TRAILER = re.compile(rb"(?i)\n(?:content-length|transfer-encoding|(?:proxy-)?connection|upgrade):")


def for_h11(head):
    """The head as h11 gets it."""
    for pattern, replacement in ACCEPTED.values():
        head = re.sub(pattern, replacement, head)
    return re.sub(rb"(\r?\n\r?\n)\Z", rb"\r\nhost: h11\1", head)


def combined(headers):
    """The headers by name. RFC 9110, 5.3: a recipient may join the lines of one name with commas and spaces."""
    names = {name for name, _ in headers}
    joined = {name: b",".join(value for each, value in headers if each == name) for name in names}
    return {name: re.sub(rb", *", b",", value) for name, value in joined.items()}


def may_refuse_head(head):
    return bool(AMBIGUOUS.search(head)) or any(re.search(pattern, head) for pattern in REFUSED_HEADS.values())


def may_refuse_chunks(framing):
    """Whether we may refuse a chunked body that h11 accepts, or what follows it. `framing` lacks the body's data.

    RFC 9112, 7.1 has the grammar of extensions and trailers, which h11 hardly checks, and 7.1.1 lets a server limit
    them. RFC 9110, 6.5.1 forbids trailers that control the framing or the connection.
    """
    return len(framing) > LIMIT_BYTES or not _STRICT_CHUNKS.fullmatch(framing) or bool(_FRAMING_TRAILER.search(framing))
