"""What the targets of Lua's libraries share: a sandbox whose coverage the fuzzer sees, and Lua's values in Python."""

from collections import defaultdict

import hiredis

from retinue.node.limits import StepLimits
from retinue.plumbing.settings import Settings
from retinue.server.resp.lua import Sandbox
from tests.server.resp.lua.lua_scripts import evaluate

# Adds a line hook to the sandbox's count hook. The result lists the jumps between lines since its last call.
_TRACE = b"""
local sethook, next, unpack, jumps, last, counting = debug.sethook, next, unpack, {}, 0
local function trace(_, line)
  if line then jumps[last * 1000 + line], last = true, line else counting() end
end
function debug.sethook(hook, _, count)
  if not count then return sethook(hook) end
  counting = hook
  sethook(trace, "l", count)
end
return function()
  local list = {}
  for jump in next, jumps do list[#list + 1] = jump end
  jumps = {}
  return unpack(list)
end
"""

# A script begins with this. `tokens(value)` lists a value, with "{" and "}" around the keys and items of a table.
_TOKENS = """
local function tokens(value, list)
  list = list or {}
  if type(value) == "table" then
    list[#list + 1] = "{"
    for key, item in pairs(value) do tokens(item, tokens(key, list)) end
    list[#list + 1] = "}"
  elseif type(value) == "number" then
    list[#list + 1] = string.format("n%.17g", value)
  else
    list[#list + 1] = (type(value) == "string" and "s" or "o") .. tostring(value)
  end
  return list
end
"""

# The fuzzer sees only Python. So each jump in Lua gets a function of its own, which is called after the script.
_unused_functions = [lambda: None for _ in range(2000)]
_functions = defaultdict(_unused_functions.pop)


class _TracedSandbox(Sandbox):
    def __setattr__(self, name, value):
        if name == "_lua":  # before the sandbox loads its modules
            self.take_jumps = value.execute(_TRACE)
        super().__setattr__(name, value)


_sandbox = _TracedSandbox(StepLimits(Settings()))


def run(script, *arguments):
    """The result of a script. Raises `hiredis.ReplyError`."""
    reader = hiredis.Reader()
    reader.feed(evaluate(_sandbox, _TOKENS + script, *arguments))
    for jump in _sandbox.take_jumps():
        _functions[jump]()
    if isinstance(reply := reader.gets(), hiredis.ReplyError):
        raise reply
    return reply


def value_of(tokens, digits=17):
    """The value with these tokens, as text in which equal values are equal. Numbers are rounded to these digits."""
    open_tables = [[]]
    for token in tokens:
        if token == b"{":
            open_tables.append([])
        elif token == b"}":
            items = open_tables.pop()
            fields = sorted(map("{}: {}".format, items[::2], items[1::2], strict=True))
            open_tables[-1].append(f"{{{', '.join(fields)}}}")
        else:
            open_tables[-1].append(f"{float(token[1:]) + 0.0:.{digits}g}" if token[:1] == b"n" else repr(token))
    return open_tables[0][0]


def tokens_of(value, null):
    """The tokens that Lua should have for a decoded value. `null` is the token of `None`."""
    if isinstance(value, list | dict):
        pairs = value.items() if isinstance(value, dict) else enumerate(value, 1)
        listed = [tokens_of(key, null) + tokens_of(item, null) for key, item in pairs]
        return [b"{", *[token for pair in listed if pair[-1] != b"onil" for token in pair], b"}"]
    if value is None or isinstance(value, bool):
        return [{None: null, True: b"otrue", False: b"ofalse"}[value]]
    return [b"s" + value.encode() if isinstance(value, str) else b"n" + repr(value).encode()]
