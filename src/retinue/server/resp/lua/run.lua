-- Compiling and running: the functions that Python calls.
local S = ...
local create, resume, sethook, dump, sub = coroutine.create, coroutine.resume, debug.sethook, string.dump, string.sub
local type, rawget, tostring, xpcall, after_run = type, rawget, tostring, xpcall, S.after_run
local CHUNK = 256 -- bytes compiled between two polls: long chains of `or` take quadratic time

-- The bytecode of a script; or nil and "time" or the compiler's message.
function S.dump(source)
  if sub(source, 1, 1) == "\27" then return nil, "user_script:1: unexpected symbol near 'char(27)'" end
  local at, late = 1, false
  local compiled, problem = load(function()
    late = late or S.host_is_over()
    at = at + CHUNK
    return not late and sub(source, at - CHUNK, at - 1) or nil
  end, "@user_script")
  if late then return nil, "time" elseif not compiled then return nil, problem end
  return dump(compiled), nil
end

local scripts = {}

-- Keeps a compiled script, or drops it.
function S.store(sha, bytecode)
  scripts[sha] = bytecode and setfenv(assert(loadstring(bytecode)), S.environment)
end

local keys, arguments, longest = {}, {}, 0 -- of the next run

-- The keys and then the arguments, of which `before` have come already.
function S.add_inputs(key_count, before, ...)
  for offset, input in ipairs({ ... }) do
    local index = before + offset
    if index <= key_count then keys[index] = input else arguments[index - key_count] = input end
    if #input > longest then longest = #input end
  end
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

local function reply_of(sha, client_version, source_bytes)
  line = nil
  S.begin(source_bytes > longest and source_bytes or longest)
  local ok, result = xpcall(scripts[sha], locate)
  if not ok then S.rethrow_cap(result) end
  S.trust()
  if ok then return S.encode_reply(result, client_version, S.script_version) end
  local where = line and " script: " .. sha .. ", on @user_script:" .. line .. "." or ""
  return S.error_reply(S.one_line(error_text(result) .. "") .. where)
end

local thread -- the hook is set on the script's coroutine alone

-- The end of the reply, whose chunks have gone to Python; or nil and the cap that the script went past.
function S.run(sha, client_version, source_bytes, memory_limit)
  S.memory_limit = memory_limit
  S.reset(keys, arguments)
  thread = create(reply_of)
  local ok, reply = resume(thread, sha, client_version, source_bytes)
  if ok then return reply, nil end
  local cap = S.aborted(reply)
  return nil, cap or error(reply, 0)
end

-- After compiling or running, without the memory cap. Returns the bytes that were freed.
function S.tidy()
  if thread then sethook(thread) end
  thread, keys, arguments, longest = nil, {}, {}, 0
  S.reset()
  for index = 1, #after_run do after_run[index]() end
  return S.collect_if_due()
end
