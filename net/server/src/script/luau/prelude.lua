-- Completes the environment of `standard.lua`. Returns it, and the functions that run and forget a script.

local env, generator, libraries, caught, call = ...
local error, pcall, xpcall, rawget, tostring, type, info = error, pcall, xpcall, rawget, tostring, type, debug.info

-- Errors. `caught` turns those of Rust into strings, and aborts the script if memory has run out.

local function settle(ok, ...)
    if ok then
        return true, ...
    end
    local err = caught((...))
    local text = type(err) == "table" and rawget(err, "err")
    return false, type(text) == "string" and text or err
end

function env.pcall(...)
    return settle(pcall(...))
end

local function handle(handler, ok, ...)
    if ok then
        return true, ...
    end
    local _, result = pcall(handler, caught((...)))
    return false, caught(result)
end

function env.xpcall(body, handler, ...)
    return handle(handler, pcall(body, ...))
end

-- Commands. `call` returns the reply, and whether it is an error.

local redis = libraries.redis

function redis.call(...)
    local reply, has_failed = call(...)
    if has_failed then
        error(reply)
    end
    return reply
end

function redis.pcall(...)
    return (call(...))
end

-- The native functions convert a chunk at a time, so that the script can be suspended in between.

for _, name in { "encode", "decode" } do
    local convert = libraries.cjson[name]
    libraries.cjson[name] = function(input)
        local result, paused = convert(input)
        while paused do
            result, paused = convert(input, result, paused)
        end
        return result
    end
end

-- Everything that a script can reach is frozen, except its arguments.

for name, library in libraries do
    env[name] = library
end
for _, value in env do
    if type(value) == "table" then
        table.freeze(value)
    end
end
env.server, env._G = redis, env

local arguments = setmetatable({}, {
    __index = function(_, name)
        error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
    end,
})
table.freeze(setmetatable(env, {
    __index = arguments,
    __newindex = function()
        error("Attempt to modify a readonly table", 2)
    end,
}))
getmetatable(env).__metatable = false
getmetatable("").__index = env.string
table.freeze(getmetatable(""))

local line
local function locate(err)
    for level = 2, 32 do
        if info(level, "s") == "user_script" then
            line = info(level, "l")
            break
        end
    end
    return err
end

-- Returns the script's result, or its error and the line of that.
local function run(script, keys, args)
    line, arguments.KEYS, arguments.ARGV = 0, keys, args
    generator.is_seeded = false
    local ok, result = xpcall(script, locate)
    if ok then
        return result
    end
    return caught(result), line
end

local function forget()
    arguments.KEYS, arguments.ARGV = nil, nil
end

return env, run, forget
