"""Lua's `cjson`. msgspec is the reference for valid JSON; `cjson` accepts more than that."""

import re

import hiredis
import msgspec

from tests.fuzz.lua import run, tokens_of, value_of

MODULES = {"tests.fuzz.lua"}
WORDS = [b"[" * 64, b"\\u00e9", b"\\ud83d\\ude00", b"null", b"true", b"false", b"0x1F", b"-inf", b"nan", b"1e999"]
OWN_ERROR = re.compile(r"ERR user_script:\d+: (Expected .* at character|Found too many nested|JSON parser does not)")


def seeds():
    values = (
        r"{1, -0.5, 1e300, true, false, cjson.null}",
        r"{a = {b = {}}, ['\0\b\f\n\r\t\\/\"'] = 'caf\195\169'}",
        "'text'",
    )
    return [*[run(f"return cjson.encode({value})") for value in values], b' [ "\\u20ac\\ud83d\\ude00" , 1E+2 ] ']


def check(data):
    try:
        expected = value_of(tokens_of(msgspec.json.decode(data), b"ouserdata: (nil)"))
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        expected = None
    try:
        tokens = run("return tokens(cjson.decode(ARGV[1]))", data)
    except hiredis.ReplyError as error:
        if expected is None and OWN_ERROR.match(str(error)):
            return
        raise
    assert expected in (None, value_of(tokens))
    if not {b"ninf", b"n-inf", b"nnan", b"n-nan"} & {*tokens}:
        again = run("return tokens(cjson.decode(cjson.encode(cjson.decode(ARGV[1]))))", data)
        assert value_of(again, digits=14) == value_of(tokens, digits=14)
