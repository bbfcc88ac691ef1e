"""HTTP responses as servers and proxies really send them."""

OK = b"HTTP/1.1 200 OK\r\n"
SIZED = OK + b"Content-Length: 2\r\nETag: 7\r\n\r\nhi"
NO_CONTENT = b"HTTP/1.1 204 No Content\r\n\r\n"
EARLY_HINTS = b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n"
CHUNKS = b"Transfer-Encoding: chunked\r\n\r\n1\r\nh\r\n1\r\ni\r\n"
LENGTH = b"Content-Length: 2\r\n"

# Each with whether its connection may be used again.
IRREGULAR = {
    "folded": (OK + b"Policy: a;\r\n\tb\r\n" + LENGTH + b"\r\nhi", True),
    "folded by nginx": (OK + LENGTH + b"Policy: \n    a;\n    b\n  \r\n\r\nhi", True),
    "folded length": (OK + b"Content-Length:\r\n 2\r\n\r\nhi", True),
    "after an interim response": (b"HTTP/1.1 100 Continue\n\n" + OK + LENGTH * 2 + b"\r\nhi", True),
    "line feeds": (SIZED.replace(b"\r", b""), True),
    "control character": (OK + b"Note: a\x01b\r\n" + LENGTH + b"\r\nhi", True),
    "odd name": (OK + b"X(a): b\r\n" + LENGTH + b"\r\nhi", True),
    "no field": (OK + LENGTH + b"Policy: a;\nb c\r\n\r\nhi", True),
    "wide status line": (SIZED.replace(b" 200", b"  200"), True),
    "same length twice": (OK + LENGTH * 2 + b"\r\nhi", True),
    "list of lengths": (OK + b"Content-Length: 2, 2\r\n\r\nhi", True),
    "two lengths": (OK + LENGTH + b"Content-Length: 9\r\n\r\nhi", False),
    "length beside chunks": (OK + b"Content-Length: 9\r\n" + CHUNKS + b"0\r\n\r\n", False),
    "length beside identity": (OK + b"Transfer-Encoding: identity\r\n" + LENGTH + b"\r\nhi", True),
    "padded chunk size": (OK + b"Transfer-Encoding: chunked\r\n\r\n2 \r\nhi\r\n0\r\n\r\n", True),
}
