-- `cmsgpack.unpack` and its variants. As in Redis, the types `bin` and `ext` are errors. This is trusted code.
local S = ...
local error, unpack, floor, ldexp = error, unpack, math.floor, math.ldexp
local byte, format, sub = string.byte, string.format, string.sub
local string_argument, integer_argument = S.string_argument, S.integer_argument

local data, at -- the input, and the position of its next byte
S.after_run[#S.after_run + 1] = function() data = nil end

-- The first and last position of the next bytes.
local function take(count)
  at = at + count
  if at > #data + 1 then error("Missing bytes in input.") end
  return at - count, at - 1
end

local function unsigned(width)
  local number, first, last = 0, take(width)
  for index = first, last do number = number * 256 + byte(data, index) end
  return number
end

local function signed(width)
  if width == 8 then return signed(4) * 2 ^ 32 + unsigned(4) end
  local number = unsigned(width)
  return number >= 256 ^ width / 2 and number - 256 ^ width or number
end

-- IEEE 754. `head` has the sign and the exponent, and `fraction` is below 1.
local function float(head, fraction, bias)
  local exponents = 2 * (bias + 1)
  local sign, exponent = head >= exponents and -1 or 1, head % exponents
  if exponent == exponents - 1 then return fraction == 0 and sign * math.huge or 0 / 0 end
  return sign * (exponent == 0 and ldexp(fraction, 1 - bias) or ldexp(1 + fraction, exponent - bias))
end

local next_value

local function text(length) return sub(data, take(length)) end

local function array(count)
  local items = {}
  for index = 1, count do items[index] = next_value() end
  return items
end

local function map(count)
  local fields = {}
  for _ = 1, count do
    local key, item = next_value(), next_value()
    if key == nil or key ~= key then error("table index is " .. (key and "NaN" or "nil"), 0) end
    fields[key] = item
  end
  return fields
end

local READERS = {
  [0xC0] = function() return nil end,
  [0xC2] = function() return false end,
  [0xC3] = function() return true end,
  [0xCA] = function()
    local word = unsigned(4) / 2 ^ 23
    return float(floor(word), word % 1, 127)
  end,
  [0xCB] = function()
    local word = unsigned(4) / 2 ^ 20
    return float(floor(word), word % 1 + unsigned(4) / 2 ^ 52, 1023)
  end,
  [0xCC] = function() return unsigned(1) end,
  [0xCD] = function() return unsigned(2) end,
  [0xCE] = function() return unsigned(4) end,
  [0xCF] = function() return signed(8) end, -- as Redis reads it
  [0xD0] = function() return signed(1) end,
  [0xD1] = function() return signed(2) end,
  [0xD2] = function() return signed(4) end,
  [0xD3] = function() return signed(8) end,
  [0xD9] = function() return text(unsigned(1)) end,
  [0xDA] = function() return text(unsigned(2)) end,
  [0xDB] = function() return text(unsigned(4)) end,
  [0xDC] = function() return array(unsigned(2)) end,
  [0xDD] = function() return array(unsigned(4)) end,
  [0xDE] = function() return map(unsigned(2)) end,
  [0xDF] = function() return map(unsigned(4)) end,
}

function next_value()
  local tag = byte(data, take(1))
  if tag < 0x80 then return tag end
  if tag < 0x90 then return map(tag - 0x80) end
  if tag < 0xA0 then return array(tag - 0x90) end
  if tag < 0xC0 then return text(tag - 0xA0) end
  if tag >= 0xE0 then return tag - 256 end
  return (READERS[tag] or error("Bad data format in input."))()
end

-- The offset of the rest, or -1, and up to `limit` values. If both numbers are 0: all values, without an offset.
local function values(input, limit, offset)
  if offset < 0 or limit < 0 then
    error(format("Invalid request to unpack with offset of %d and limit of %d.", offset, #input)) -- Redis's numbers
  end
  if offset > #input then error(format("Start offset %d greater than input length %d.", offset, #input)) end
  S.trust()
  data, at = input, offset + 1
  local found, count, is_all = {}, 0, limit == 0 and offset == 0
  while at <= #data and (is_all or count < limit) do
    count = count + 1
    found[count] = next_value()
  end
  found[0] = at > #data and -1 or at - 1
  S.distrust(#input)
  return unpack(found, is_all and 1 or 0, count)
end

function S.cmsgpack.unpack(input) return values(string_argument(1, "unpack", input), 0, 0) end

function S.cmsgpack.unpack_one(input, offset)
  return values(string_argument(1, "unpack_one", input), 1, integer_argument(2, "unpack_one", offset, 0))
end

function S.cmsgpack.unpack_limit(input, limit, offset)
  input, limit = string_argument(1, "unpack_limit", input), integer_argument(2, "unpack_limit", limit)
  return values(input, limit, integer_argument(3, "unpack_limit", offset, 0))
end
