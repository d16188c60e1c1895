-- What a library sees while it is loaded: how to register functions, and little else. These see what scripts do when they are called.
-- Runs once, after the prelude, which has put `lock` and `only` into `host`.
local host, seen = ...
local error, lower, format, pairs, pcall, select, setmetatable, tostring, type =
  error, string.lower, string.format, pairs, pcall, select, setmetatable, tostring, type

-- What the library that is being loaded has registered.
local found

local expected = { function_name = "string", callback = "function", description = "string", flags = "table" }

-- The function by which it does so. Errors call it as the library did.
local function registers(by)
  local own = by .. ".register_function"
  local function refuse(text)
    error(format(text, own), 3)
  end
  return function(...)
    local count, given, callback = select("#", ...), ...
    if not found then
      refuse("%s can only be called on FUNCTION LOAD command")
    elseif count < 1 or count > 2 then
      refuse("wrong number of arguments to %s")
    elseif count == 2 then
      if type(given) ~= "string" then
        refuse("first argument to %s must be a string")
      elseif type(callback) ~= "function" then
        refuse("second argument to %s must be a function")
      end
      given = { function_name = given, callback = callback }
    elseif type(given) ~= "table" then
      refuse("calling %s with a single argument is only applicable to Lua table (representing named arguments).")
    end
    for argument, value in pairs(given) do
      if not expected[argument] then
        refuse("unknown argument given to %s")
      elseif argument == "flags" and type(value) ~= "table" then
        refuse("flags argument to %s must be a table representing function flags")
      elseif type(value) ~= expected[argument] then
        refuse(argument .. " argument given to %s must be a " .. expected[argument])
      end
    end
    local name, run = given.function_name, given.callback
    if not name then
      refuse("%s must get a function name argument")
    elseif not run then
      refuse("%s must get a callback argument")
    elseif found.functions[lower(name)] then
      refuse("Function already exists in the library")
    end
    found.functions[lower(name)] = run
    found[#found + 1] = { name = name, description = given.description, flags = given.flags }
  end
end

local function server(by)
  local own = { register_function = registers(by) }
  for name, value in pairs(host.redis) do
    if name == "log" or name:find("^LOG_") or name:find("^REDIS_") then
      own[name] = value
    end
  end
  return host.only(own)
end

local loading = host.only({ redis = server("redis"), server = server("server") })
local front = { __index = seen, __metatable = false }

return host.lock(setmetatable({}, front)), function(library)
  found, front.__index = { functions = {} }, loading
  local ok, problem = pcall(library)
  local all = found
  found, front.__index = nil, seen
  return ok, ok and all or problem
end
