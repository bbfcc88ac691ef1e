"""Bytes in a backup: text if they are UTF-8, and otherwise base64."""

import msgspec


class Binary(msgspec.Struct, gc=False):
    """Bytes that are not UTF-8."""

    base64: bytes


Word = str | Binary


def word_of(raw: bytes) -> Word:
    """These bytes as a backup has them."""
    try:
        return raw.decode()
    except UnicodeDecodeError:
        return Binary(raw)


def raw_of(word: Word) -> bytes:
    """The inverse of `word_of`."""
    return word.encode() if isinstance(word, str) else word.base64
