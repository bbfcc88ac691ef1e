-- The caps on time and memory.
--
-- A count hook reads the clock, but one instruction can be slow: comparing strings costs up to 6 ns a byte. So the
-- hook fires more often the longer a string may be. Only `..` makes strings unseen, at most four times as long every
-- five instructions. The collector runs only when we say so, so the heap's growth between two looks bounds them.
local S = ...
local clock, sethook, collectgarbage, gcinfo, error = os.clock, debug.sethook, collectgarbage, gcinfo, error
local floor, log, max, min, concat = math.floor, math.log, math.max, math.min, table.concat
local seconds_left, arm = S.host_seconds_left, S.host_arm

local SLOW_KIB = 1024 -- with strings this long, every instruction is followed by a look at the clock
local GROWTH = log(4) / 5
local TRUSTED_STEP = 500
local SLACK_KIB = 512 -- garbage that is not worth a collection

local aborted -- the cap that the script went past
local ask_at -- the process's CPU time before which this thread cannot have used up its own
local heap, collect_at, ceiling -- KiB
local longest, step -- KiB of the longest string that may exist; instructions between two looks
local trusted = false
local look

local function abort(cap)
  aborted = aborted or cap
  error(aborted, 0)
end

local function set_longest(kib)
  longest, step = kib, max(1, floor(log(SLOW_KIB / kib) / GROWTH))
end

local function next_collection() return heap + max(SLACK_KIB, min(heap, (ceiling - heap) / 4)) end

local function collect()
  collectgarbage("collect")
  collectgarbage("stop")
  heap = gcinfo()
  collect_at = next_collection()
end

-- Aborts unless this many seconds are left.
local function afford(seconds)
  if clock() + seconds < ask_at then return end
  local left = seconds_left()
  if left <= seconds then abort("time") end
  ask_at = clock() + left
end

function look()
  if clock() >= ask_at then afford(0) end
  local now = gcinfo()
  if now == heap then return end
  if now - heap > longest and not trusted then
    set_longest(now - heap)
    sethook(look, "", step)
  end
  heap = now
  if now > collect_at then collect() end
end

-- Our own loops do nothing slow unannounced, so they run with fewer looks. They must not run a script's code.
function S.trust()
  local grown = gcinfo() - heap
  if grown > longest then set_longest(grown) end
  trusted = true
  sethook(look, "", TRUSTED_STEP)
end

-- Back to the script's pace. `bytes` is the length of the longest string that was made meanwhile.
function S.distrust(bytes)
  look() -- setting the hook resets its count, so a loop around us would never be looked at
  trusted = false
  if bytes > longest * 1024 then set_longest(bytes / 1024) end
  sethook(look, "", step)
end

-- The result of a guarded Python function, which has lifted the memory cap.
function S.from_host(result)
  arm()
  if not result then abort("host") end
  return result
end

-- To be called wherever an error is caught: a cap cannot be.
function S.rethrow_cap(problem)
  if aborted or problem == "not enough memory" then abort("memory") end
  if type(problem) == "userdata" and getmetatable(problem) then abort("host") end -- such as KeyboardInterrupt
end

-- Joins strings of this size in all.
function S.join(parts, bytes)
  if bytes > 4096 then afford(#parts * 3e-8 + bytes * 2e-9) end
  return concat(parts)
end

S.after_run = {} -- functions that drop what a library still holds of a script's data

local resting -- KiB after the last collection between two scripts

-- Called on the script's coroutine. No constant or argument of the script is longer than `bytes`.
function S.begin(bytes)
  aborted, trusted, ask_at = nil, false, 0
  ceiling = resting + S.MEMORY_LIMIT / 1024
  arm()
  heap = gcinfo()
  collect_at = next_collection()
  S.distrust(bytes)
end

-- The cap that ended the script's coroutine with this error, if one did.
function S.aborted(problem)
  if problem == "not enough memory" then aborted = aborted or "memory" end
  return aborted
end

-- Between scripts. Garbage strings can come back to life without growth, so `longest` holds until they are gone.
function S.collect_if_due()
  if resting and not aborted and longest <= 16 and gcinfo() < resting + SLACK_KIB then return end
  ceiling = math.huge
  collect()
  resting = heap
  set_longest(1)
end

S.abort, S.afford, S.look = abort, afford, look
S.collect_if_due()
