-- The library `redis`, which Valkey also calls `server`.
local S = ...
local type, select, error, unpack, tonumber, concat = type, select, error, unpack, tonumber, table.concat
local byte, find, sub = string.byte, string.find, string.sub
local abort, trust, distrust, from_host = S.abort, S.trust, S.distrust, S.from_host
local decode, number_text, host_command, BATCH = S.decode_reply, S.number_text, S.host_command, S.BATCH
local MINUS = byte("-")

local major, minor, patch = string.match(S.REDIS_VERSION, "(%d+)%.(%d+)%.(%d+)")
local redis = {
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
  REDIS_VERSION = S.REDIS_VERSION, REDIS_VERSION_NUM = major * 65536 + minor * 256 + patch,
  SERVER_NAME = "retinue",
}

local function failure(text) return { err = "ERR " .. text } end

-- Trusted code: the command's reply as a Lua value, whether it is an error, and the length of its longest string.
local function command(...)
  local count, arguments, size = select("#", ...), { ... }, 0
  if count == 0 then return failure("Please specify at least one argument for this redis lib call"), true, 0 end
  for index = 1, count do
    local argument = arguments[index]
    if type(argument) == "number" then
      argument = number_text(argument)
      arguments[index] = argument
    elseif type(argument) ~= "string" then
      return failure("Lua redis lib command arguments must be strings or integers"), true, 0
    end
    size = size + #argument
  end
  if size > S.memory_limit then abort("memory") end
  if count > BATCH then S.stage(arguments, count) end
  local reply = from_host(host_command(S.script_version, unpack(arguments, 1, count > BATCH and 0 or count)))
  local value, longest = decode(reply)
  return value, byte(reply) == MINUS, longest
end

function redis.call(...)
  trust()
  local value, failed, bytes = command(...)
  distrust(bytes)
  if failed then error(value) end
  return value
end

function redis.pcall(...)
  trust()
  local value, _, bytes = command(...)
  distrust(bytes)
  return value
end

function redis.status_reply(...)
  if select("#", ...) ~= 1 or type((...)) ~= "string" then return failure("wrong number or type of arguments") end
  return { ok = (...) }
end

function redis.error_reply(...)
  local text = ...
  if select("#", ...) ~= 1 or type(text) ~= "string" then return failure("wrong number or type of arguments") end
  if byte(text) == MINUS then text = sub(text, 2) end
  local last = (find(text, "\0", 1, true) or #text + 1) - 1 -- as in Redis, the text ends at a NUL
  while last > 0 and find(sub(text, last, last), "[\r\n]") do last = last - 1 end
  text = sub(text, 1, last)
  return find(text, " ", 1, true) and { err = text } or failure(text)
end

local function text_of(value)
  return type(value) == "string" and value or type(value) == "number" and value .. "" or nil
end

function redis.sha1hex(...)
  if select("#", ...) ~= 1 then error(failure("wrong number of arguments")) end
  return from_host(S.host_sha1(text_of((...)) or ""))
end

function redis.log(...)
  local count, arguments, words = select("#", ...), { ... }, {}
  if count < 2 then error(failure("redis.log() requires two arguments or more.")) end
  local level = tonumber(arguments[1]) or error(failure("First argument must be a number (log level)."))
  if not (level >= 0 and level < 4) then error(failure("Invalid debug level.")) end
  for index = 2, count do
    local word = text_of(arguments[index])
    words[#words + 1] = word and sub(word, 1, 1024)
  end
  from_host(S.host_log(level - level % 1, concat(words, " ")))
end

function redis.setresp(...)
  if select("#", ...) ~= 1 then error(failure("redis.setresp() requires one argument.")) end
  local version = tonumber((...))
  if version ~= 2 and version ~= 3 then error(failure("RESP version must be 2 or 3.")) end
  S.script_version = version
end

function redis.replicate_commands() return true end

function redis.set_repl(...)
  if select("#", ...) ~= 1 then error(failure("redis.set_repl() requires one argument.")) end
  if tonumber((...)) ~= redis.REPL_ALL then
    error(failure("Every write is replicated in retinue: redis.set_repl() accepts only redis.REPL_ALL."))
  end
end

S.redis = S.leave_out(redis, "redis.", "acl_check_cmd breakpoint debug")
