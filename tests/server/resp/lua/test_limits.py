"""Scripts that run away, catch the caps' errors, look for a way out or leave something behind."""

import logging
import random

import psutil
import pytest
from lupa import lua51

from retinue.server.resp.lua import Sandbox
from retinue.server.resp.lua.bytecode import without_tail_calls
from retinue.server.resp.lua.sandbox import SOURCE_LIMIT_BYTES
from retinue.server.resp.protocol.replies import CommandError, array, bulk
from tests.server.resp.lua.lua_scripts import evaluate, new_clock, new_sandbox

HEAP_BYTES = 16 << 20
TIME, MEMORY = b"CPU time", b"memory"
FOREVER = "function() while true do end end"
SPARSE = "local t = {" + ", ".join(f"[{2**power}] = 1" for power in range(30)) + "} "

# Without the caps each of these takes seconds, years, or all memory.
RUNAWAYS = [
    "while true do end",
    f"while true do pcall({FOREVER}) end",
    f"while true do xpcall({FOREVER}, {FOREVER}) end",
    f"xpcall(error, {FOREVER}) return 1",
    f"pcall({FOREVER}) return 1",
    "local function f() pcall(f) pcall(f) end f()",
    "local function f() xpcall(f, f) f() end f()",
    "local function f() return f() + 1 end while true do pcall(f) end",
    "while true do redis.call('echo', 1) end",
    "while true do redis.log(redis.LOG_DEBUG, 'x') end",
    "local s = 'x' while true do s = s .. s end",
    "local s = 'x' while true do pcall(function() s = s .. s end) end",
    "local t = {} while true do t[#t + 1] = {} end",
    "local t while true do t = {t} end",
    "local t = {} for i = 1, 1e9 do t[i] = i end",
    "local t = {} for i = 1, 1e9 do t[i] = 'x' .. i end",
    "pcall(string.rep, 'x', 1e10) return 1",
    "while true do string.rep('', 1e9) end",
    "local s = ('\\0'):rep(3e6) while true do local _ = s < s end",
    "local s = ('\\0'):rep(1000) " + "s = s .. s .. s .. s " * 6 + "while s <= s do end",
    "local s = '\\0' for _ = 1, 22 do s = s .. s string.find('', '.') end while s <= s do end",
    "local s = ('x'):rep(3e6) while true do local _ = s .. 'y' end",
    "local s = (' '):rep(3e6) .. 1 while true do local _ = s + s end",
    "local s = ('x'):rep(3e6) while true do s:upper() end",
    "local s = ('\\0'):rep(1e6) while true do string.format('%q', s) end",
    "local s = ('x'):rep(3e6) while true do redis.sha1hex(s) end",
    *(
        f"local s, t = (' '):rep(1e6) .. 1, {{}} for i = 1, 7000 do t[i] = s end {function}(unpack(t))"
        for function in ("string.char", "math.max", "bit.bor")
    ),
    "local t = {} for i = 1, 3000 do t[i] = 1e308 end while true do string.format(('%.99f'):rep(3000), unpack(t)) end",
    "string.find(('a'):rep(300), '.-.-.-.-.-b')",
    "string.match(('a'):rep(40), ('a?'):rep(40) .. ('a'):rep(40) .. 'b')",
    "string.find(('('):rep(1e6), '%b()')",
    "string.find(('a'):rep(1e6), '(a*)%1b')",
    "string.find(('a'):rep(2e6), ('a'):rep(1e6) .. 'b', 1, true)",
    "while true do string.find(('a'):rep(4e6), ('a'):rep(63) .. 'b', 1, true) end",
    "while true do string.find(('a'):rep(1e6), '[' .. ('b'):rep(1e5) .. ']') end",
    "string.gsub(('a'):rep(1e5), '', ('b'):rep(1e5))",
    "string.gsub(('a'):rep(1e5), '(b?)', ('%1'):rep(1e5))",
    f"string.gsub('a', 'a', {FOREVER})",
    f"string.gsub('a', 'a', setmetatable({{}}, {{__index = {FOREVER}}}))",
    "for _ in string.gmatch(('a'):rep(1e5), 'a*b') do end",
    "table.insert({}, -1e9, 1)",
    SPARSE + "while true do table.insert(t, 1, 1) end",
    SPARSE + "while true do table.remove(t, 1) end",
    "local s, t = ('\\0'):rep(1e6), {} for i = 1, 5000 do t[i] = s end table.sort(t)",
    "local t = {} for i = 1, 2e4 do t[i] = i end while true do table.sort(t, rawequal) end",
    "local t = {} for i = 1, 2e4 do t[i] = i / 7 end while true do table.concat(t) end",
    "local t = {} for i = 1, 1e4 do t[i] = '' end table.concat(t, ('x'):rep(1e6))",
    "local t = {} for _ = 1, 90 do t = {t, t} end cjson.encode(t)",
    "local s = ('\\0'):rep(4e6) while true do cjson.encode(s) end",
    "local s = '[' .. ('[],'):rep(1e6) .. '1]' while true do cjson.decode(s) end",
    "local s = '\"' .. ('a'):rep(3e6) .. '\"' while true do cjson.decode(s) end",
    "local s = ('1'):rep(2e6) while true do cjson.decode(s) end",
    "local t = {} for _ = 1, 90 do t = {t, t} end return t",
    "local s, t = ('\\n'):rep(5e5), {} for i = 1, 1e3 do t[i] = {big_number = s} end return t",
    "local t = {} for _ = 1, 16 do t = {t, t, t, t, t, t} end cmsgpack.pack(t)",
    "local s = '\\220\\255\\255' .. ('\\144'):rep(65535) while true do cmsgpack.unpack(s) end",
    "local t = {} for i = 1, 5e5 do t[i] = i end while true do table.maxn(t) end",
    "local t = {} for i = 1, 1e5 do t[i] = i end while true do table.sort(t) end",
    "local s = '\\0' while s <= s do s = #s < 3e7 and s .. s or s local _ = s:sub(-1e5) .. math.random() end",
    "local s = ('\\0'):rep(6e7) while s <= s do end",
    "local a return " + "a or " * 26000 + "function() end, (" + FOREVER + ")()",
]


