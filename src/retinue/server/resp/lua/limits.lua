-- The caps on time and memory. A count hook polls the step's clock, and runs the collector.
--
-- One instruction can be slow: comparing strings costs up to 6 ns a byte. So the hook fires more often the longer a
-- string may be. Only `..` makes strings unseen, at most four times as long every five instructions. The collector runs
-- only when we say so, so the heap's growth between two checks bounds them.
local S = ...
local sethook, collectgarbage, gcinfo, error = debug.sethook, collectgarbage, gcinfo, error
local floor, log, max, min = math.floor, math.log, math.max, math.min
local host_is_over, now_s, arm = S.host_is_over, S.host_now_s, S.host_arm

local GROWTH = log(4) / 5
local TRUSTED_INTERVAL = 500
local POLL_KIB, POLL_S = 8192, 0.001 -- a poll is due if this much may have been read, and this time has passed
local LONG_KIB = S.LONG_BYTES / 1024 -- with a string this long, a poll is due at once
local SLOW_KIB, LONG_SLOW_KIB = 8192, 65536 -- with one this long, every instruction is followed by a check
local SLACK_KIB = 512 -- garbage that is not worth a GC cycle
local GC_SHARE = 0.1 -- of the time, for GC cycles that the memory cap does not need

local aborted -- the cap that the script went past
local read_kib, peak_kib = 0, 0
local heap, live, collect_at, ceiling -- KiB
local poll_at_s, collect_at_s = 0, 0
local longest, interval -- KiB of the longest string that may exist; instructions between two checks
local confirmed -- `longest` without the growth since the last GC cycle, which may be that of a table
local trusted = false
local hook

local function abort(cap)
  aborted = aborted or cap
  error(aborted, 0)
end

local function set_longest(kib)
  local slow_kib = SLOW_KIB
  if kib >= LONG_KIB then slow_kib, read_kib, poll_at_s = LONG_SLOW_KIB, POLL_KIB, 0 end
  slow_kib = min(slow_kib, S.memory_limit / 1024 / 16) -- it also bounds the garbage between two checks
  longest, interval = kib, max(1, floor(log(slow_kib / kib) / GROWTH))
end

local function set_hook() sethook(hook, "", trusted and TRUSTED_INTERVAL or interval) end

local function next_gc_kib() return heap + max(SLACK_KIB, min(heap, (ceiling - heap) / 4)) end

-- Returns the KiB that were freed.
local function free_garbage()
  local before = gcinfo()
  collectgarbage("collect")
  collectgarbage("stop")
  heap, peak_kib = gcinfo(), max(peak_kib, before)
  return before - heap
end

-- `..` builds its result in a buffer, of which each GC cycle leaves a quarter. So a second GC cycle frees 3/16 of
-- the longest such string, which shows whether it was a string that made the heap grow.
local function collect()
  sethook(hook, "", TRUSTED_INTERVAL) -- so that it does not fire in between
  local begun_s = now_s()
  free_garbage()
  if longest > confirmed then
    confirmed = max(confirmed, min(longest, free_garbage() * 16 / 3))
    set_longest(confirmed)
  end
  live, collect_at = heap, next_gc_kib()
  collect_at_s = begun_s + (now_s() - begun_s) / GC_SHARE
  set_hook()
end

-- Lua hashes only 32 bytes of a string, so dead strings slow down the making of similar ones: time is a reason to
-- collect, too.
local function poll()
  read_kib = 0
  local time_s = now_s()
  if time_s < poll_at_s then return end
  poll_at_s = time_s + POLL_S
  if host_is_over() then abort("time") end
  if heap > live + SLACK_KIB and time_s > collect_at_s then collect_at = 0 end
end

-- Sees what the last instructions have allocated. Where a library calls this, the hook can run between any two
-- instructions and change `heap`, so the growth is computed only once.
local function check(instructions)
  local now = gcinfo()
  local grown = now - heap
  heap = now
  if grown > longest and not trusted then
    set_longest(grown)
    set_hook()
    if grown > max(SLACK_KIB, now / 32) then collect_at = 0 end -- a table need not slow the script down
  end
  read_kib = read_kib + (instructions or 1) * (longest + now / 16) -- `next` may cross a table as large as the heap
  if read_kib >= POLL_KIB then poll() end
  if now > collect_at then collect() end
end

function hook()
  check(trusted and TRUSTED_INTERVAL or interval)
  -- Lua counts the hook's own instructions, such as its return.
  sethook(hook, "", trusted and TRUSTED_INTERVAL or interval + 1)
end

-- Our own loops call `check` after anything slow, so the hook fires less often. They must not run a script's code.
function S.trust()
  sethook(hook, "", TRUSTED_INTERVAL)
  local grown = gcinfo() - heap
  if grown > longest then set_longest(grown) end
  trusted = true
end

-- Back to the script's pace. `bytes` is the length of the longest string that the script gets.
function S.distrust(bytes)
  if bytes > confirmed * 1024 then
    confirmed = bytes / 1024
    set_longest(max(longest, confirmed))
  end
  check(interval) -- setting the hook resets its count, so a loop around us would never be checked
  trusted = false
  sethook(hook, "", interval)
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

S.after_run = {} -- functions that drop what a library still holds of a script's data

local resting -- KiB after the last GC cycle between two scripts

-- Called on the script's coroutine. No constant or argument of the script is longer than `bytes`.
function S.begin(bytes)
  aborted, trusted, collect_at_s, ceiling = nil, false, 0, resting + S.memory_limit / 1024
  set_longest(longest)
  arm()
  heap = gcinfo()
  live, collect_at = heap, next_gc_kib()
  S.distrust(bytes)
end

-- The cap that ended the script's coroutine with this error, if one did.
function S.aborted(problem)
  if problem == "not enough memory" then aborted = aborted or "memory" end
  return aborted
end

-- Between scripts. Garbage strings can come back to life without growth, so `longest` holds until they are gone.
-- Returns the bytes by which the heap has shrunk from its peak.
function S.collect_if_due()
  if resting and not aborted and longest <= 64 and gcinfo() < resting + SLACK_KIB then return 0 end
  repeat until free_garbage() < 16 -- the buffer and the table of strings shrink gradually
  local freed_kib = peak_kib - heap
  resting, peak_kib, longest, confirmed = heap, 0, 1, 1
  return freed_kib * 1024
end

S.abort, S.check = abort, check
S.collect_if_due()
