-- `cmsgpack.pack`, which chooses the formats that Redis does. This is trusted code.
local S = ...
local type, next, rawget, select = type, next, rawget, select
local char, floor, frexp, ldexp = string.char, math.floor, math.frexp, math.ldexp
local check = S.check
local MAX_DEPTH = 16 -- a deeper table becomes nil
local NIL, FALSE, TRUE, FLOAT, DOUBLE = "\192", "\194", "\195", "\202", "\203"
local WIDTHS = { 1, 2, 4, 8 }

-- The bytes of an integer: big-endian, in two's complement.
local function bytes_of(number, width)
  if width == 1 then return char(number % 256) end
  local half = 256 ^ (width / 2)
  return bytes_of(floor(number / half), width / 2) .. bytes_of(number % half, width / 2)
end

local function integer(number)
  if number >= -32 and number < 128 then return bytes_of(number, 1) end
  for index, width in ipairs(WIDTHS) do
    if number < 256 ^ width and number >= -256 ^ width / 2 then
      return char((number < 0 and 0xCF or 0xCB) + index) .. bytes_of(number, width)
    end
  end
end

-- The biased exponent and the fraction of a positive number in IEEE 754.
local function fields(number, bias, fraction_bits)
  local mantissa, exponent = frexp(number)
  exponent = exponent - 1 + bias
  if exponent < 1 then return 0, ldexp(mantissa, fraction_bits + exponent) end
  return exponent, ldexp(2 * mantissa - 1, fraction_bits)
end

-- Encodes a float, in 32 bits if that loses nothing.
local function float(number)
  if number ~= number then return DOUBLE .. bytes_of(-2 ^ 51, 8) end
  local sign, size = number < 0 and 1 or 0, math.abs(number)
  if size == math.huge then return FLOAT .. bytes_of((sign * 256 + 255) * 2 ^ 23, 4) end
  local exponent, fraction = fields(size, 127, 23)
  if exponent < 255 and fraction % 1 == 0 then
    return FLOAT .. bytes_of((sign * 256 + exponent) * 2 ^ 23 + fraction, 4)
  end
  exponent, fraction = fields(size, 1023, 52)
  return DOUBLE .. bytes_of((sign * 2048 + exponent) * 2 ^ 20 + floor(fraction / 2 ^ 32), 4) .. bytes_of(fraction, 4)
end

-- The start of a string, array or map, given its tag for a length of 16 bits.
local function long_header(tag, length)
  return length < 2 ^ 16 and char(tag) .. bytes_of(length, 2) or char(tag + 1) .. bytes_of(length, 4)
end

local add_value

local function add_table(add, value, depth)
  local count, greatest = 0, 0
  for key in next, value do
    local index = type(key) == "number" and key >= 1 and key % 1 == 0 and key or math.huge
    count, greatest = count + 1, index > greatest and index or greatest
  end
  check() -- `next` may have crossed many empty slots
  if greatest == count then
    add(count < 16 and char(0x90 + count) or long_header(0xDC, count))
    for index = 1, count do add_value(add, rawget(value, index), depth) end
  else
    add(count < 16 and char(0x80 + count) or long_header(0xDE, count))
    for key, item in next, value do
      add_value(add, key, depth)
      add_value(add, item, depth)
    end
  end
end

function add_value(add, value, depth)
  local kind = type(value)
  if kind == "string" then
    add(#value < 32 and char(0xA0 + #value) or #value < 256 and char(0xD9, #value) or long_header(0xDA, #value))
    add(value)
  elseif kind == "number" then
    add(value % 1 == 0 and value >= -2 ^ 63 and value < 2 ^ 63 and integer(value) or float(value))
  elseif kind == "table" and depth < MAX_DEPTH then
    add_table(add, value, depth + 1)
  else
    add(value == true and TRUE or value == false and FALSE or NIL)
  end
end

local function add_values(add, values, count)
  for index = 1, count do add_value(add, values[index], 0) end
end

local function pack(...)
  if select("#", ...) == 0 then S.bad_argument(0, "pack", "MessagePack pack needs input.") end
  return S.build(add_values, { ... }, select("#", ...))
end

S.cmsgpack = { pack = pack, _NAME = "cmsgpack", _VERSION = "lua-cmsgpack 0.4.0" }
