"""The sandbox replies as Redis and Valkey do, and its pattern matcher finds what Lua's own does."""

import random
import re
from contextlib import closing
from pathlib import Path

import pytest
from lupa import lua51

from retinue.server.resp.lua import flags_of
from retinue.server.resp.protocol.replies import CommandError, bulk
from tests.server.resp.lua.lua_scripts import evaluate, new_clock, new_sandbox
from tests.server.resp.psync import REDIS, VALKEY, external_server, port_of
from tests.server.resp.serving import Raw

CASES = [
    *Path(__file__).with_name("lua_cases.txt").read_text(encoding="utf-8").splitlines()[1:],
    "\n\nreturn redis.call('incrby', 'n', 'x')",
    "local function f()\nreturn string.rep(nil)\nend\nreturn f()",
    "#!lua\n\nerror('third line')",
    "#!lua flags=no-writes,allow-stale\nreturn 1",
    "#!lua flags=\nreturn 1",
    "#!lua flags=quick\nreturn 1",
    "#!lua name=x\nreturn 1",
    "redis: #!python\nreturn 1",
    "#!lua",
]


@pytest.mark.slow(unless=["redis-server-2", "valkey-server-3"])
@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("program", [REDIS, VALKEY])
def test_replies_are_those_of_a_real_server(program: str, protocol: int, tmp_path: Path) -> None:
    sandbox = new_sandbox()
    mine, other = ("redis: ", "valkey: ") if program == REDIS else ("valkey: ", "redis: ")
    scripts = [case.removeprefix(mine) for case in CASES if not case.startswith(other)]
    with (
        external_server(program, tmp_path) as server,
        closing(Raw(port_of(server))) as two,
        closing(Raw(port_of(server))) as three,
    ):
        three("HELLO", 3)
        connections = {2: two, 3: three}

        def call(arguments: list[bytes], version: int) -> bytes:
            return connections[version](*arguments) + b"\r\n"

        different = []
        for script in scripts:
            theirs = connections[protocol]("EVAL", script, 1, "k", "a", "") + b"\r\n"
            ours = evaluate(sandbox, script, b"a", b"", keys=[b"k"], call=call, protocol=protocol)
            if program == VALKEY:  # it leaves out the script's hash
                ours = re.sub(rb"script: \w{40}, on", b"script: on", ours)
            theirs = theirs.replace(b"Invalid log level", b"Invalid debug level")  # Redis 8 has reworded this error.
            if ours != theirs:
                different.append((script, ours, theirs))
    assert not different, "\n".join(f"{script}\n  {ours}\n  {theirs}" for script, ours, theirs in different)


SEARCHES = b"""
local text, pattern, template, at = unpack(ARGV)
local function every()
  local all = {}
  for first, second in string.gmatch(text, pattern) do all[#all + 1] = first .. '/' .. tostring(second) end
  return unpack(all)
end
local out = {}
for _, search in ipairs{
  function() return string.find(text, pattern, at) end,
  function() return string.match(text, pattern, at) end,
  function() return string.gsub(text, pattern, template) end,
  function() return string.gsub(text, pattern, function(a, b) return b end, at) end,
  function() return string.gsub(text, pattern, {a = 'A', [1] = 2}) end,
  every,
} do
  for _, value in ipairs{pcall(search)} do out[#out + 1] = tostring(value) end
  out[#out + 1] = ';'
end
return table.concat(out, ' ')
"""
PIECES = [
    *rb"a a b . . %a %d %S %z %. % [ab] [^a] [a-c] []] [%]] [^ [ ] * * + + - - ? ^ $ ( ( ) ) () (a) (.-) (%w+)".split(),
    *rb"%1 %2 %0 %b() %baa %b %f[a] %f[%z] %f".split(),
    b"\0",
    b"\xff",
]


def test_patterns_match_as_in_lua() -> None:
    sandbox, rng = new_sandbox(), random.Random(1)
    plain = lua51.LuaRuntime(encoding=None)
    reference = plain.globals()[b"loadstring"](SEARCHES, b"@user_script")
    for _ in range(4000):
        args = (
            bytes(rng.choices(b"aaabb1() .]^$*-\0\xff", k=rng.randrange(9))),
            b"".join(rng.choices(PIECES, k=rng.randrange(6))),
            rng.choice([b"", b"x", b"%0%1", b"<%2>", b"%%%x", b"%"]),
            b"%d" % rng.randrange(-3, 8),
        )
        plain.globals()[b"ARGV"] = plain.table(*args)
        assert evaluate(sandbox, SEARCHES, *args) == bulk(reference()), args


def test_flags() -> None:
    assert flags_of(b"return 1") == flags_of(b"#!lua\nreturn 1") == frozenset()
    assert flags_of(b"#!lua flags=no-writes,allow-oom\r\nreturn 1") == {"no-writes", "allow-oom"}


def test_check_compiles_without_running() -> None:
    sandbox = new_sandbox()
    sandbox.check(b"#!lua\nwhile true do end", new_clock())
    with pytest.raises(CommandError, match=r"^ERR Error compiling script \(new function\): user_script:2: "):
        sandbox.check(b"#!lua\nreturn (", new_clock())