@pytest.fixture(scope="module")
def sandbox() -> Sandbox:
    return new_sandbox(script_bytes=HEAP_BYTES, reply_bytes=4 << 20)


@pytest.mark.parametrize("script", RUNAWAYS, ids=lambda script: script[-60:])
def test_a_runaway_is_stopped(sandbox: Sandbox, script: str) -> None:
    assert b"Nothing was written" in evaluate(sandbox, script, clock=new_clock(0.06))
    assert evaluate(sandbox, "return redis.call('echo', 'well')") == bulk(b"well")


@pytest.mark.slow
@pytest.mark.parametrize("script", RUNAWAYS, ids=lambda script: script[-60:])
def test_a_runaway_of_a_reader_is_stopped(script: str) -> None:
    reply = evaluate(new_sandbox(), script, clock=new_clock(is_for_reader=True))
    assert TIME in reply or MEMORY in reply


@pytest.mark.parametrize(
    ("script", "advice"),
    [
        ("while true do end", b"step_limit_ms"),
        ("return ('x'):rep(2^25)", b"entry_limit_bytes"),
        ("local s = ('x'):rep(2^20) return {s, s, s, s, s}", b"entry_limit_bytes"),
        ("local s = ('x'):rep(2^22) pcall(redis.call, s, s, s, s, s)", b"entry_limit_bytes"),
        ("local t = {} t[1] = t return t", b"nested more than 100 deep"),
    ],
)
def test_the_error_names_the_cap(sandbox: Sandbox, script: str, advice: bytes) -> None:
    assert advice in evaluate(sandbox, script, clock=new_clock(0.3))


def test_a_write_token_gets_the_heap_that_a_reader_lacks() -> None:
    sandbox, script = new_sandbox(), "return #('x'):rep(2^20):rep(65)"
    assert b"memory: handle less data in it, or use a write token" in evaluate(
        sandbox, script, clock=new_clock(is_for_reader=True)
    )
    assert evaluate(sandbox, script) == b":%d\r\n" % (65 << 20)


def test_a_second_collection_frees_a_known_share_of_the_longest_concatenation() -> None:
    """`limits.lua` relies on this to distinguish a long string from a large table."""
    freed_kib = lua51.LuaRuntime().execute("""
        collectgarbage() collectgarbage('stop')
        local s = 'x' for _ = 1, 20 do s = s .. s end
        collectgarbage() local before = gcinfo() collectgarbage() return before - gcinfo()""")
    assert freed_kib == pytest.approx(1024 * 3 / 16, abs=4)


@pytest.mark.parametrize("count", [100_000, pytest.param(1_100_000, marks=pytest.mark.slow)])
def test_many_arguments_and_elements(count: int) -> None:
    words = [b"job:%d" % number for number in range(count)]
    reply = array([bulk(word) for word in words])
    script = """
        local all = cmsgpack.unpack(cmsgpack.pack(redis.call('lrange')))
        table.insert(all, 1, table.remove(all, 1))
        return table.concat(KEYS) == table.concat(all) and ARGV"""
    assert evaluate(new_sandbox(), script, *words, keys=words, call=lambda *_: reply, clock=new_clock(600)) == reply


