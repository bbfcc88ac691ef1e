"""A *word* is a byte string as a backup's JSON has it: text if the bytes are UTF-8, and otherwise base64."""

import msgspec


class Binary(msgspec.Struct, gc=False):
    """Bytes that are not UTF-8."""

    base64: bytes


Word = str | Binary


def word_of(raw: bytes) -> Word:
    """Encode bytes for a backup: as text if they are UTF-8, and otherwise as `Binary`."""
    try:
        return raw.decode()
    except UnicodeDecodeError:
        return Binary(raw)


def raw_of(word: Word) -> bytes:
    """Decode a text or a `Binary` of a backup into its bytes."""
    return word.encode() if isinstance(word, str) else word.base64
