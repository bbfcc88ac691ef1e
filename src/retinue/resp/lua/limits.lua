-- The caps on work and memory. Work is counted here, and reported to the budget (`script_budget.py`) now and then.
--
-- A count hook charges for instructions, but one can be slow: comparing strings costs up to 6 ns a byte. So the hook
-- fires, and reports, more often the longer a string may be. Only `..` makes strings unseen, at most four times as long
-- every five instructions. The collector runs only when we say so, so the heap's growth between two looks bounds them.
local S = ...
local sethook, collectgarbage, gcinfo, error = debug.sethook, collectgarbage, gcinfo, error
local floor, log, max, min, concat = math.floor, math.log, math.max, math.min, table.concat
local host_spend, arm = S.host_spend, S.host_arm

local INSTRUCTION, LOOK, REPORT, TRUST = 0.01, 0.2, 3, 2 -- prices
local REPORT_WORK, REPORT_KIB = 1000, 8192 -- a report is due after this work, or if this much may have been read
local SLOW_KIB = 1024 -- with strings this long, every instruction is followed by a look
local GROWTH = log(4) / 5
local TRUSTED_STEP = 500
local SLACK_KIB = 512 -- garbage that is not worth a collection

local aborted -- the cap that the script went past
local work, read_kib = 0, 0 -- since the last report
local heap, collect_at, ceiling -- KiB
local longest, step -- KiB of the longest string that may exist; instructions between two looks
local trusted = false
local hook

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

local function report()
  local is_spent = host_spend(work + REPORT) == 1
  work, read_kib = 0, 0
  if is_spent then abort("budget") end
end

-- Charges for work before it is done.
local function spend(units)
  work = work + units
  if work >= REPORT_WORK then report() end
end

-- Charges for the last instructions, and sees what they have allocated. Where a library calls this, the hook can run
-- between any two instructions and change `heap`, so the growth is computed only once.
local function look(instructions)
  local now = gcinfo()
  if now ~= heap then
    local grown = now - heap
    if grown > longest and not trusted then
      set_longest(grown)
      sethook(hook, "", step)
    end
    heap = now
    if now > collect_at then collect() end
  end
  instructions = instructions or 1
  work, read_kib = work + LOOK + instructions * INSTRUCTION, read_kib + instructions * longest
  if work >= REPORT_WORK or read_kib >= REPORT_KIB then report() end
end

function hook() look(trusted and TRUSTED_STEP or step) end

-- Our own loops do nothing slow unannounced, so they run with fewer looks. They must not run a script's code.
function S.trust()
  sethook(hook, "", TRUSTED_STEP)
  local grown = gcinfo() - heap
  if grown > longest then set_longest(grown) end
  trusted, work = true, work + TRUST
end

-- Back to the script's pace. `bytes` is the length of the longest string that was made meanwhile.
function S.distrust(bytes)
  look(step) -- setting the hook resets its count, so a loop around us would never be looked at
  trusted = false
  if bytes > longest * 1024 then set_longest(bytes / 1024) end
  sethook(hook, "", step)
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
  if bytes > 4096 then spend(#parts * 0.03 + bytes * 0.002) end
  return concat(parts)
end

S.after_run = {} -- functions that drop what a library still holds of a script's data

local resting -- KiB after the last collection between two scripts

-- Called on the script's coroutine. No constant or argument of the script is longer than `bytes`.
function S.begin(bytes)
  aborted, trusted, work, read_kib = nil, false, 0, 0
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

-- The work of a script that has ended, since its last report.
function S.unreported() return work end

S.abort, S.spend, S.look = abort, spend, look
S.collect_if_due()
