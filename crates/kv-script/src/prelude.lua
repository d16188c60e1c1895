-- What a script sees: the functions of Lua 5.1 that Redis lets it use, and the server's own, none of which it can change.
-- Runs once. `host` holds what Rust provides. Its errors are objects, of which `host.text` gives the text.
local host = ...
local error, lock, pcall, setmetatable, tostring, type, xpcall = error, lock, pcall, setmetatable, tostring, type, xpcall

local redis, cjson = host.redis, host.cjson

local function answer(field, text)
  if type(text) ~= "string" then
    return { err = "ERR wrong number or type of arguments" }
  end
  return { [field] = text }
end

function redis.status_reply(text)
  return answer("ok", text)
end

function redis.error_reply(text)
  if type(text) == "string" then
    text = text:gsub("^%-", "")
    if not text:find(" ", 1, true) then
      text = "ERR " .. text
    end
  end
  return answer("err", text)
end

-- Effects are replicated, always; there is no debugger.
function redis.replicate_commands()
  return true
end
function redis.breakpoint()
  return false
end
function redis.debug() end

redis.LOG_DEBUG, redis.LOG_VERBOSE, redis.LOG_NOTICE, redis.LOG_WARNING = 0, 1, 2, 3
redis.REPL_NONE, redis.REPL_AOF, redis.REPL_SLAVE, redis.REPL_REPLICA, redis.REPL_ALL = 0, 1, 2, 2, 3

cjson.null = host.null
cjson._NAME, cjson._VERSION = "cjson", "2.1.0"

-- Who catches an error of a command or of a library gets its text.
local function readable(problem)
  if type(problem) == "userdata" or type(problem) == "table" and problem.err ~= nil then
    return host.text(problem)
  end
  return problem
end

local function settle(ok, problem, ...)
  if ok then
    return ok, problem, ...
  end
  -- Nobody catches that the script is to end.
  if host.is_over() then
    error(problem, 0)
  end
  return ok, readable(problem)
end

local resume = coroutine.resume

function coroutine.resume(...)
  return settle(resume(...))
end

local function compile(text, name)
  return host.compile(text, name or text)
end

lock(getmetatable(""))

local globals = {
  _VERSION = _VERSION,
  assert = assert,
  coroutine = lock(coroutine),
  error = error,
  gcinfo = gcinfo,
  getmetatable = getmetatable,
  ipairs = ipairs,
  math = lock(math),
  next = next,
  os = lock({ clock = os.clock }),
  pairs = pairs,
  rawequal = rawequal,
  rawget = rawget,
  rawset = rawset,
  select = select,
  setmetatable = setmetatable,
  string = lock(string),
  table = lock(table),
  tonumber = tonumber,
  tostring = tostring,
  type = type,
  unpack = unpack,
  bit = lock(host.bit),
  cjson = lock(cjson),
  cmsgpack = lock(host.cmsgpack),
  redis = lock(redis),
  server = redis, -- as Valkey calls it
  struct = lock(host.struct),
  loadstring = compile,
  collectgarbage = function(option)
    return option == "count" and collectgarbage("count") or 0
  end,
  load = function(read, name)
    local text = ""
    for piece in read do
      if piece == "" then
        break
      end
      text = text .. piece
    end
    return compile(text, name or "=(load)")
  end,
  pcall = function(...)
    return settle(pcall(...))
  end,
  xpcall = function(call, handle)
    return settle(xpcall(call, function(problem)
      -- Nothing could stop a handler of the error that stops the script: Lua calls no hook within a hook.
      if host.is_over() then
        return problem
      end
      return handle(readable(problem))
    end))
  end,
}
globals._G = globals

-- Nothing can be added to these values, and whatever else is looked for is an error.
local function only(values)
  local refuses = {
    __index = function(_, name)
      error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
    end,
  }
  return lock(setmetatable(values, lock(refuses)))
end

host.lock, host.only = lock, only

local function clear()
  lock(globals, false)
  globals.KEYS, globals.ARGV = {}, {}
  lock(globals)
end

only(globals)
clear()

return globals, clear
