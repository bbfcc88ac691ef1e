-- `cjson.encode`, with the defaults of lua-cjson. This is trusted code.
local S = ...
local type, error, next, rawget, select = type, error, next, rawget, select
local find, format, gsub = string.find, string.format, string.gsub
local check, add_converted = S.check, S.add_converted
local MAX_DEPTH, SPARSE_RATIO, SPARSE_SAFE = 1000, 2, 10
local SHORT, HUGE = 30, math.huge

local null = newproxy(true)
getmetatable(null).__tostring = function() return "userdata: (nil)" end
getmetatable(null).__metatable = false

local SPECIAL = '[%z\1-\31"\\/\127]'
local PLAIN = '^[^%z\1-\31"\\/\127]*$'
local ESCAPES = {
  ['"'] = '\\"', ["\\"] = "\\\\", ["/"] = "\\/", ["\127"] = "\\u007f",
  ["\b"] = "\\b", ["\f"] = "\\f", ["\n"] = "\\n", ["\r"] = "\\r", ["\t"] = "\\t",
}
for code = 0, 31 do ESCAPES[string.char(code)] = ESCAPES[string.char(code)] or format("\\u%04x", code) end

local function refuse(value, why) error("Cannot serialise " .. type(value) .. ": " .. why) end

local function add_string(add, text)
  if #text < SHORT and find(text, PLAIN) then return add('"' .. text .. '"') end
  add('"')
  add_converted(add, text, gsub, SPECIAL, ESCAPES)
  add('"')
end

local function number_text(number)
  if number ~= number or number == HUGE or number == -HUGE then refuse(number, "must not be NaN or Inf") end
  return format("%.14g", number)
end

-- The greatest index if all keys are positive integers; 0 for what becomes an object.
local function array_length(value)
  local greatest, items = 0, 0
  for key in next, value do
    if type(key) ~= "number" or key < 1 or key % 1 ~= 0 then return 0 end
    if key > greatest then greatest = key end
    items = items + 1
  end
  if greatest > items * SPARSE_RATIO and greatest > SPARSE_SAFE then refuse(value, "excessively sparse array") end
  return greatest
end

local add_value

local function add_table(add, value, depth)
  if depth > MAX_DEPTH then error("Cannot serialise, excessive nesting (" .. depth .. ")") end
  local length = array_length(value)
  check() -- `next` may have crossed many empty slots
  if length > 0 then
    for index = 1, length do
      add(index == 1 and "[" or ",")
      add_value(add, rawget(value, index), depth)
    end
    return add("]")
  end
  local before = "{"
  for key, item in next, value do
    add(before)
    if type(key) == "number" then
      add('"' .. number_text(key) .. '"')
    elseif type(key) == "string" then
      add_string(add, key)
    else
      refuse(key, "table key must be a number or string")
    end
    add(":")
    add_value(add, item, depth)
    before = ","
  end
  add(before == "{" and "{}" or "}")
end

function add_value(add, value, depth)
  local kind = type(value)
  if kind == "string" then
    add_string(add, value)
  elseif kind == "number" then
    add(number_text(value))
  elseif kind == "table" then
    add_table(add, value, depth + 1)
  elseif kind == "boolean" then
    add(value and "true" or "false")
  elseif value == nil or value == null then
    add("null")
  else
    refuse(value, "type not supported")
  end
end

local function encode(...)
  if select("#", ...) ~= 1 then S.bad_argument(1, "encode", "expected 1 argument") end
  return S.build(add_value, (...), 0)
end

S.cjson = S.leave_out({ encode = encode, null = null, _NAME = "cjson", _VERSION = "2.1.0" }, "cjson.", [[new
  decode_array_with_array_mt decode_invalid_numbers decode_max_depth encode_invalid_numbers encode_keep_buffer
  encode_max_depth encode_number_precision encode_sparse_array]])
