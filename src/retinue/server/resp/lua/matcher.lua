-- Lua 5.1's patterns, matched in Lua: the hook cannot stop the matcher in C, which can backtrack for ever.
-- This is trusted code. Only character classes are left to C.
local S = ...
local error, setmetatable, unpack = error, setmetatable, unpack
local byte, char, find, sub = string.byte, string.char, string.find, string.sub
local check, find_first = S.check, S.find_first
local MAX_CAPTURES, OPEN, POSITION = 32, -1, -2
local LONG = 256
local REPEATS = { ["*"] = true, ["+"] = true, ["-"] = true, ["?"] = true }

-- Whether a byte is in a class: asked of C once for each byte.
local MEMBERS = {
  __index = function(members, code)
    if code == nil then return false end
    if #members.class > LONG then check() end
    local found = find(char(code), members.class) ~= nil
    members[code] = found
    return found
  end,
}

local function fault(text) return { kind = "fault", text = text } end

-- The item for the class at `at`, and the position after it.
local function parse_class(pattern, at)
  local first, last = sub(pattern, at, at), at
  if first == "%" then
    last = at + 1
    if last > #pattern then return fault("malformed pattern (ends with '%')") end
  elseif first == "[" then
    last = at + (sub(pattern, at + 1, at + 1) == "^" and 2 or 1)
    repeat
      if last > #pattern then return fault("malformed pattern (missing ']')") end
      last = last + (sub(pattern, last, last) == "%" and 2 or 1)
    until sub(pattern, last, last) == "]"
  end
  local class = sub(pattern, at, last)
  if first == "^" or first == "$" or REPEATS[first] then class = "%" .. first end
  return { kind = "one", members = setmetatable({ class = class }, MEMBERS) }, last + 1
end

local function parse_item(pattern, at)
  local first, second = sub(pattern, at, at), sub(pattern, at + 1, at + 1)
  if first == "(" then
    if second == ")" then return { kind = "open", length = POSITION }, at + 2 end
    return { kind = "open", length = OPEN }, at + 1
  elseif first == ")" then
    return { kind = "close" }, at + 1
  elseif first == "$" and second == "" then
    return { kind = "end" }, at + 1
  elseif first == "%" and second == "b" then
    if at + 3 > #pattern then return fault("unbalanced pattern") end
    return { kind = "balance", left = byte(pattern, at + 2), right = byte(pattern, at + 3) }, at + 4
  elseif first == "%" and second == "f" then
    if sub(pattern, at + 2, at + 2) ~= "[" then return fault("missing '[' after '%f' in pattern") end
    local item, after = parse_class(pattern, at + 2)
    if after then item.kind = "frontier" end
    return item, after
  elseif first == "%" and find(second, "%d") then
    return { kind = "same", capture = second + 0 }, at + 2
  end
  local item, after = parse_class(pattern, at)
  if after and REPEATS[sub(pattern, after, after)] then item.kind, after = sub(pattern, after, after), after + 1 end
  return item, after
end

-- A linked list of items. As in C, a pattern ends at a zero byte, and a fault is an error only when it is reached.
local function parse(pattern, at)
  local zero = find(pattern, "\0", 1, true)
  if zero then pattern = sub(pattern, 1, zero - 1) end
  local head = {}
  local last = head
  while at and at <= #pattern do
    last.next, at = parse_item(pattern, at)
    last = last.next
  end
  return head.next
end

local subject, level -- of the match in progress
local starts, lengths = {}, {} -- of its captures
local matchers = {}

-- The position after the match of the items from `item` on, or nil.
local function match(item, at)
  while item and item.kind == "one" do
    if not item.members[byte(subject, at)] then return nil end
    item, at = item.next, at + 1
  end
  if not item then return at end
  return matchers[item.kind](item, at)
end

local function longest(item, at, least)
  local members, last = item.members, at
  if members.class == "." then last = #subject + 1 end
  while members[byte(subject, last)] do last = last + 1 end
  for stop = last, at + least, -1 do
    local found = match(item.next, stop)
    if found then return found end
  end
end

matchers["*"] = function(item, at) return longest(item, at, 0) end
matchers["+"] = function(item, at) return longest(item, at, 1) end
matchers["end"] = function(_, at) return at > #subject and at or nil end

matchers["?"] = function(item, at)
  return item.members[byte(subject, at)] and match(item.next, at + 1) or match(item.next, at)
end

matchers["-"] = function(item, at)
  while true do
    local found = match(item.next, at)
    if found or not item.members[byte(subject, at)] then return found end
    at = at + 1
  end
end

function matchers.fault(item) error(item.text) end

function matchers.open(item, at)
  if level == MAX_CAPTURES then error("too many captures") end
  level = level + 1
  starts[level], lengths[level] = at, item.length
  local found = match(item.next, at)
  if not found then level = level - 1 end
  return found
end

function matchers.close(item, at)
  local capture = level
  while capture > 0 and lengths[capture] ~= OPEN do capture = capture - 1 end
  if capture == 0 then error("invalid pattern capture") end
  lengths[capture] = at - starts[capture]
  local found = match(item.next, at)
  if not found then lengths[capture] = OPEN end
  return found
end

function matchers.balance(item, at)
  if byte(subject, at) ~= item.left then return nil end
  local depth = 1
  for index = at + 1, #subject do
    local code = byte(subject, index)
    if code == item.right then depth = depth - 1 elseif code == item.left then depth = depth + 1 end
    if depth == 0 then return match(item.next, index + 1) end
  end
end

function matchers.frontier(item, at)
  if item.members[at > 1 and byte(subject, at - 1) or 0] or not item.members[byte(subject, at) or 0] then return nil end
  return match(item.next, at)
end

function matchers.same(item, at)
  local start, length = starts[item.capture], lengths[item.capture]
  if item.capture == 0 or item.capture > level or length == OPEN then error("invalid capture index") end
  if length == POSITION or at + length - 1 > #subject then return nil end
  if length > LONG then check() end
  if sub(subject, start, start + length - 1) ~= sub(subject, at, at + length - 1) then return nil end
  return match(item.next, at + length)
end

-- The start of the first match at or after `at`, and the position after it.
local function search(items, text, at, anchored)
  subject = text
  local first = items
  if first and first.kind == "open" then first = first.next end
  local class = not anchored and first and (first.kind == "one" or first.kind == "+") and first.members.class
  if class and #class > LONG then class = nil end
  while at <= #text + 1 do
    if class then at = find_first(text, class, at) end
    if not at then return nil end
    level = 0
    local stop = match(items, at)
    if stop then return at, stop elseif anchored then return nil end
    at = at + 1
  end
end

-- One capture of the last match. Without captures, the whole match (`start` to before `stop`) stands in for the first.
local function capture(index, start, stop)
  if index > level then
    if index ~= 1 then error("invalid capture index") end
    return sub(subject, start, stop - 1)
  end
  local length = lengths[index]
  if length == OPEN then error("unfinished capture") elseif length == POSITION then return starts[index] end
  if length > LONG then check() end
  return sub(subject, starts[index], starts[index] + length - 1)
end

-- All captures of the last match. Without `start`, the whole match does not stand in for a missing first one.
local function captures(start, stop)
  if level == 0 and not start then return elseif level <= 1 then return capture(1, start, stop) end
  local all = {}
  for index = 1, level do all[index] = capture(index) end
  return unpack(all)
end

S.matcher = { parse = parse, search = search, capture = capture, captures = captures }
S.after_run[#S.after_run + 1] = function() subject = nil end
