-- `string.find`, `match`, `gmatch` and `gsub`, on the matcher in Lua.
local S = ...
local type, error, find, sub = type, error, string.find, string.sub
local find_first, trust, distrust = S.find_first, S.trust, S.distrust
local string_argument, integer_argument = S.string_argument, S.integer_argument
local parse, search, capture, captures = S.matcher.parse, S.matcher.search, S.matcher.capture, S.matcher.captures
local PREFIX = 64 -- bytes of a plain pattern that C may compare at every position
local CACHED = 32

local parsed, parsed_count -- the patterns of this run
S.after_run[#S.after_run + 1] = function() parsed = nil end

-- The items of a pattern, and whether it is anchored.
local function items_of(pattern)
  local anchored = sub(pattern, 1, 1) == "^"
  if not parsed or parsed_count == CACHED then parsed, parsed_count = {}, 0 end
  if not parsed[pattern] then parsed[pattern], parsed_count = parse(pattern, anchored and 2 or 1), parsed_count + 1 end
  return parsed[pattern], anchored
end

-- Leaves trusted code with results that are no longer than `text`.
local function results(text, ...)
  distrust(#text)
  return ...
end

local function arguments(name, text, pattern, at)
  text, pattern = string_argument(1, name, text), string_argument(2, name, pattern)
  at = integer_argument(3, name, at, 1)
  if at < 0 then at = at + #text + 1 end
  return text, pattern, at < 1 and 1 or at > #text and #text + 1 or at
end

local function find_plain(text, wanted, at)
  local prefix = sub(wanted, 1, PREFIX)
  while true do
    at = find_first(text, prefix, at, true)
    if not at then return nil elseif sub(text, at, at + #wanted - 1) == wanted then return at, at + #wanted - 1 end
    at = at + 1
  end
end

local function is_plain(pattern)
  local special = find_first(pattern, "[%z^$*+?.(%[%%-]", 1)
  return not special or sub(pattern, special, special) == "\0"
end

local library = {}

function library.find(text, pattern, at, plain)
  text, pattern, at = arguments("find", text, pattern, at)
  if plain or is_plain(pattern) then return find_plain(text, pattern, at) end
  trust()
  local items, anchored = items_of(pattern)
  local start, stop = search(items, text, at, anchored)
  if not start then return results("", nil) end
  return results(text, start, stop - 1, captures())
end

function library.match(text, pattern, at)
  text, pattern, at = arguments("match", text, pattern, at)
  trust()
  local items, anchored = items_of(pattern)
  local start, stop = search(items, text, at, anchored)
  if not start then return results("", nil) end
  return results(text, captures(start, stop))
end

function library.gmatch(text, pattern)
  local at
  text, pattern, at = arguments("gmatch", text, pattern)
  trust()
  local items = sub(pattern, 1, 1) == "^" and parse(pattern, 1) or items_of(pattern) -- here, `^` is no anchor
  distrust(0)
  return function()
    trust()
    local start, stop = search(items, text, at)
    if not start then return results("") end
    at = stop == start and stop + 1 or stop
    return results(text, captures(start, stop))
  end
end

-- Adds a replacement string with its `%1` filled in.
local function expand(add, template, text, start, stop)
  local at = 1
  while true do
    local escape = find(template, "%", at, true)
    if not escape then return add(sub(template, at)) end
    add(sub(template, at, escape - 1))
    local code = sub(template, escape + 1, escape + 1)
    if code == "0" then
      add(sub(text, start, stop - 1))
    elseif find(code, "%d") then
      add(capture(code + 0, start, stop) .. "")
    else
      add(code == "" and "\0" or code)
    end
    at = escape + 2
  end
end

-- What a script's function or table gives for a match. Either may run the script's code.
local function replacement_for(replacement, text, start, stop)
  local value
  if type(replacement) == "function" then
    value = replacement(results(text, captures(start, stop)))
  else
    value = replacement[results(text, capture(1, start, stop))]
  end
  trust()
  if not value then return sub(text, start, stop - 1) end
  if type(value) ~= "string" and type(value) ~= "number" then
    error("invalid replacement value (a " .. type(value) .. ")")
  end
  return value .. ""
end

function library.gsub(text, pattern, replacement, most)
  text, pattern = arguments("gsub", text, pattern)
  most = integer_argument(4, "gsub", most, #text + 1)
  if type(replacement) == "number" then replacement = replacement .. "" end
  local kind = type(replacement)
  if kind ~= "string" and kind ~= "function" and kind ~= "table" then
    S.bad_argument(3, "gsub", "string/function/table expected")
  end
  trust()
  local add, finish = S.buffer()
  local items, anchored = items_of(pattern)
  local count, at, copied = 0, 1, 1
  local is_one_class = items and items.kind == "one" and not items.next and not anchored
  if is_one_class and kind == "string" and most > #text and #pattern + #replacement <= PREFIX then -- safe in C
    S.add_converted(add, text, function(chunk)
      local replaced, matches = string.gsub(chunk, pattern, replacement)
      count = count + matches
      return replaced
    end)
    most, copied = 0, #text + 1
  end
  while count < most do
    local start, stop = search(items, text, at, anchored)
    if not start then break end
    add(sub(text, copied, start - 1))
    if kind == "string" then
      expand(add, replacement, text, start, stop)
    else
      add(replacement_for(replacement, text, start, stop))
    end
    count, at, copied = count + 1, stop == start and stop + 1 or stop, stop
    if anchored then break end
  end
  add(sub(text, copied))
  text = finish()
  return results(text, text, count)
end

S.patterns = library
