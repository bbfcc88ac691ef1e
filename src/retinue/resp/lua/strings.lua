-- The library `string`. Functions that take time linear in one argument are Lua's own.
local S = ...
local select, type, char, rep, format = select, type, string.char, string.rep, string.format
local abort, spend, look = S.abort, S.spend, S.look
local string_argument, integer_argument = S.string_argument, S.integer_argument

local library = {}
for name in string.gmatch("byte len lower reverse sub upper", "%S+") do library[name] = string[name] end

function library.rep(text, count)
  text, count = string_argument(1, "rep", text), integer_argument(2, "rep", count)
  if text == "" or count <= 0 then return "" end
  if #text * count > S.MEMORY_LIMIT then abort("memory") end
  if count > 1024 then -- Lua's own takes its time for each copy, however short
    spend(#text * count * 0.003)
    text = rep(rep(text, 1024), count / 1024) .. rep(text, count % 1024)
  else
    text = rep(text, count)
  end
  look()
  return text
end

-- For a C function that reads all its arguments.
local function pay_for_arguments(work_each, ...)
  local arguments, size = { ... }, 0
  for index = 1, select("#", ...) do
    if type(arguments[index]) == "string" then size = size + #arguments[index] end
  end
  if size > 1024 or #arguments > 8 then spend(size * 0.008 + #arguments * work_each) end
end

function library.char(...)
  pay_for_arguments(0, ...)
  return char(...)
end

function library.format(...)
  -- A number can take 400 digits. Few do, so that is paid in advance only where it could add up to a long call.
  pay_for_arguments(select("#", ...) > 100 and 10 or 1, ...)
  local text = format(...)
  look()
  return text
end

for name, search in pairs(S.patterns) do library[name] = search end
library.gfind = library.gmatch

S.string = S.leave_out(library, "string.", "dump")
