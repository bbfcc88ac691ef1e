-- The library `string`. Lua's own functions do the work, on long strings in chunks.
local S = ...
local select, type, char, rep, format, sub = select, type, string.char, string.rep, string.format, string.sub
local abort, check, CHUNK = S.abort, S.check, S.CHUNK
local string_argument, integer_argument = S.string_argument, S.integer_argument

local library = { byte = string.byte, len = string.len, sub = sub }

for name in string.gmatch("lower upper", "%S+") do
  local convert = string[name]
  library[name] = function(text)
    text = string_argument(1, name, text)
    return #text <= CHUNK and convert(text) or S.build(S.add_converted, text, convert)
  end
end

local function add_reversed(add, text)
  for last = #text, 1, -CHUNK do add(string.reverse(sub(text, math.max(1, last - CHUNK + 1), last))) end
end

function library.reverse(text) return S.build(add_reversed, string_argument(1, "reverse", text)) end

local function add_copies(add, text, count)
  local copies = math.ceil(CHUNK / #text)
  local chunk = copies == 1 and text or rep(text, copies)
  for _ = 1, count / copies do add(chunk) end
  add(rep(text, count % copies))
end

function library.rep(text, count)
  text, count = string_argument(1, "rep", text), integer_argument(2, "rep", count)
  if text == "" or count <= 0 then return "" end
  return #text * count <= CHUNK and rep(text, count) or S.build(add_copies, text, count)
end

-- For a C function that reads all its arguments, which may be the same long string thousands of times.
local function check_arguments(...)
  local arguments, size = { ... }, 0
  for index = 1, select("#", ...) do
    if type(arguments[index]) == "string" then size = size + #arguments[index] end
  end
  if size > S.memory_limit then abort("memory") end
end

function library.char(...)
  check_arguments(...)
  return char(...)
end

function library.format(...)
  check_arguments(...)
  local text = format(...)
  check(select("#", ...)) -- a number can take 400 digits
  return text
end

for name, search in pairs(S.patterns) do library[name] = search end
library.gfind = library.gmatch

S.string = S.leave_out(library, "string.", "dump")
