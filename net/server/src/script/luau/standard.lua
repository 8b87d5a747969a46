-- Lua 5.1's standard library as Valkey has it on x86-64, made of Luau's. Returns it, and the random `generator`.
--
-- Luau differs in how arguments become integers and text, in patterns and replacements, and in its random numbers. Its native
-- functions cannot be interrupted, so those whose time does not follow from the memory that they allocate call `reserve`.
--
-- Every call and return is an interrupt, so the string functions pass usual arguments on without calling a helper.

local reserve, null, sort = ...
local error, rawget, rawlen, rawset, select, tonumber, tostring, type, unpack =
    error, rawget, rawlen, rawset, select, tonumber, tostring, type, unpack
local abs, floor, fmod, info = math.abs, math.floor, math.fmod, debug.info
local find, format, gsub, match = string.find, string.format, string.gsub, string.match

local UNPACK_MAX = 8000
-- Byte operations that a native function may take without asking for them.
local FREE_WORK = 65536
-- Bounds of `alike_patterns`.
local PATTERNS_MAX, PATTERN_BYTES_MAX = 256, 256

local function pick(from, names)
    local picked = {}
    for name in string.gmatch(names, "%S+") do
        picked[name] = from[name]
    end
    return picked
end

local env = pick(_G, "assert error getmetatable ipairs next pairs rawequal rawget rawset select setmetatable tonumber type")
env.string = {}
env.table = pick(table, "getn maxn")
env.math = pick(math, [[abs acos asin atan atan2 ceil cos cosh deg exp floor fmod frexp huge log10 max min modf pi pow
    rad sin sinh sqrt tan tanh]])
env.math.mod = math.fmod
env._VERSION = "Lua 5.1"

-- Arguments. Each conversion leaves a value of the wrong type to the native function, which refuses it.

local function text(value)
    if type(value) == "number" then
        return format("%.14g", value)
    end
    return value
end

local function is_text_alike(number)
    return number % 1 == 0 and abs(number) < 1e14
end

-- C's cast to 64 bits and then to 32.
local function int(value)
    local number = tonumber(value)
    if not number or abs(number) < 2 ^ 31 then
        return value
    end
    number = abs(number) < 2 ^ 63 and (number - fmod(number, 1)) % 2 ^ 32 or 0
    return number < 2 ^ 31 and number or number - 2 ^ 32
end

-- C's cast to 64 bits, limited to beyond the ends of any string.
local function position(value)
    local number = tonumber(value)
    if not number or abs(number) < 2 ^ 30 then
        return value
    end
    return number > 0 and number < 2 ^ 63 and 2 ^ 30 or -2 ^ 30
end

local function whole(value, name)
    local number = tonumber(int(value))
    if not number then
        error(format("bad argument to '%s' (number expected, got %s)", name, type(value)), 3)
    end
    return number - fmod(number, 1)
end

local function admit(work)
    if work > FREE_WORK then
        reserve(work)
    end
end

local function size(value)
    return type(value) == "string" and #value or 32
end

-- Basic functions.

function env.tostring(...)
    local value = ...
    if value == null then
        return "userdata: (nil)"
    end
    return type(value) == "number" and text(value) or tostring(...)
end

function env.unpack(list, first, last)
    first, last = int(first), int(last)
    if type(list) == "table" and not ((tonumber(last) or rawlen(list)) - (tonumber(first) or 1) < UNPACK_MAX) then
        error("too many results to unpack", 2)
    end
    return unpack(list, first, last)
end

-- Strings.

for name, convert in pick(string, "len lower reverse upper") do
    env.string[name] = function(subject)
        return convert(type(subject) == "number" and text(subject) or subject)
    end
end

