"""Requests as bytes, with each way of framing a body."""

HEAD = b"PUT /kv/limits HTTP/1.1\r\nHost: localhost\r\n"
BODY = b"\r\nUpgrade: h2c\r\n\r\n"
UPGRADE = b"Connection: Upgrade, HTTP2-Settings\r\nupgrade: h2c\r\nHTTP2-Settings: AAMAAABkAAQCAAAAAAIAAAAA\r\n"
CHUNKED = b"Transfer-Encoding: chunked\r\n\r\n"

# Requests, and the value that each of them stores.
REQUESTS = [
    (HEAD + b"Content-Type: a/b\r\n\r\n", b""),
    (b"\r\n\r\n" + HEAD + b"Content-Length: 1\r\n\r\na", b"a"),
    (HEAD + b"content-LENGTH:%b18 \r\n\r\n" % (b"0" * 5000) + BODY, BODY),
    (HEAD + UPGRADE + b"Content-Length: 18\r\n\r\n" + BODY, BODY),
    (HEAD + CHUNKED + b"3\r\n\r\n0\r\n4\r\n\r\n\r\n\r\n0\r\n\r\n", b"\r\n0\r\n\r\n"),
    (HEAD + UPGRADE + CHUNKED + b"12;x=y\r\n" + BODY + b"\r\n0\r\nIf-Match: *\r\n\r\n", BODY),
]
