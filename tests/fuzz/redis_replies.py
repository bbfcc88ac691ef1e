"""The replies that `retinue restore` reads from a Redis server. hiredis is the reference."""

from types import SimpleNamespace

import hiredis

from retinue.server.backup.format import BackupError
from retinue.server.backup.importing.connection import Connection, ErrorReply
from retinue.server.backup.importing.url import parse_url
from retinue.server.resp.protocol import replies
from tests.fuzz.packets import reader_of, splits

MODULES = {"retinue.server.backup.importing.connection"}
WORDS = [b"\r\n", b"*1\r\n" * 64, b"$-1\r\n", b"*-1\r\n", b"$0\r\n\r\n", b"4294967296", b"9223372036854775807"]
URL = parse_url("redis://source", {})


def seeds():
    scan = replies.array([replies.text("0"), replies.strings(["color", "two\r\nlines", ""])])
    return [
        replies.OK,
        replies.integer(-2),
        replies.error(replies.WRONG_TYPE),
        replies.bulk(bytes(range(256))),
        scan,
        replies.array([scan, replies.NULLS[2], replies.ONE, replies.array([]), replies.NO_LIST[2]]),
        replies.mapping(3, {"proto": replies.integer(3)}),
    ]


def check(data):
    whole = first_reply([data])
    for packets in splits(data):
        assert first_reply(packets) == whole
    if whole is not BackupError:  # hiredis allocates whatever a count announces, so it gets only complete replies.
        reference = hiredis.Reader(replyError=ErrorReply)
        reference.feed(data)
        try:
            expected = reference.gets()
        except hiredis.ProtocolError:
            return  # We are more lenient about numbers.
        assert comparable(whole) == comparable(expected)


def comparable(reply):
    """hiredis decodes the text of an error in another way, and we read a null array as an empty one."""
    if isinstance(reply, list):
        return [comparable(each) for each in reply] or None
    return ErrorReply if isinstance(reply, ErrorReply) else reply


def first_reply(packets):
    """The reply in these packets, or `BackupError`."""
    socket = SimpleNamespace(sendall=len, makefile=lambda *_: reader_of(packets))
    try:
        return Connection(URL, socket).attempt(b"PING")
    except BackupError:
        return BackupError
