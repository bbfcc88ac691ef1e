-- What a script sees: the base functions, `table`, `math`, and read-only views of every library.
local S = ...
local type, select, error = type, select, error
local rawget, rawset, next, pairs = rawget, rawset, next, pairs
local concat, insert, remove, sort, floor = table.concat, table.insert, table.remove, table.sort, math.floor
local writable, read_only, contents = S.writable, S.read_only, S.contents
local bad_argument, expected, integer_argument = S.bad_argument, S.expected, S.integer_argument

local function pick(from, names)
  local picked = {}
  for name in string.gmatch(names, "%S+") do picked[name] = from[name] end
  return picked
end

local function length(name, list)
  if type(list) ~= "table" then expected(1, name, "table", list) end
  return #list
end

-- A position that C's `int` holds with room to spare.
local function position(argument, name, value, default)
  value = integer_argument(argument, name, value, default)
  if value < -2 ^ 30 or value > 2 ^ 30 then bad_argument(argument, name, "position out of bounds") end
  return value
end

-- The hook cannot stop C, so longer shifts are made here. A table with holes can have a length of billions.
local MAX_SHIFT = 2 ^ 20
local SHORT = 1024 -- bytes of a string that is quick to compare

local tables = pick(table, "getn maxn")

function tables.insert(list, ...)
  if contents[list] then writable(list) end
  if select("#", ...) ~= 2 then return insert(list, ...) end
  local last, at, item = length("insert", list), position(2, "insert", (...)), select(2, ...)
  if at >= 1 and last - at < MAX_SHIFT then return insert(list, at, item) end
  for index = last, at, -1 do rawset(list, index + 1, rawget(list, index)) end
  rawset(list, at, item)
end

function tables.remove(list, at)
  local last = length("remove", list)
  writable(list)
  at = position(2, "remove", at, last)
  if at < 1 or last - at < MAX_SHIFT then return remove(list, at) end
  local item = rawget(list, at)
  for index = at, last do rawset(list, index, rawget(list, index + 1)) end
  return item
end

local function add_items(add, list, separator, first, last)
  for index = first, last do
    local item = rawget(list, index)
    add(type(item) == "string" and item or concat(list, "", index, index)) -- a number, or Lua's own error
    if index < last then add(separator) end
  end
end

function tables.concat(list, separator, first, last)
  local size = length("concat", list)
  separator = separator == nil and "" or S.string_argument(2, "concat", separator)
  return S.build(add_items, list, separator, position(3, "concat", first, 1), position(4, "concat", last, size))
end

local function ascending(left, right) return left < right end

local function is_quick_to_compare(list)
  for index = 1, #list do
    local item = rawget(list, index)
    if type(item) ~= "number" and (type(item) ~= "string" or #item > SHORT) then return false end
  end
  return true
end

-- The hook sees every comparison, because each goes through a Lua function.
function tables.sort(list, before)
  length("sort", list)
  writable(list)
  if before ~= nil and type(before) ~= "function" then expected(2, "sort", "function", before) end
  if not before and is_quick_to_compare(list) then S.trust() end
  sort(list, before and function(left, right) return before(left, right) end or ascending)
  S.distrust(0)
end

function tables.foreach(list, visit)
  length("foreach", list)
  for key, item in next, list do
    local result = visit(key, item)
    if result ~= nil then return result end
  end
end

function tables.foreachi(list, visit)
  for index = 1, length("foreachi", list) do
    local result = visit(index, rawget(list, index))
    if result ~= nil then return result end
  end
end

local maths = pick(math, [[abs acos asin atan atan2 ceil cos cosh deg exp floor fmod frexp huge ldexp log log10 mod modf
  pi pow rad sin sinh sqrt tan tanh]])

-- Each argument may be a long string to convert.
for name, choose in pairs(pick(math, "max min")) do
  maths[name] = function(...)
    local arguments, best = { ... }, nil
    for index = 1, select("#", ...) do
      local number = tonumber(arguments[index]) or expected(index, name, "number", arguments[index])
      best = choose(best or number, number)
    end
    return best or expected(1, name, "number")
  end
end

-- The generator of POSIX's lrand48, as in Redis, in two halves of 24 bits. Each run starts from a new seed.
local HALF, RANDOM_MAX = 2 ^ 24, 2 ^ 31 - 1
local high, low

function maths.randomseed(seed)
  local state = integer_argument(1, "randomseed", seed) % 2 ^ 32 * 2 ^ 16 + 0x330E
  high, low = floor(state / HALF), state % HALF
end

function maths.random(...)
  if not high then maths.randomseed(S.from_host(S.host_seed())) end
  local product = low * 0xECE66D + 0xB
  high, low = (high * 0xECE66D + low * 0x5DE + floor(product / HALF)) % HALF, product % HALF
  local fraction = floor((high * HALF + low) / 2 ^ 17) % RANDOM_MAX / RANDOM_MAX
  local count, first, last = select("#", ...), ...
  if count == 0 then return fraction elseif count > 2 then error("wrong number of arguments") end
  first = integer_argument(1, "random", first)
  if count == 1 then first, last = 1, first else last = integer_argument(2, "random", last) end
  if first > last then bad_argument(count, "random", "interval is empty") end
  return floor(fraction * (last - first + 1)) + first
end

local globals = pick(_G, [[_VERSION assert error getmetatable ipairs rawequal select setmetatable tonumber tostring
  type]])
globals.pcall, globals.xpcall = S.pcall, S.xpcall

function globals.rawset(target, key, value)
  writable(target)
  return rawset(target, key, value)
end

function globals.rawget(target, key) return rawget(contents[target] or target, key) end

function globals.next(target, key) return next(contents[target] or target, key) end

function globals.pairs(target)
  if contents[target] then return globals.next, target, nil end
  return pairs(target)
end

-- As in Redis, the arguments and the results share a stack of 8,000 values.
function globals.unpack(...)
  local list, first, last = ...
  local size = length("unpack", list)
  first, last = integer_argument(2, "unpack", first, 1), integer_argument(3, "unpack", last, size)
  if last - first + select("#", ...) >= 8000 then error("too many results to unpack") end
  return S.spread(list, position(2, "unpack", first), position(3, "unpack", last))
end

globals.table, globals.math, globals.string = read_only(tables), read_only(maths), read_only(S.string)
globals.redis = read_only(S.redis)
globals.server = globals.redis
globals.cjson, globals.cmsgpack, globals.bit = read_only(S.cjson), read_only(S.cmsgpack), read_only(S.bit)

local LEFT_OUT = "collectgarbage coroutine gcinfo getfenv load loadstring newproxy os setfenv struct"
S.environment = read_only(S.leave_out(globals, "", LEFT_OUT, function(name)
  if type(name) ~= "string" and type(name) ~= "number" then name = type(name) end
  error("Script attempted to access nonexistent global variable '" .. name .. "'")
end))
globals._G = S.environment

local strings = getmetatable("")
strings.__index, strings.__metatable = S.string, read_only({ __index = globals.string })

-- Everything that differs from one run to the next.
function S.reset(keys, arguments)
  globals.KEYS, globals.ARGV, S.script_version, high = keys, arguments, 2, nil
end
