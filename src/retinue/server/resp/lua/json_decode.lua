-- `cjson.decode`, with the defaults and the messages of lua-cjson. This is trusted code.
local S = ...
local error, select, tonumber, floor = error, select, tonumber, math.floor
local byte, char, format, lower, match, sub =
  string.byte, string.char, string.format, string.lower, string.match, string.sub
local null = S.cjson.null
local MAX_DEPTH = 1000

local MARKS = {
  ["{"] = "T_OBJ_BEGIN", ["}"] = "T_OBJ_END", ["["] = "T_ARR_BEGIN", ["]"] = "T_ARR_END",
  [","] = "T_COMMA", [":"] = "T_COLON", [""] = "T_END", ["\0"] = "T_END",
}
local SPACES = { [" "] = true, ["\t"] = true, ["\n"] = true, ["\r"] = true }
local ESCAPES = { ['"'] = '"', ["\\"] = "\\", ["/"] = "/", b = "\b", f = "\f", n = "\n", r = "\r", t = "\t" }
local NUMBERS = { "^[+-]?0[xX]%x+", "^[+-]?%d+%.?%d*", "^[+-]?%.%d+" }
local NOT_FINITE = { "^[+-]?infinity", "^[+-]?inf", "^[+-]?nan" }

local text, at, token_at -- the document; where the next token is looked for; where the last one began
S.after_run[#S.after_run + 1] = function() text = nil end

local function utf8(code)
  if code < 0x80 then return char(code) end
  local tail, lead = "", 0x80
  repeat
    tail, code, lead = char(0x80 + code % 64) .. tail, floor(code / 64), 0x80 + lead / 2
  until code < (0x100 - lead) / 2
  return char(lead + code) .. tail
end

-- The character of the `\u` escape at `from`, and its length; nil if it is wrong.
local function unicode_escape(from)
  local code = tonumber(match(text, "^\\u(%x%x%x%x)", from) or "", 16)
  if not code then return nil elseif code < 0xD800 or code > 0xDFFF then return utf8(code), 6 end
  local low = tonumber(match(text, "^\\u(%x%x%x%x)", from + 6) or "", 16)
  if code >= 0xDC00 or not low or low < 0xDC00 or low > 0xDFFF then return nil end
  return utf8(0x10000 + (code - 0xD800) * 0x400 + low - 0xDC00), 12
end

-- Tokens are a kind and a value. For a fault the kind is its description.
local function string_token()
  local add, finish
  at = at + 1
  while true do
    local plain, mark = match(text, '^([^"\\%z]*)(.?)', at)
    at = at + #plain
    if mark == '"' then
      at = at + 1
      if not add then return "T_STRING", plain end
      add(plain)
      return "T_STRING", finish()
    end
    token_at = at
    if mark ~= "\\" then return "unexpected end of string" end
    local code = sub(text, at + 1, at + 1)
    local character, length = ESCAPES[code], 2
    if code == "u" then character, length = unicode_escape(at) end
    if not character then return code == "u" and "invalid unicode escape code" or "invalid escape code" end
    if not add then add, finish = S.buffer() end
    add(plain)
    add(character)
    at = at + length
  end
end

-- What C's strtod reads: also hexadecimal, infinity and NaN.
local function number_token(first)
  local found, after = match(text, "^(%-?%d+%.?%d*)(.?)", at)
  if MARKS[after] then
    at = at + #found
    return "T_NUMBER", tonumber(found)
  end
  found = nil
  for index = 1, #NUMBERS do found = found or match(text, NUMBERS[index], at) end
  if found then
    found = found .. (match(text, "^[eE][+-]?%d+", at + #found) or "")
  else
    local start = lower(sub(text, at, at + 8))
    for index = 1, #NOT_FINITE do found = found or match(start, NOT_FINITE[index]) end
  end
  if not found then return (first == "-" or first == "+") and "invalid number" or "invalid token" end
  at = at + #found
  return "T_NUMBER", tonumber(found)
end

local WORDS = { t = { "true", "T_BOOLEAN", true }, f = { "false", "T_BOOLEAN", false }, n = { "null", "T_NULL", null } }

local function token()
  local first = sub(text, at, at)
  while SPACES[first] do
    at = at + 1
    first = sub(text, at, at)
  end
  token_at = at
  if MARKS[first] then
    at = at + 1
    return MARKS[first]
  elseif first == '"' then
    local start = at
    local kind, value = string_token()
    if value then token_at = start end
    return kind, value
  end
  local word = WORDS[first]
  if word and sub(text, at, at + #word[1] - 1) == word[1] then
    at = at + #word[1]
    return word[2], word[3]
  end
  if first == "." then return "invalid token" end
  return number_token(first)
end

local function unexpected(wanted, kind)
  error(format("Expected %s but found %s at character %d", wanted, kind, token_at))
end

local value_of

local function object(depth)
  local fields, kind, key = {}, token()
  if kind == "T_OBJ_END" then return fields end
  while true do
    if kind ~= "T_STRING" then unexpected("object key string", kind) end
    kind = token()
    if kind ~= "T_COLON" then unexpected("colon", kind) end
    fields[key] = value_of(depth, token())
    kind = token()
    if kind == "T_OBJ_END" then return fields elseif kind ~= "T_COMMA" then unexpected("comma or object end", kind) end
    kind, key = token()
  end
end

local function array(depth)
  local items, count, kind, value = {}, 0, token()
  if kind == "T_ARR_END" then return items end
  while true do
    count = count + 1
    items[count] = value_of(depth, kind, value)
    kind = token()
    if kind == "T_ARR_END" then return items elseif kind ~= "T_COMMA" then unexpected("comma or array end", kind) end
    kind, value = token()
  end
end

function value_of(depth, kind, value)
  if value ~= nil then return value end
  if kind ~= "T_OBJ_BEGIN" and kind ~= "T_ARR_BEGIN" then unexpected("value", kind) end
  if depth == MAX_DEPTH then
    error(format("Found too many nested data structures (%d) at character %d", depth + 1, token_at))
  end
  return (kind == "T_OBJ_BEGIN" and object or array)(depth + 1)
end

function S.cjson.decode(...)
  if select("#", ...) ~= 1 then S.bad_argument(1, "decode", "expected 1 argument") end
  text, at = S.string_argument(1, "decode", ...), 1
  if #text >= 2 and (byte(text, 1) == 0 or byte(text, 2) == 0) then
    error("JSON parser does not support UTF-16 or UTF-32")
  end
  S.trust()
  local value = value_of(0, token())
  local kind = token()
  if kind ~= "T_END" then unexpected("the end", kind) end
  S.distrust(#text)
  return value
end
