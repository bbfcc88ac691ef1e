"""Incremental parser of RESP requests.

A request is a line `*<number of arguments>`, then for each argument a line `$<size>` and its bytes; or it is an inline
command, a line of words quoted as in a shell. Anything else closes the connection with Redis's own error.
"""

import re

SHORT_INPUT_BYTES = 4096
INLINE_LIMIT_BYTES = 64 * 1024
ARGUMENTS_MAX = (1 << 31) - 1
ARGUMENT_OVERHEAD_BYTES = 64
BULK_MAX = 512 << 20
"""The longest argument that Redis takes."""

# Limits for unauthenticated clients, as in Redis.
UNAUTHENTICATED_ARGUMENTS_MAX = 10
UNAUTHENTICATED_BULK_MAX = 16_384

_ARRAY, _ZERO = b"*0"

# The sizes of nearly all arguments, by their header lines: a lookup is faster than parsing a number.
_SIZES = {b"$%d" % size: size for size in range(1000)}
_COUNTS = {b"*%d" % count: count for count in range(1, UNAUTHENTICATED_ARGUMENTS_MAX + 1)}
_SIZE_LINES = [b"$%d" % size for size in range(SHORT_INPUT_BYTES)]
_LINES_OF_REQUEST = {b"*%d" % count: 1 + 2 * count for count in range(1, 1000)}

# The first line of an HTTP request. Its method may be the name of a command.
_HTTP = re.compile(rb"\S+ \S+ HTTP/[0-9.]+\r?")
# The bytes with which an inline command may begin.
_INLINE_START = frozenset(b"\t\r\n") | frozenset(range(0x20, 0x7F))


class _Malformed(Exception):
    """The input is not a request. The message is Redis's error text."""


class Oversized(list[bytes]):
    """A request to refuse: an argument was above `bulk_limit`, and is empty here.

    A closed connection would not do, because libraries take it for an outage, and repeat the request for ever.
    """

    is_too_long = False
    """Whether the whole request was above `request_limit`, so that most of its arguments are missing here."""


class RequestParser:
    """Parses the requests of one connection."""

    def __init__(self, bulk_limit: int, request_limit: int) -> None:
        self.bulk_limit = bulk_limit
        """The maximum size of an argument."""
        self.request_limit = request_limit
        """The maximum size of a request."""
        self.unauthenticated = False
        """Whether the client has yet to authenticate, so that lower limits apply."""
        self.error = ""
        """The error message for malformed input. Once it is set, all further input is ignored."""
        self.foreign = ""
        """The name of another protocol that the client speaks, set with `error`. It gets no reply; nothing runs."""
        self.buffered_bytes = 0
        """The memory that the partial request takes; 0 only between requests."""
        # The partial request: its complete arguments and their bytes, how many are missing, and the start of the next
        # one, which cannot be parsed until `_needed` bytes of it have arrived.
        self._arguments: list[bytes] = []
        self._taken = 0
        self._missing = 0
        self._rest = bytearray()
        self._needed = 0
        self._skipped = 0  # how much of an oversized argument has yet to arrive

    def _measure(self) -> None:
        overhead_bytes = ARGUMENT_OVERHEAD_BYTES * len(self._arguments) + (1 if self._missing or self._skipped else 0)
        self.buffered_bytes = len(self._rest) + self._taken + overhead_bytes

    @property
    def missing_bytes(self) -> int:
        """How much of a partly received argument has yet to arrive."""
        return self._skipped or max(self._needed - len(self._rest), 0)

    def feed(self, data: bytes) -> list[list[bytes]]:
        """Add input, and return the requests that it completes."""
        if self.error:
            return []
        if self._skipped:
            data, self._skipped = data[self._skipped :], max(self._skipped - len(data), 0)
        elif self._rest:
            self._rest += data
            if len(self._rest) < self._needed:
                self._measure()
                return []
            data = bytes(self._rest)
            self._rest.clear()
        commands: list[list[bytes]] = []
        try:
            position = self._read(data, commands)
            if (left := len(data) - position) > 0:
                self._rest += data[position:]
            elif left:
                self._skipped = -left
            self._measure()
            if self.buffered_bytes > self.request_limit:
                self._arguments, self._taken = Oversized(self._arguments[:1]), 0
                self._arguments.is_too_long = True
        except _Malformed as problem:
            self.error = f"Protocol error: {problem}"
            self._arguments, self._taken, self._missing, self._skipped = [], 0, 0, 0
            self._rest.clear()
        self._measure()
        return commands

    def _read(self, data: bytes, commands: list[list[bytes]]) -> int:
        """Append the complete requests in `data` to `commands`; return the bytes consumed or to be skipped."""
        position, end, find, size_of = 0, len(data), data.find, _SIZES.get
        missing, arguments = self._missing, self._arguments
        begun = -self._taken  # where the bytes of the partial request would start
        self._needed = 0
        while position < end:
            if not missing and data[position] != _ARRAY:
                after = self._read_inline(data, position, commands)
                if not after:
                    break
                position = after
                continue
            line_end = find(b"\r\n", position)
            if line_end < 0:
                if end - position > INLINE_LIMIT_BYTES:
                    raise _Malformed(f"too big {'bulk' if missing else 'mbulk'} count string")
                break
            start = line_end + 2
            if not missing:
                line = data[position:line_end]
                missing = _COUNTS.get(line) or self._count(line)
                begun = position = start
                continue
            size = size_of(data[position:line_end])
            stop = start + (self._size(data[position:line_end]) if size is None else size)
            if size is None and stop - start > self.bulk_limit:
                arguments, begun, start = Oversized(arguments), begun + stop - start, stop
            elif stop + 2 > end:
                self._needed = stop + 2 - position
                break
            arguments.append(data[start:stop])
            position = stop + 2
            missing -= 1
            if not missing:
                commands.append(arguments)
                arguments = []
        self._taken = position - begun if arguments else 0
        self._missing, self._arguments = missing, arguments
        return position

    def _count(self, line: bytes) -> int:
        """Parse the argument count. Redis skips requests with a count of zero or less."""
        count = 0 if line[1:2] == b"-" and _number(line[2:]) > 0 else _number(line[1:])
        if not 0 <= count <= ARGUMENTS_MAX:
            raise _Malformed("invalid multibulk length")
        if self.unauthenticated and count > UNAUTHENTICATED_ARGUMENTS_MAX:
            raise _Malformed("unauthenticated multibulk length")
        return count

    def _size(self, line: bytes) -> int:
        if line[:1] != b"$":
            raise _Malformed(f"expected '$', got '{chr(line[0]) if line else chr(13)}'")
        size = _number(line[1:])
        if not 0 <= size <= BULK_MAX:
            raise _Malformed("invalid bulk length")
        if self.unauthenticated and size > UNAUTHENTICATED_BULK_MAX:
            raise _Malformed("unauthenticated bulk length")
        return size

    def _read_inline(self, data: bytes, position: int, commands: list[list[bytes]]) -> int:
        """Parse an inline command; return the position after it, or 0 if its line is incomplete."""
        if data[position] not in _INLINE_START:
            self._reject_foreign("TLS or another binary protocol")
        end = data.find(b"\n", position)
        if end < 0:
            if len(data) - position > INLINE_LIMIT_BYTES:
                raise _Malformed("too big inline request")
            return 0
        line = data[position:end]
        if _HTTP.fullmatch(line):
            self._reject_foreign("HTTP")
        arguments = split_line(line)
        if arguments is None:
            raise _Malformed("unbalanced quotes in request")
        if arguments:
            commands.append(arguments)
        return end + 1

    def _reject_foreign(self, protocol: str) -> None:
        self.foreign = protocol
        raise _Malformed("this is not the Redis protocol")


