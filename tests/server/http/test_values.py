"""Strict JSON parsing, and conversion between JSON values and stored bytes."""

import json
import math

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from retinue.core.entries import Encoding
from retinue.errors import BadRequest, InvalidValue
from retinue.server.http.responses import encode_json
from retinue.server.http.values import DEPTH_LIMIT, json_from_stored, parse_json, stored_from_json

JSON_VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(), inner, max_size=4),
    max_leaves=12,
)


def nested(levels: int) -> object:
    value: object = []
    for _ in range(levels - 1):
        value = [value]
    return value


def round_trip(body: bytes) -> object:
    """The value that a client reads back after storing this body."""
    document = parse_json(body)
    assert isinstance(document, dict)
    value, encoding = json_from_stored(*stored_from_json(document["value"]))
    assert encoding is msgspec.UNSET
    return json.loads(encode_json({"value": value}))["value"]


@given(JSON_VALUES)
def test_a_value_reads_back_as_it_was_sent(value: object) -> None:
    body = json.dumps({"value": value}).encode()
    assert round_trip(body) == json.loads(body)["value"]


@given(JSON_VALUES)
def test_a_value_reads_back_with_the_same_types(value: object) -> None:
    returned = round_trip(json.dumps({"value": value}, ensure_ascii=False).encode())
    assert json.dumps(returned) == json.dumps(json.loads(json.dumps(value)))


@pytest.mark.parametrize(
    "number",
    ["0", "-0", "9007199254740993", "18446744073709551616", "1" + "0" * 400, "0.1", "1e308", "-1.5e-300", "5e-324"],
)
def test_numbers_keep_their_value(number: str) -> None:
    assert round_trip(b'{"value":%s}' % number.encode()) == json.loads(number)


@given(JSON_VALUES)
def test_compact_and_spaced_json_give_the_same_document(value):
    spaced = json.dumps({"value": value}), json.dumps({"value": value}, indent=1, ensure_ascii=False)
    for body in msgspec.json.encode({"value": value}), *map(str.encode, spaced):
        assert repr(parse_json(body)) == repr({"value": value})


def test_strings_are_stored_as_their_utf8_bytes() -> None:
    assert stored_from_json("gr\u00fcn\U0001f7e2") == ("gr\u00fcn\U0001f7e2".encode(), Encoding.RAW)


def test_other_values_are_stored_as_compact_text() -> None:
    assert stored_from_json({"a": [1, None, "\u00e9"]}) == ('{"a":[1,null,"\u00e9"]}'.encode(), Encoding.JSON)


CONFUSING_TEXT = st.text('"[]{}\\a', max_size=5)


@given(st.lists(st.tuples(st.booleans(), CONFUSING_TEXT, CONFUSING_TEXT), min_size=30, max_size=35))
def test_brackets_and_quotes_in_strings_do_not_count_as_nesting(levels):
    value = 1
    for is_list, before, after in levels:
        value = [before, value, after] if is_list else {before: value, f"{before}2": after}
    if len(levels) <= DEPTH_LIMIT:
        assert json.loads(stored_from_json(value)[0]) == value
    else:
        with pytest.raises(InvalidValue, match="nested deeper"):
            stored_from_json(value)


def test_binary_values_round_trip_as_base64() -> None:
    shown, encoding = json.loads(encode_json(json_from_stored(b"\xff\x00", Encoding.RAW)))
    assert (shown, encoding) == ("/wA=", "base64")
    assert stored_from_json(shown, encoding) == (b"\xff\x00", Encoding.RAW)


@pytest.mark.parametrize(
    ("value", "name"),
    [
        ("/wA", "base64"),
        ("/wA=", "hex"),
        (5, "base64"),
        ("\u00e9", "base64"),
        ("YWJj=", "base64"),
        ("YWJj====", "base64"),
        ("YWI=YWI=", "base64"),
        ("YWJj\n", "base64"),
    ],
)
def test_bad_base64_is_refused(value: object, name: str) -> None:
    with pytest.raises(InvalidValue):
        stored_from_json(value, name)


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b" ",
        b"{",
        b'{"value":1',
        b'{"value":1}x',
        b'{"value":1}{"value":2}',
        b'{"value":NaN}',
        b'{"value":Infinity}',
        b'{"value":-Infinity}',
        b'{"value":01}',
        b'{"value":.5}',
        b'{"value":+1}',
        b'{"value":1.}',
        b'{"value":0x10}',
        b"{'value':1}",
        b'{"value":1,}',
        b'{"value":"\x01"}',
        b'{"value":"\\x41"}',
        b'{"value":"\\ud8"}',
        b'{"value":"\xff"}',
        b'{"value":"\xed\xa0\x80"}',
        b'\xef\xbb\xbf{"value":1}',
        '{"value":1}'.encode("utf-16"),
        '{"value":\uff11}'.encode(),
        b'{"value":\x0b1}',
        b"\x00",
    ],
)
def test_invalid_json_is_a_bad_request(body: bytes) -> None:
    with pytest.raises(BadRequest) as caught:
        parse_json(body)
    assert caught.value.status == 400


@pytest.mark.parametrize(
    "body",
    [
        b'{"value":1,"value":2}',
        b'{"value": 1, "value": 1}\n',
        b'{"value":{"a":1,"\\u0061":2}}',
        b'[{"a":1,"a":1}]',
        b'{"value":' + b"9" * 5000 + b"}",
        b"[" * 100_000,
        b'{"a":' * 100_000,
    ],
)
def test_ambiguous_json_is_not_allowed(body: bytes) -> None:
    with pytest.raises(InvalidValue):
        parse_json(body)


@pytest.mark.parametrize(
    "body", [b'"\\ud800"', b'["\\udfff"]', b'{"\\ud800":1}', b"1e999", b"[-1e400]", json.dumps(nested(33)).encode()]
)
def test_values_that_cannot_round_trip_are_refused(body: bytes) -> None:
    with pytest.raises(InvalidValue):
        stored_from_json(parse_json(body))


def test_the_depth_limit_is_the_last_depth_allowed() -> None:
    value = nested(DEPTH_LIMIT)
    assert stored_from_json(value)[0] == json.dumps(value).encode()
    with pytest.raises(InvalidValue):
        stored_from_json([value])
    with pytest.raises(InvalidValue):
        stored_from_json({"a": value})


@given(st.binary(max_size=60) | st.text(alphabet='{}[]",:0123eE+-.\\u \ntruefalsn\u00e9', max_size=40).map(str.encode))
def test_any_bytes_either_round_trip_or_are_refused(body: bytes) -> None:
    try:
        stored, encoding = stored_from_json(parse_json(body))
    except BadRequest:
        return
    shown, _ = json_from_stored(stored, encoding)
    expected = json.loads(body)
    assert json.loads(encode_json(shown)) == expected
    assert not (isinstance(expected, float) and math.isinf(expected))


@given(st.binary())
def test_any_stored_bytes_round_trip_through_json(value: bytes) -> None:
    shown, encoding = json_from_stored(value, Encoding.RAW)
    name = None if encoding is msgspec.UNSET else encoding
    assert stored_from_json(msgspec.json.decode(encode_json(shown)), name) == (value, Encoding.RAW)
