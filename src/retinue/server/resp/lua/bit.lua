-- The library `bit`, as LuaBitOp defines it: operands are taken modulo 2^32, and results are signed.
local S = ...
local select, tonumber, floor, format, sub = select, tonumber, math.floor, string.format, string.sub
local WORD, SIGN = 2 ^ 32, 2 ^ 31
local ROUND = 2 ^ 52 + 2 ^ 51 -- adding it rounds to the nearest integer

local function unsigned(position, name, value)
  local number = tonumber(value) or S.expected(position, name, "number", value)
  number = (number + ROUND) % WORD
  return number == number and number or 0
end

local function signed(word) return word >= SIGN and word - WORD or word end

local AND = { [0] = 0 } -- of two groups of four bits, at 16 * left + right
for index = 1, 255 do
  local left, right = floor(index / 16), index % 16
  AND[index] = 2 * AND[16 * floor(left / 2) + floor(right / 2)] + left % 2 * (right % 2)
end

local function both(left, right)
  local result, weight = 0, 1
  while left > 0 and right > 0 do
    local low_left, low_right = left % 16, right % 16
    result = result + AND[16 * low_left + low_right] * weight
    left, right, weight = (left - low_left) / 16, (right - low_right) / 16, weight * 16
  end
  return result
end

local function left_shift(word, by) return word % 2 ^ (32 - by) * 2 ^ by end
local function right_shift(word, by) return floor(word / 2 ^ by) end

local bit = {}

for name, combine in pairs({
  band = both,
  bor = function(left, right) return left + right - both(left, right) end,
  bxor = function(left, right) return left + right - 2 * both(left, right) end,
}) do
  bit[name] = function(...)
    local operands = { ... }
    local word = unsigned(1, name, operands[1])
    for index = 2, select("#", ...) do word = combine(word, unsigned(index, name, operands[index])) end
    return signed(word)
  end
end

for name, shift in pairs({
  lshift = left_shift,
  rshift = right_shift,
  arshift = function(word, by) return right_shift(signed(word), by) end,
  rol = function(word, by) return left_shift(word, by) + right_shift(word, 32 - by) end,
  ror = function(word, by) return right_shift(word, by) + left_shift(word, 32 - by) end,
}) do
  bit[name] = function(value, by) return signed(shift(unsigned(1, name, value), unsigned(2, name, by) % 32)) end
end

function bit.tobit(value) return signed(unsigned(1, "tobit", value)) end

function bit.bnot(value) return signed(WORD - 1 - unsigned(1, "bnot", value)) end

function bit.bswap(value)
  local word, swapped = unsigned(1, "bswap", value), 0
  for _ = 1, 4 do word, swapped = floor(word / 256), swapped * 256 + word % 256 end
  return signed(swapped)
end

function bit.tohex(value, digits)
  local word = unsigned(1, "tohex", value)
  digits = digits == nil and 8 or signed(unsigned(2, "tohex", digits))
  if digits == 0 then return "" end
  return sub(format(digits < 0 and "%08X" or "%08x", word), -math.min(math.abs(digits), 8))
end

S.bit = bit
