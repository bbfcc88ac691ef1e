-- Long strings, in chunks. This is trusted code.
--
-- The hook cannot stop a C function, and those that build a string leave many times its length as garbage.
local S = ...
local unpack, concat, find, sub, min = unpack, table.concat, string.find, string.sub, math.min
local abort, check, from_host = S.abort, S.check, S.from_host
local CHUNK, FIRST_CHUNK = 8192, 256
local BATCH = 1000 -- arguments of one call: C's stack holds 8,000

-- Hands Python a list of strings for the next call.
function S.stage(strings, count)
  for first = 1, count, BATCH do
    from_host(S.host_stage(first - 1, unpack(strings, first, min(first + BATCH - 1, count))))
  end
end

-- Two functions: one adds a string, and the other returns what has not gone to `write` as a chunk.
local function chunked(write)
  local parts, count, size = {}, 0, 0
  local function rest() return concat(parts, "", 1, count) end
  local function add(text)
    local length = #text
    if size + length > CHUNK then
      write(rest())
      count, size = 0, 0
      check()
      if length > CHUNK then return write(text) end
    end
    if length > 0 then
      count, size = count + 1, size + length
      parts[count] = text
    end
  end
  return add, rest
end

-- Two functions: one adds a string, and the other returns all of them as one.
local function buffer()
  local chunks, size = {}, 0
  local add, rest = chunked(function(chunk)
    chunks[#chunks + 1], size = chunk, size + #chunk
    if size > S.memory_limit / 2 then abort("memory") end -- the result needs as much again
  end)
  return add, function()
    if size == 0 then return rest() end
    chunks[#chunks + 1] = rest()
    S.stage(chunks, #chunks)
    chunks = nil
    return from_host(S.host_join())
  end
end

-- For a script: the string of all that `fill(add, ...)` adds as trusted code.
function S.build(fill, ...)
  S.trust()
  local add, finish = buffer()
  fill(add, ...)
  local text = finish()
  S.distrust(#text)
  return text
end

-- Adds `convert(chunk, ...)` for each chunk of a text.
function S.add_converted(add, text, convert, ...)
  for at = 1, #text, CHUNK do add((convert(sub(text, at, at + CHUNK - 1), ...))) end
end

-- The first position from `at` on of a character class, or of a short plain string.
function S.find_first(text, wanted, at, plain)
  local size, overlap = FIRST_CHUNK, plain and #wanted or 0
  while #text - at > 8 * CHUNK do
    local found = find(sub(text, at, at + size + overlap), wanted, 1, plain)
    if found then return at + found - 1 end
    at, size = at + size, min(2 * size, CHUNK)
  end
  return (find(text, wanted, at, plain))
end

S.CHUNK, S.BATCH, S.chunked, S.buffer = CHUNK, BATCH, chunked, buffer