@pytest.mark.parametrize("mib", [2, pytest.param(20, marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    "same",
    [
        "redis.call('echo', s .. redis.sha1hex(s)):sub(1, -41)",
        "cjson.decode(cjson.encode({s}))[1]",
        "cmsgpack.unpack(cmsgpack.pack(s))",
        "s:upper():reverse():lower():reverse()",
        "table.concat({string.format('%s', s:sub(1, 1024):rep(#s / 1024))})",
        "(s:gsub('\\n', '%0')):match('^(.*)$')",
    ],
)
def test_a_large_value_needs_a_few_times_its_size(same: str, mib: int) -> None:
    value = (b"x" * 1023 + b"\n") * (mib << 10)
    assert evaluate(new_sandbox(script_bytes=10 * len(value)), f"local s = ARGV[1] return {same}", value) == bulk(value)


def test_the_heap_goes_back_to_the_system() -> None:
    sandbox, before = new_sandbox(), psutil.Process().memory_info().rss
    script = "local t = {} for i = 1, 5e4 do t[i] = {unpack(ARGV)} end local s = 'x' for _ = 1, 25 do s = s .. s end"
    assert evaluate(sandbox, script, *[b""] * 80) == b"$-1\r\n"
    assert psutil.Process().memory_info().rss - before < 20 << 20


def test_the_hook_may_run_at_any_instruction_of_a_check() -> None:
    for delay in range(30):
        script = f"for i = 1, {delay} do end string.format('%s%s', ARGV[1], ARGV[1]) for i = 1, 500 do end return 1"
        assert evaluate(new_sandbox(), script, b"x" * 3000) == b":1\r\n", delay


def test_input_that_is_too_large(sandbox: Sandbox) -> None:
    huge = b"x" * (HEAP_BYTES + 1)
    assert MEMORY in evaluate(sandbox, "return 1", huge)
    assert MEMORY in evaluate(sandbox, "pcall(redis.call, 'get')", call=lambda *_: bulk(huge))
    with pytest.raises(CommandError, match="pass data as arguments"):
        sandbox.check(b" " * (SOURCE_LIMIT_BYTES + 1), new_clock())


def test_arguments_with_one_hash_count_as_time(sandbox: Sandbox) -> None:
    similar = [b"a" * 33 + b"aaa".join(bytes([digit]) for digit in b"%05d" % n) + b"a" * 47 for n in range(50_000)]
    assert TIME in evaluate(sandbox, "return 1", *similar, clock=new_clock(0.1))


def test_garbage_does_not_count_as_memory(sandbox: Sandbox) -> None:
    assert MEMORY not in evaluate(sandbox, "for i = 1, 20 do local _ = i .. ARGV[1] end", b"x" * 2**20)


# Each allocates in its own way, and keeps what it made.
ALLOCATORS = [
    "redis.call('get', i)",
    "redis.pcall('mget', i, i + 0.5)",
    "{pcall(redis.call, 'fail', i)}",
    "{xpcall(function() error('e' .. i) end, function(e) return {e} end)}",
    "cmsgpack.unpack(cmsgpack.pack({i, (i .. 'x'):rep(5000)}))",
    "redis.sha1hex(i) .. math.random(9)",
    "cjson.decode(cjson.encode({i, {a = 'b\\n' .. i}}))",
    "{(i .. ' a b'):gsub('%a', function(s) return s .. i end)}",
    "(function() local function f(n) return n > 0 and {f(n - 1)} or redis.call('get', i) end return f(i) end)()",
    "{redis.call('mget', unpack(kept[0], 1, i % 200))}",
]


def _store(arguments: list[bytes], _version: int) -> bytes:
    if arguments[0] == b"fail":
        return b"-ERR %b\r\n" % arguments[1]
    return bulk(arguments[1] * 40) if arguments[0] == b"get" else array([bulk(word * 9) for word in arguments])


@pytest.mark.parametrize("runs", [150, pytest.param(10_000, marks=[pytest.mark.slow, pytest.mark.timeout(900)])])
def test_memory_runs_out_anywhere(runs: int) -> None:
    """The arguments fill the memory up to a random margin, so that each run fails at another allocation."""
    sandbox, rng = new_sandbox(script_bytes=2**21), random.Random(runs)
    ballast = bytes(2**21 - 2**16)
    for run in range(runs):
        script = f"""local kept = {{[0] = {{}}}} for i = 1, 200 do kept[0][i] = i end
            for i = 1, 1e9 do kept[i] = {ALLOCATORS[run % len(ALLOCATORS)]} end"""
        reply = evaluate(sandbox, script, ballast, bytes(2**16 - int(2 ** rng.uniform(0, 16))), call=_store)
        assert MEMORY in reply, script
    assert evaluate(sandbox, "return redis.call('echo', 'well')") == bulk(b"well")


@pytest.mark.parametrize("failure", [ValueError("mine"), CommandError("ERR mine"), KeyboardInterrupt()])
def test_what_a_command_raises_cannot_be_caught(sandbox: Sandbox, failure: BaseException) -> None:
    calls = []

    def call(arguments: list[bytes], _version: int) -> bytes:
        calls.append(arguments)
        raise failure

    script = b"xpcall(function() pcall(redis.pcall, 'a') redis.call('b') end, function() redis.call('c') end) return 1"
    with pytest.raises(type(failure)) as raised:
        sandbox.run("raises", script, [], [], call, 2, new_clock())
    assert (raised.value, calls) == (failure, [[b"a"]])
    assert evaluate(sandbox, "return 1") == b":1\r\n"


def test_everything_within_reach_is_read_only_and_no_python_object(sandbox: Sandbox) -> None:
    script = """
        local seen, found = {[KEYS] = true, [ARGV] = true, [cjson.null] = true}, {}
        local function visit(value, path)
          if value == nil or seen[value] then return end
          seen[value] = true
          if type(value) == 'userdata' or type(value) == 'thread' then found[#found + 1] = path end
          visit(getmetatable(value), path .. '^')
          if type(value) ~= 'table' then return end
          for _, write in ipairs{rawset, table.insert, function(t) t.x = 1 end, function(t) setmetatable(t, {}) end} do
            if pcall(write, value, 1, 1) then found[#found + 1] = path end
          end
          for key, item in pairs(value) do visit(item, path .. '.' .. key) end
        end
        visit(_G, '_G')
        return {found, seen[string.rep], seen[getmetatable('')], getmetatable(cjson.null)}"""
    assert evaluate(sandbox, script) == b"*4\r\n*0\r\n:1\r\n:1\r\n$-1\r\n"


@pytest.mark.parametrize(
    "name", ["python", "io", "debug", "package", "require", "dofile", "loadfile", "module", "print"]
)
def test_what_redis_lacks_does_not_exist(sandbox: Sandbox, name: str) -> None:
    assert f"nonexistent global variable '{name}'".encode() in evaluate(sandbox, f"return {name}")


LEFT_OUT = "loadstring load getfenv setfenv newproxy collectgarbage coroutine os struct string.dump cjson.new"


@pytest.mark.parametrize("name", LEFT_OUT.split())
def test_what_is_left_out_says_so(sandbox: Sandbox, name: str) -> None:
    assert f"user_script:1: '{name}' is not available".encode() in evaluate(sandbox, f"return {name}")


def test_bytecode_is_refused(sandbox: Sandbox) -> None:
    for source in (b"\x1bLuaQ\0\1\4\x08\4\x08\0", b"#!lua\n\x1bLuaQ"):
        with pytest.raises(CommandError, match=r"Error compiling script.*unexpected symbol"):
            sandbox.check(source, new_clock())


def test_a_run_leaves_nothing_behind(sandbox: Sandbox) -> None:
    evaluate(sandbox, "KEYS.x = 1 setmetatable(ARGV, {__index = {1}}) redis.setresp(3)")
    assert evaluate(sandbox, "return {KEYS.x == nil, ARGV[1] == nil, false}") == b"*3\r\n:1\r\n:1\r\n$-1\r\n"
    draws = set()
    for _ in range(3):
        evaluate(sandbox, "math.randomseed(1)")
        draws.add(evaluate(sandbox, "return math.random(1e9)"))
    assert len(draws) > 1


def test_a_script_that_left_the_cache_is_compiled_again(sandbox: Sandbox) -> None:
    for number in [*range(30), 0]:
        assert evaluate(sandbox, f"return #'{'x' * (100_000 + number)}'") == b":%d\r\n" % (100_000 + number)


def test_a_long_table_constructor_is_not_taken_for_a_tail_call() -> None:
    lua = lua51.LuaRuntime(encoding=None)
    dump = lua.eval(b"string.dump(function() return #{" + b"1," * 30_000 + b"} end)")
    assert without_tail_calls(dump) == dump


def test_the_log_is_bounded(sandbox: Sandbox, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING):
        evaluate(sandbox, "for i = 1, 150 do redis.log(redis.LOG_WARNING, 'a\\nb', i) end")
    assert (len(caplog.messages), caplog.messages[0]) == (100, r"script: 'a\nb 1'")