def whole_requests(data: bytes, limit_bytes: int = SHORT_INPUT_BYTES) -> list[list[bytes]] | None:
    """The requests, if `data` is within the limit and has only whole ones, with short arguments that lack a CRLF."""
    if len(data) > limit_bytes:
        return None
    lines = data.split(b"\r\n")
    requests, index, last = [], 0, len(lines) - 1
    while index < last:
        end = index + _LINES_OF_REQUEST.get(lines[index], 0)
        if not index < end <= last:
            return None
        arguments = lines[index + 2 : end : 2]
        index += 1
        for argument in arguments:
            if (size := len(argument)) >= SHORT_INPUT_BYTES or lines[index] != _SIZE_LINES[size]:
                return None
            index += 2
        requests.append(arguments)
    return None if lines[last] else requests


def first_chunk(data: memoryview, size_bytes: int, missing_bytes: int) -> bytes:
    """The part of `data` to parse next: `missing_bytes`, and at most `size_bytes` more.

    If possible it ends where a request seems to end, so that the rest can take a fast path.
    """
    end = missing_bytes + size_bytes
    chunk = bytes(data[:end])
    boundary = chunk.rfind(b"\r\n*", max(missing_bytes - 2, 0)) if len(data) > end else -1
    return chunk if boundary < 0 else chunk[: boundary + 2]


def first_line(data: memoryview, size_bytes: int, missing_bytes: int) -> bytes:
    """The part of `data` to parse next, never past the end of a request: the rest of an argument, or one line."""
    if missing_bytes:
        return bytes(data[:missing_bytes])
    line, end, _ = bytes(data[:size_bytes]).partition(b"\n")
    return line + end


def _number(text: bytes) -> int:
    """Parse an unsigned number as Redis does; -1 for anything else."""
    is_valid = text.isdigit() and len(text) < 19 and (text[0] != _ZERO or len(text) == 1)
    return int(text) if is_valid else -1


# --- inline commands ---

_WORD = re.compile(
    rb"""
    \s*(?:
        "((?:[^"\\]|\\.)*)"(?=\s|$)     # double quotes: escapes count
        | '((?:[^'\\]|\\.)*)'(?=\s|$)   # single quotes: only \' is an escape
        | ([^\s"']+)                    # a bare word
    )""",
    re.VERBOSE | re.DOTALL,
)
_ESCAPE = re.compile(rb"\\(?:x([0-9a-fA-F]{2})|(.))", re.DOTALL)
_LETTERS = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}


def split_line(line: bytes) -> list[bytes] | None:
    """The words of a line; `None` if its quotes do not match."""
    line = line.rstrip(b" \t\r\n\v\f\0")
    words: list[bytes] = []
    position = 0
    glued = False
    while position < len(line):
        found = _WORD.match(line, position)
        if found is None:
            return None
        double, single, bare = found.groups()
        if double is not None:
            word = _ESCAPE.sub(_unescape, double)
        elif single is not None:
            word = single.replace(b"\\'", b"'")
        else:
            word = bare
        # A quote may begin in the middle of a word, as in a shell.
        if glued and not line[found.start() : found.start() + 1].isspace():
            words[-1] += word
        else:
            words.append(word)
        glued = bare is not None
        position = found.end()
    return words


def _unescape(found: re.Match[bytes]) -> bytes:
    digits, letter = found.groups()
    return bytes.fromhex(digits.decode()) if digits is not None else _LETTERS.get(letter, letter)
