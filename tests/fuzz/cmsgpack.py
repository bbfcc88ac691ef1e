"""Lua's `cmsgpack`. msgspec is the reference for what JSON could express too."""

import re
from itertools import accumulate

import hiredis
import msgspec

from tests.fuzz.lua import run, tokens_of, value_of

MODULES = {"tests.fuzz.lua"}
WORDS = [b"\x91" * 64, b"\xdd\x7f\xff\xff\xff", b"\xca\x7f\x80\0\0", b"\xcb\0\0\0\0\0\0\0\1", b"\xcf\x80\0\0\0\0\0\0\0"]
OWN_ERROR = re.compile(r"ERR (user_script:\d+: (Missing bytes|Bad data format) in input|table index is (nil|NaN))")
PACKED_DEPTH = 16


def seeds():
    values = [
        "{0, 127, 128, 256, 65536, 2^32, -1, -33, -129, -32769, -2^31 - 1}",
        "{0.5, 0.1, 1e300, 2^-149, 1/0}",
        "{a = {true, false}, b = ('x'):rep(40), c = ('x'):rep(256)}",
        "{0, ('x'):rep(16):byte(1, 16)}",
        "{" + ", ".join(f"k{number} = 1" for number in range(16)) + "}",
        "{[2] = 1, [true] = {}}",
        "1, nil, 'several'",
    ]
    return [run(f"return cmsgpack.pack({value})") for value in values]


def check(data):
    try:
        decoded = msgspec.msgpack.decode(data)
        expected = value_of(tokens_of(decoded, b"onil")) if is_like_json(decoded) else None
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError, TypeError:  # The last: a map as a key.
        expected = None
    try:
        tokens = run("return tokens((cmsgpack.unpack(ARGV[1])))", data)
    except hiredis.ReplyError as error:
        if OWN_ERROR.match(str(error)) and (expected is None or may_repeat_a_key(decoded, data)):
            return
        raise
    assert expected in (None, value_of(tokens))
    if max(accumulate((token == b"{") - (token == b"}") for token in tokens)) <= PACKED_DEPTH:
        again = run("return tokens(cmsgpack.unpack(cmsgpack.pack((select(2, cmsgpack.unpack_one(ARGV[1]))))))", data)
        assert value_of(again) == value_of(tokens)


def may_repeat_a_key(decoded, data):
    """A repeated key may hide from the reference what we refuse."""
    return b"{" in msgspec.json.encode(decoded) and msgspec.msgpack.encode(decoded) != data


def is_like_json(value):
    """Redis refuses the types `bin` and `ext`, reads 64 bits as signed, and has other rules for equal keys."""
    if isinstance(value, dict):
        return all(isinstance(key, str) and is_like_json(item) for key, item in value.items())
    if isinstance(value, list):
        return all(map(is_like_json, value))
    return value < 1 << 63 if isinstance(value, int) else isinstance(value, str | float | None)
