-- Builds the environment of scripts. Returns it, the function that runs a script, and the one that forgets it.

local libraries, caught, reserve = ...
local error, pcall, xpcall, rawget, rawlen, type = error, pcall, xpcall, rawget, rawlen, type
local tonumber, tostring, unpack, info, format = tonumber, tostring, unpack, debug.info, string.format

local UNPACK_MAX = 8000
-- Byte operations that a native function may take without asking for them.
local FREE_WORK = 65536

local function pick(from, names)
    local picked = {}
    for name in string.gmatch(names, "%S+") do
        picked[name] = from[name]
    end
    return picked
end

local env = pick(_G, [[assert error getmetatable ipairs next pairs rawequal rawget rawset select setmetatable
    tonumber type]])
env.string = pick(string, "byte char format len lower reverse sub upper")
env.table = pick(table, "getn insert maxn remove")
env.math = pick(math, [[abs acos asin atan atan2 ceil cos cosh deg exp floor fmod frexp huge ldexp log log10 max min
    modf pi pow rad random sin sinh sqrt tan tanh]])
env.math.mod = math.fmod
env._VERSION = "Lua 5.1"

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

-- Functions that differ in Luau.

function env.tostring(value)
    return type(value) == "number" and format("%.14g", value) or tostring(value)
end

function env.unpack(list, first, last)
    if type(list) == "table" and not ((tonumber(last) or rawlen(list)) - (tonumber(first) or 1) < UNPACK_MAX) then
        error("too many results to unpack", 2)
    end
    return unpack(list, first, last)
end

local next_seed
function env.math.randomseed(seed)
    next_seed = next_seed or math.random(0, 2147483646)
    math.randomseed(seed)
end

-- Native functions whose time does not follow from the memory that they allocate.

local function size(value)
    return type(value) == "string" and #value or 32
end

for name, search in pick(string, "find gmatch gsub match") do
    env.string[name] = function(text, pattern, ...)
        local work = size(text) * size(pattern)
        if work > FREE_WORK then
            reserve(work)
        end
        return search(text, pattern, ...)
    end
end

function env.string.rep(text, count)
    local work = 4 * size(text) * (tonumber(count) or 0)
    if work > FREE_WORK then
        reserve(work)
    end
    return string.rep(text, count)
end

function env.table.concat(list, separator, ...)
    local work = type(list) == "table" and rawlen(list) * (32 + size(separator)) or 0
    if work > FREE_WORK then
        reserve(work)
    end
    return table.concat(list, separator, ...)
end

-- Only a function written in Lua can be interrupted.
local function interruptible(callback)
    if type(callback) ~= "function" or info(callback, "s") ~= "[C]" then
        return callback
    end
    return function(a, b)
        return callback(a, b)
    end
end

local function is_less(a, b)
    return a < b
end

local function is_quick_to_sort(list)
    if type(list) ~= "table" or rawlen(list) > 16384 then
        return false
    end
    for index = 1, rawlen(list) do
        local value = rawget(list, index)
        if type(value) ~= "number" and (type(value) ~= "string" or #value > 256) then
            return false
        end
    end
    return true
end

function env.table.sort(list, order)
    if order == nil and not is_quick_to_sort(list) then
        order = is_less
    end
    table.sort(list, interruptible(order))
end

for name, walk in pick(table, "foreach foreachi") do
    env.table[name] = function(list, callback)
        return walk(list, interruptible(callback))
    end
end

-- Commands. `call` returns the reply, and whether it is an error.

local call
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
    for level = 2, 8 do
        if info(level, "s") == "user_script" then
            line = info(level, "l")
            break
        end
    end
    return err
end

-- Returns the script's result, or its error and the line of that.
local function run(script, commands, keys, args)
    call, line, arguments.KEYS, arguments.ARGV = commands, 0, keys, args
    if next_seed then
        math.randomseed(next_seed)
        next_seed = nil
    end
    local ok, result = xpcall(script, locate)
    if ok then
        return result
    end
    return caught(result), line
end

local function forget()
    call, arguments.KEYS, arguments.ARGV = nil, nil, nil
end

return env, run, forget
