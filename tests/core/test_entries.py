"""The mark of bytes that could pass for text."""

import pytest

from retinue.core.entries import Change, Encoding, Kind, encoding_of_bytes


@pytest.mark.parametrize(("value", "encoding"), [(b"abc", Encoding.BYTES), (b"\xff", Encoding.RAW)])
def test_only_valid_utf_8_needs_the_mark(value, encoding):
    assert encoding_of_bytes(value) == encoding


def test_a_retry_is_recognised_with_or_without_the_mark():
    marked, text = Change(Kind.PUT, "k", b"1", Encoding.BYTES), Change(Kind.PUT, "k", b"1")
    assert marked.unmarked() == text
    assert marked.fingerprint() == text.fingerprint() != Change(Kind.PUT, "k", b"1", Encoding.JSON).fingerprint()
