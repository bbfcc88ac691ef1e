-- Redis's conversions between replies and Lua values. Both directions run as trusted code.
local S = ...
local type, rawget, next, tonumber = type, rawget, next, tonumber
local find, format, gsub, match, rep, sub =
  string.find, string.format, string.gsub, string.match, string.rep, string.sub
local abort, check, NESTING_LIMIT = S.abort, S.check, S.NESTING_LIMIT
local HUGE, byte, COLON = math.huge, string.byte, string.byte(":")

-- The shortest text that reads back as the same number, laid out as Valkey does.
local function number_text(number)
  if number % 1 == 0 and number >= -2 ^ 62 and number <= 2 ^ 62 then return format("%d", number) end
  if number ~= number then return "nan" end
  if number == HUGE then return "inf" elseif number == -HUGE then return "-inf" end
  local text
  for precision = 14, 16 do
    text = format("%." .. precision .. "e", number)
    if tonumber(text) == number then break end
  end
  local sign, first, rest, exponent = match(text, "^(-?)(%d)%.(%d-)0*e(.*)")
  exponent = tonumber(exponent)
  local digits, scale = first .. rest, exponent - #rest
  if scale >= 0 and scale < 8 then return sign .. digits .. rep("0", scale) end
  if scale < 0 and (scale > -7 or (exponent < 4 and exponent > -4)) then
    if exponent < 0 then return sign .. "0." .. rep("0", -exponent - 1) .. digits end
    return sign .. sub(digits, 1, exponent + 1) .. "." .. sub(digits, exponent + 2)
  end
  return format("%s%s%s%se%+d", sign, first, rest == "" and "" or ".", rest, exponent)
end

local longest -- of the strings in the reply that is being decoded

-- The value that starts at `at`, and where the next one starts.
local function decode(reply, at)
  local stop = find(reply, "\r\n", at, true)
  local kind, line = sub(reply, at, at), sub(reply, at + 1, stop - 1)
  at = stop + 2
  if #line > longest then longest = #line end
  if kind == ":" then return tonumber(line), at end
  if kind == "+" then return { ok = line }, at end
  if kind == "-" then return { err = line }, at end
  if kind == "_" then return nil, at end
  if kind == "#" then return line == "t", at end
  if kind == "," then return { double = tonumber(line) }, at end
  if kind == "(" then return { big_number = line }, at end
  local count = tonumber(line)
  if count < 0 then return false, at end
  if count > longest and (kind == "$" or kind == "=") then longest = count end
  if kind == "$" then return sub(reply, at, at + count - 1), at + count + 2 end
  if kind == "=" then
    local verbatim = { format = sub(reply, at, at + 2), string = sub(reply, at + 4, at + count - 1) }
    return { verbatim_string = verbatim }, at + count + 2
  end
  local items, item = {}, nil
  for index = 1, count do
    item, at = decode(reply, at)
    if kind == "*" then
      items[index] = item
    elseif kind == "~" then
      items[item] = true
    else
      items[item], at = decode(reply, at)
    end
  end
  return kind == "*" and items or kind == "~" and { set = items } or { map = items }, at
end

-- A reply as a Lua value, and the length of its longest string.
function S.decode_reply(reply)
  if byte(reply) == COLON then return tonumber(sub(reply, 2)), 0 end
  if reply == "+OK\r\n" then return { ok = "OK" }, 2 end
  longest = 0
  return decode(reply, 1), longest
end

-- A text as one line: up to the first zero byte, as C reads it, and with spaces for line ends.
local function one_line(text)
  local zero, add, finish = find(text, "\0", 1, true), S.buffer()
  S.add_converted(add, zero and sub(text, 1, zero - 1) or text, gsub, "[\r\n]", " ")
  return finish()
end

local function error_reply(text)
  local line = one_line(text)
  local last = #line
  while find(sub(text, last, last), "[\r\n]") do last = last - 1 end
  return "-" .. sub(line, 1, last) .. "\r\n"
end

local add, resp3, booleans -- adds to the reply; whether the client and the script speak RESP3
local add_value

local function add_bulk(kind, text)
  add(format("%s%d\r\n", kind, #text))
  add(text)
  add("\r\n")
end

local function field(value, name, kind)
  local found = rawget(value, name)
  return type(found) == kind and found
end

local function add_scalar_table(value)
  local found = field(value, "err", "string")
  if found then add(error_reply(found)) return true end
  found = field(value, "ok", "string")
  if found then add("+" .. one_line(found) .. "\r\n") return true end
  found = field(value, "double", "number")
  if found then
    found = found == 0 and format("%g", found) or number_text(found)
    if resp3 then add("," .. found .. "\r\n") else add_bulk("$", found) end
    return true
  end
  found = field(value, "big_number", "string")
  if found then
    if resp3 then add("(" .. one_line(found) .. "\r\n") else add_bulk("$", one_line(found)) end
    return true
  end
  found = field(value, "verbatim_string", "table")
  local kind, text = found and field(found, "format", "string"), found and field(found, "string", "string")
  if kind and text then
    if resp3 then add_bulk("=", sub(sub(kind, 1, 3) .. "   ", 1, 3) .. ":" .. text) else add_bulk("$", text) end
    return true
  end
end

local function add_table(value, depth)
  if depth > NESTING_LIMIT then abort("nesting") end
  if add_scalar_table(value) then return end
  local length, map, set = 0, field(value, "map", "table"), field(value, "set", "table")
  if map or set then
    for _ in next, map or set do length = length + 1 end
    check() -- `next` may have crossed many empty slots
    add((resp3 and (map and "%" or "~") .. length or "*" .. (map and 2 * length or length)) .. "\r\n")
    for key, item in next, map or set do
      add_value(key, depth)
      if map then add_value(item, depth) end
    end
  else
    while rawget(value, length + 1) ~= nil do length = length + 1 end
    add("*" .. length .. "\r\n")
    for index = 1, length do add_value(rawget(value, index), depth) end
  end
end

function add_value(value, depth)
  local kind = type(value)
  if kind == "string" then
    add_bulk("$", value)
  elseif kind == "number" then
    add(format(":%d\r\n", value >= -2 ^ 63 and value < 2 ^ 63 and value or -2 ^ 63))
  elseif kind == "table" then
    add_table(value, depth + 1)
  elseif kind == "boolean" and booleans then
    add(resp3 and (value and "#t\r\n" or "#f\r\n") or (value and ":1\r\n" or ":0\r\n"))
  else
    add(value == true and ":1\r\n" or resp3 and "_\r\n" or "$-1\r\n")
  end
end

local function send(chunk) S.from_host(S.host_reply(chunk)) end

-- Sends the full chunks of a reply to Python, and returns the rest.
function S.encode_reply(value, client_version, script_version)
  local rest
  resp3, booleans, add, rest = client_version == 3, script_version == 3, S.chunked(send)
  add_value(value, 0)
  return rest()
end

S.after_run[#S.after_run + 1] = function() add = nil end

S.error_reply, S.one_line, S.number_text = error_reply, one_line, number_text
