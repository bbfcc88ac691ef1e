-- Errors that name the script's line, `pcall` and `xpcall`, and read-only tables.
local S = ...
local getinfo, error, type, rawget, select, unpack, xpcall = debug.getinfo, error, type, rawget, select, unpack, xpcall
local setmetatable, tonumber, find, sub, format = setmetatable, tonumber, string.find, string.sub, string.format
local rethrow_cap, distrust = S.rethrow_cap, S.distrust

-- The innermost line of the script above the last `pcall`. Finding a level takes as long as it is deep.
local function script_line()
  for level = 2, 2500 do
    local frame = getinfo(level, "Slf")
    if not frame or frame.func == xpcall then break end
    if frame.source == "@user_script" then return frame.currentline end
  end
end

-- The error handler: what our libraries raise gets the position in the script, as if they were written in C.
local function relocate(problem)
  if type(problem) ~= "string" then return problem end
  local _, last = find(problem, "^sandbox:%d+: ")
  if not last then return problem end
  local line = script_line()
  return (line and "user_script:" .. line .. ": " or "") .. sub(problem, last + 1)
end

local function bad_argument(position, name, why)
  error(format("bad argument #%d to '%s' (%s)", position, name, why))
end

local function expected(position, name, kind, value)
  bad_argument(position, name, kind .. " expected, got " .. type(value))
end

function S.string_argument(position, name, value)
  local kind = type(value)
  if kind == "string" then return value end
  if kind ~= "number" then expected(position, name, "string", value) end
  return value .. ""
end

-- An argument as an integer: truncated, and within what C's casts define.
function S.integer_argument(position, name, value, default)
  if value == nil and default then return default end
  local number = tonumber(value) or expected(position, name, "number", value)
  if not (number > -2 ^ 53) then return -2 ^ 53 elseif number > 2 ^ 53 then return 2 ^ 53 end
  return number < 0 and number + -number % 1 or number - number % 1
end

local function caught(problem)
  S.host_arm() -- a stack overflow may have come between lifting the memory cap and putting it back
  rethrow_cap(problem)
  distrust(type(problem) == "string" and #problem or 0)
end

local function after_pcall(ok, ...)
  if ok then return true, ... end
  local problem = ...
  caught(problem)
  local text = type(problem) == "table" and rawget(problem, "err")
  return false, type(text) == "string" and text or problem
end

-- Like `unpack`, also for more values than C's stack holds.
local function spread(list, first, last)
  if last - first < 7990 then return unpack(list, first, last) end
  return rawget(list, first), spread(list, first + 1, last)
end

function S.pcall(...)
  local count, call = select("#", ...), { ... }
  if count == 0 then bad_argument(1, "pcall", "value expected") end
  if type(call[1]) ~= "function" and not getmetatable(call[1]) then return pcall(call[1]) end -- for its message
  return after_pcall(xpcall(function() return call[1](spread(call, 2, count)) end, relocate))
end

-- The script's handler runs after the stack has unwound: inside a hook's error it would run without hooks.
local function after_xpcall(handler, ok, ...)
  if ok then return true, ... end
  caught((...))
  local handled, result = S.pcall(handler, (...))
  if not handled then result = "error in error handling" end
  return false, result
end

function S.xpcall(body, handler)
  return after_xpcall(handler, xpcall(body, relocate))
end

local contents = {} -- of each read-only table

local function refuse_write() error("Attempt to modify a readonly table") end

-- An empty table that shows `fields`. Functions that write past metamethods must ask `writable` first.
function S.read_only(fields)
  local view = setmetatable({}, { __index = fields, __newindex = refuse_write, __metatable = false })
  contents[view] = fields
  return view
end

function S.writable(target)
  if contents[target] then error("Attempt to modify a readonly table", 0) end
end

-- Reading one of `names` from `fields` is an error that says why. Other missing names go to `otherwise`.
function S.leave_out(fields, prefix, names, otherwise)
  local missing = {}
  for name in string.gmatch(names, "%S+") do missing[name] = true end
  return setmetatable(fields, {
    __index = function(_, name)
      if missing[name] then
        error("'" .. prefix .. name .. "' is not available in retinue's scripts: do that work in the client")
      end
      if otherwise then otherwise(name) end
    end,
  })
end

S.script_line, S.relocate, S.contents = script_line, relocate, contents
S.bad_argument, S.expected, S.spread = bad_argument, expected, spread
