"""Turns the tail calls of a compiled script into ordinary calls.

An error names the script's line. Our libraries are Lua functions, so `return redis.call(...)` would drop the stack
frame that knows the line. Redis's are C functions, which keep it.

The input is what `string.dump` of Lua 5.1 made in this process, never a client's bytes.
"""

import struct

_HEADER_BYTES = 12
_OPCODE_MASK, _REGISTER_MASK = 0x3F, 0x3FC0
_CALL, _TAILCALL, _RETURN = 28, 29, 30
_BOOLEAN, _NUMBER, _STRING = 1, 3, 4
_INT, _SIZE, _INSTRUCTION = struct.Struct("i"), struct.Struct("N"), struct.Struct("I")


def without_tail_calls(dump: bytes) -> bytes:
    """Return the dump of a function with its tail calls replaced by ordinary calls.

    Only the opcode changes: a tail call already asks for all results, and is followed by a return of them.
    """
    walker = _Walker(dump)
    walker.function()
    assert walker.at == len(dump)
    return bytes(walker.data)


class _Walker:
    def __init__(self, dump: bytes) -> None:
        self.data = bytearray(dump)
        self.at = _HEADER_BYTES

    def read(self, field: struct.Struct) -> int:
        number: int = field.unpack_from(self.data, self.at)[0]
        self.at += field.size
        return number

    def skip(self, count: int) -> None:
        self.at += count

    def function(self) -> None:
        self.skip(self.read(_SIZE) + 2 * _INT.size + 4)  # chunk name, first and last line, four counts
        size = self.read(_INT) * _INSTRUCTION.size
        self.code(memoryview(self.data)[self.at : self.at + size].cast("I"))
        self.skip(size)
        for _ in range(self.read(_INT)):
            self.constant()
        for _ in range(self.read(_INT)):
            self.function()
        self.skip(self.read(_INT) * _INT.size)  # line numbers
        for _ in range(self.read(_INT)):  # locals
            self.skip(self.read(_SIZE) + 2 * _INT.size)
        for _ in range(self.read(_INT)):  # upvalues
            self.skip(self.read(_SIZE))

    def code(self, instructions: memoryview) -> None:
        # The word after a long SETLIST is a number, not an instruction. No return follows it, as one does a tail call.
        for index, word in enumerate(instructions):
            if word & _OPCODE_MASK == _TAILCALL and instructions[index + 1] == (word & _REGISTER_MASK) | _RETURN:
                instructions[index] = word - _TAILCALL + _CALL

    def constant(self) -> None:
        kind = self.data[self.at]
        self.at += 1
        if kind == _STRING:
            self.skip(self.read(_SIZE))
        else:
            self.skip({_BOOLEAN: 1, _NUMBER: 8}.get(kind, 0))