function env.string.sub(subject, first, last)
    if type(subject) == "string" and type(first) == "number" and abs(first) < 2 ^ 30 then
        if last == nil or type(last) == "number" and abs(last) < 2 ^ 30 then
            return string.sub(subject, first, last or #subject)
        end
    end
    return string.sub(text(subject), position(first), position(last))
end

function env.string.byte(subject, first, last)
    if type(subject) == "string" and (first == nil or type(first) == "number" and abs(first) < 2 ^ 30) then
        if last == nil then
            return string.byte(subject, first or 1)
        elseif type(last) == "number" and abs(last) < 2 ^ 30 then
            return string.byte(subject, first, last)
        end
    end
    return string.byte(text(subject), position(first), position(last))
end

function env.string.char(...)
    local count = select("#", ...)
    if count == 1 then
        return string.char(int(...))
    end
    local codes = { ... }
    for index = 1, count do
        codes[index] = int(codes[index])
    end
    return string.char(unpack(codes, 1, count))
end

function env.string.rep(subject, count)
    subject, count = text(subject), int(count)
    admit(4 * size(subject) * (tonumber(count) or 0))
    return string.rep(subject, count)
end

local function before_zero(subject)
    local zero = find(subject, "\0", 1, true)
    return zero and string.sub(subject, 1, zero - 1) or subject
end

local FORMAT_ITEM = "(%%[-+ #%d.]*(.?))"

local function format_each(template, values)
    local index = 0
    return (gsub(template, FORMAT_ITEM, function(item, kind)
        if item == "%%" then
            return "%"
        end
        index += 1
        local value = values[index]
        local piece = format(item, (kind == "s" or kind == "q") and text(value) or value)
        return (kind == "c" or (kind == "s" and #piece < 100)) and before_zero(piece) or piece
    end))
end

-- Whether `%s` or `%q` meets a number that Luau writes differently.
local function has_unlike_text(template, ...)
    local index = 0
    for item, kind in string.gmatch(template, FORMAT_ITEM) do
        index += item == "%%" and 0 or 1
        local value = (kind == "s" or kind == "q") and select(index, ...)
        if type(value) == "number" and not is_text_alike(value) then
            return true
        end
    end
    return false
end

function env.string.format(template, ...)
    template = type(template) == "number" and text(template) or template
    local result = format(template, ...)
    local is_alike = not find(result, "\0", 1, true)
    for index = 1, select("#", ...) do
        local value = select(index, ...)
        if type(value) == "number" and not (value % 1 == 0 and abs(value) < 1e14) then
            is_alike = is_alike and (find(template, "^[^sq]*$") or not has_unlike_text(template, ...))
            break
        end
    end
    return is_alike and result or format_each(template, { ... })
end

local LETTERS = { g = "g", G = "G" }

-- Recent patterns that mean the same in Luau. All scripts share them, and can tell only by their speed and steps.
local alike_patterns, alike_count = {}, 0

local function record_alike(pattern)
    if alike_count >= PATTERNS_MAX then
        alike_patterns, alike_count = {}, 0
    end
    alike_count += 1
    alike_patterns[pattern] = true
end

-- A pattern ends at a zero byte, and has no class `%g`.
local function as_pattern(subject, pattern)
    pattern = text(pattern)
    admit(size(subject) * size(pattern))
    if type(pattern) ~= "string" or alike_patterns[pattern] then
        return pattern
    elseif find(pattern, "%g", 1, true) or find(pattern, "%G", 1, true) then
        return before_zero((gsub(pattern, "%%(.)", LETTERS)))
    elseif find(pattern, "\0", 1, true) then
        return before_zero(pattern)
    elseif #pattern <= PATTERN_BYTES_MAX then
        record_alike(pattern)
    end
    return pattern
end

-- A search that would begin behind the end begins at the end.
local function as_start(subject, start)
    start = position(start)
    return type(subject) == "string" and (tonumber(start) or 0) >= #subject + 1 and #subject + 1 or start
end

function env.string.find(subject, pattern, start, is_plain)
    if type(subject) == "string" and (alike_patterns[pattern] or is_plain and type(pattern) == "string") then
        if #subject * #pattern <= FREE_WORK and (start == nil or type(start) == "number" and abs(start) <= #subject) then
            return find(subject, pattern, start, is_plain)
        end
    end
    subject, pattern = text(subject), text(pattern)
    if not is_plain and type(pattern) == "string" and find(pattern, "\0", 1, true) then
        is_plain = not find(before_zero(pattern), "[%^$*+?.([%%-]")
    end
    if is_plain then
        admit(size(subject) * size(pattern))
        return find(subject, pattern, as_start(subject, start), true)
    end
    return find(subject, as_pattern(subject, pattern), as_start(subject, start))
end

function env.string.match(subject, pattern, start)
    if type(subject) == "string" and alike_patterns[pattern] and #subject * #pattern <= FREE_WORK then
        if start == nil or type(start) == "number" and abs(start) <= #subject then
            return match(subject, pattern, start)
        end
    end
    subject = text(subject)
    return match(subject, as_pattern(subject, pattern), as_start(subject, start))
end

function env.string.gmatch(subject, pattern)
    return string.gmatch(text(subject), as_pattern(subject, pattern))
end
env.string.gfind = env.string.gmatch

-- `%` before anything but a digit stands for that character, and at the end for a zero byte.
local function unescape(character)
    return character == "" and "\0" or not find(character, "[%d%%]") and character
end

local function as_replacement(replacement)
    if type(replacement) == "function" then
        return function(...)
            return text((replacement(...)))
        end
    elseif type(replacement) == "table" then
        return function(capture)
            return text(replacement[capture])
        end
    elseif type(replacement) == "string" and find(replacement, "%", 1, true) then
        return (gsub(replacement, "%%(.?)", unescape))
    end
    return type(replacement) == "number" and text(replacement) or replacement
end

function env.string.gsub(subject, pattern, replacement, count_max)
    if type(subject) == "string" and alike_patterns[pattern] and #subject * #pattern <= FREE_WORK and count_max == nil then
        return gsub(subject, pattern, as_replacement(replacement))
    end
    return gsub(text(subject), as_pattern(subject, pattern), as_replacement(replacement), int(count_max))
end

-- Tables.

function env.table.concat(list, separator, first, last)
    separator, first, last = text(separator), int(first), int(last)
    if type(list) ~= "table" then
        return table.concat(list)
    end
    first = first == nil and 1 or whole(first, "concat")
    last = last == nil and rawlen(list) or whole(last, "concat")
    local is_alike = true
    for index = first, last do
        local value = rawget(list, index)
        if value == nil then
            return table.concat(list, separator, index, index)
        end
        is_alike = is_alike and (type(value) ~= "number" or is_text_alike(value))
    end
    if not is_alike then
        local texts = {}
        for index = first, last do
            texts[index] = text(rawget(list, index))
        end
        list = texts
    end
    admit((last - first + 1) * (32 + size(separator)))
    return table.concat(list, separator, first, last)
end

function env.table.insert(list, ...)
    if select("#", ...) ~= 2 or type(list) ~= "table" then
        return table.insert(list, ...)
    end
    local index, value = ...
    index = whole(index, "insert")
    if index >= 1 then
        return table.insert(list, index, value)
    end
    for to = rawlen(list) + 1, index + 1, -1 do
        rawset(list, to, rawget(list, to - 1))
    end
    rawset(list, index, value)
end

function env.table.remove(list, index)
    return table.remove(list, int(index))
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

env.table.sort = sort

for name, walk in pick(table, "foreach foreachi") do
    env.table[name] = function(list, callback)
        return walk(list, interruptible(callback))
    end
end

-- Mathematics.

function env.math.log(number)
    return math.log(number)
end

function env.math.ldexp(mantissa, exponent)
    return math.ldexp(mantissa, int(exponent))
end

-- The halves of the 48-bit state of POSIX's `lrand48`, once the script has set a seed.
local generator, high, low = { is_seeded = false }, 0, 0

local function draw()
    if not generator.is_seeded then
        return math.random()
    end
    local product = low * 0xECE66D + 0xB
    high = (high * 0xECE66D + low * 0x5DE + floor(product / 2 ^ 24)) % 2 ^ 24
    low = product % 2 ^ 24
    return (high * 2 ^ 7 + floor(low / 2 ^ 17)) % (2 ^ 31 - 1) / (2 ^ 31 - 1)
end

function env.math.randomseed(seed)
    seed = whole(seed, "randomseed") % 2 ^ 32
    generator.is_seeded, high, low = true, floor(seed / 2 ^ 8), seed % 2 ^ 8 * 2 ^ 16 + 0x330E
end

function env.math.random(...)
    local fraction, count, first, last = draw(), select("#", ...), ...
    if count == 0 then
        return fraction
    elseif count > 2 then
        error("wrong number of arguments", 2)
    elseif count == 1 then
        first, last = 1, first
    end
    first, last = whole(first, "random"), whole(last, "random")
    if first > last then
        error(format("bad argument #%d to 'random' (interval is empty)", count), 2)
    end
    return floor(fraction * int(last - first + 1)) + first
end

return env, generator
