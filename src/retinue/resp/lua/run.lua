-- Compiling and running: the functions that Python calls.
local S = ...
local create, resume, sethook, dump, sub = coroutine.create, coroutine.resume, debug.sethook, string.dump, string.sub
local type, rawget, tostring, xpcall = type, rawget, tostring, xpcall
local PIECE = 256 -- bytes compiled between two looks at the clock: long chains of `or` take quadratic time

-- The bytecode of a script; or nil and "time" or the compiler's message.
function S.dump(source)
  if sub(source, 1, 1) == "\27" then return nil, "user_script:1: unexpected symbol near 'char(27)'" end
  local at, late = 1, false
  local compiled, problem = load(function()
    late = late or S.host_seconds_left() <= 0
    at = at + PIECE
    return not late and sub(source, at - PIECE, at - 1) or nil
  end, "@user_script")
  if late then return nil, "time" elseif not compiled then return nil, problem end
  return dump(compiled), nil
end

function S.load(bytecode)
  return setfenv(assert(loadstring(bytecode)), S.environment)
end

local line -- of the error that ended the script

local function locate(problem)
  line = S.script_line()
  return S.relocate(problem)
end

local function error_text(problem)
  if type(problem) ~= "table" then return "ERR " .. tostring(problem) end
  local text = rawget(problem, "err")
  return (type(text) == "string" or type(text) == "number") and text or "ERR unknown error"
end

local function reply_of(script, sha, client_version)
  line = nil
  S.begin()
  local ok, result = xpcall(script, locate)
  if not ok then S.rethrow_cap(result) end
  S.trust()
  if ok then return S.encode_reply(result, client_version, S.script_version) end
  local where = line and " script: " .. sha .. ", on @user_script:" .. line .. "." or ""
  return S.error_reply(S.one_line(error_text(result) .. "") .. where)
end

local thread -- the hook is set on the script's coroutine alone

-- The reply; or nil and the cap that the script went past.
function S.run(script, sha, client_version, keys, arguments)
  S.reset(keys, arguments)
  thread = create(reply_of)
  local ok, reply = resume(thread, script, sha, client_version)
  if ok then return reply, nil end
  return nil, S.aborted() or "memory"
end

-- After each of the above, without the memory cap.
function S.tidy()
  if thread then sethook(thread) end
  thread = nil
  S.reset()
  S.forget_reply()
  S.collect_if_due()
end
