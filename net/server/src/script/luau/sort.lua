-- Luau's `table.sort` in Lua, so that a script can be suspended within it. It makes the same comparisons, so ties keep their order.
-- Short runs of numbers are left to Rust.

local try_sort_numbers = ...
local error, getmetatable, rawlen, type, isfrozen, sort = error, getmetatable, rawlen, type, table.isfrozen, table.sort

local INVALID = "invalid order function for sorting"
-- The lengths of those runs. A shorter one is not worth the call, and the longest takes about 100 µs.
local RUN_MIN, RUN_MAX = 12, 2048

local function is_less(a, b)
    return a < b
end

-- Restores the heap of `count` elements from `first` on, below its element `root`.
local function sift(list, less, first, count, root)
    while root * 2 + 1 < count do
        local left, largest = root * 2 + 1, root
        if less(list[first + largest], list[first + left]) then
            largest = left
        end
        if left + 1 < count and less(list[first + largest], list[first + left + 1]) then
            largest = left + 1
        end
        if largest == root then
            return
        end
        list[first + root], list[first + largest] = list[first + largest], list[first + root]
        root = largest
    end
end

local function heapsort(list, less, first, count)
    for root = count // 2 - 1, 0, -1 do
        sift(list, less, first, count, root)
    end
    for len = count - 1, 1, -1 do
        list[first], list[first + len] = list[first + len], list[first]
        sift(list, less, first, len, 0)
    end
end

-- Both partition the list around the pivot at `last - 1`, and return its place. The second spares a call for each comparison.
local function partition_by(list, less, first, last)
    local i, j, pivot = first, last - 1, list[last - 1]
    while true do
        i += 1
        while less(list[i], pivot) do
            i = i < last and i + 1 or error(INVALID, 0)
        end
        j -= 1
        while less(pivot, list[j]) do
            j = j > first and j - 1 or error(INVALID, 0)
        end
        if j < i then
            return i
        end
        list[i], list[j] = list[j], list[i]
    end
end

local function partition(list, _, first, last)
    local i, j, pivot = first, last - 1, list[last - 1]
    while true do
        i += 1
        local low = list[i]
        while low < pivot do
            if i == last then
                error(INVALID, 0)
            end
            i += 1
            low = list[i]
        end
        j -= 1
        local high = list[j]
        while pivot < high do
            if j == first then
                error(INVALID, 0)
            end
            j -= 1
            high = list[j]
        end
        if j < i then
            return i
        end
        list[i] = high
        list[j] = low
    end
end

-- `limit` shrinks with the depth, so that no input takes quadratic time.
local function quicksort(list, order, first, last, limit)
    local less, split = order or is_less, order and partition_by or partition
    while first < last do
        local len = last - first + 1
        local may_be_run = not order and len >= RUN_MIN and len <= RUN_MAX and type(list[first]) == "number"
        if may_be_run and try_sort_numbers(list, first, last) then
            return
        elseif limit == 0 then
            return heapsort(list, less, first, len)
        end
        local middle = (first + last) // 2
        local low, pivot, high = list[first], list[middle], list[last]
        if order and order(high, low) or not order and high < low then
            low, high = high, low
            list[first], list[last] = low, high
        end
        if middle == first then
            return
        elseif order and order(pivot, low) or not order and pivot < low then
            list[first], list[middle], pivot = pivot, low, low
        elseif order and order(high, pivot) or not order and high < pivot then
            list[last], list[middle], pivot = pivot, high, high
        end
        if last - first == 2 then
            return
        end
        list[middle], list[last - 1] = list[last - 1], pivot
        local at = split(list, less, first, last)
        list[last - 1], list[at] = list[at], list[last - 1]
        limit = limit // 2 + limit // 4
        if at - first < last - at then
            quicksort(list, order, first, at - 1, limit)
            first = at + 1
        else
            quicksort(list, order, at + 1, last, limit)
            last = at - 1
        end
    end
end

return function(list, order)
    local is_callable = order == nil or type(order) == "function"
    if is_callable and type(list) == "table" and getmetatable(list) == nil and not isfrozen(list) then
        return quicksort(list, order, 1, rawlen(list), rawlen(list))
    end
    -- Only the native one bypasses metamethods. It can be interrupted only in a function that is written in Lua.
    sort(list, is_callable and (order and function(a, b)
        return order(a, b)
    end or is_less) or order)
end
