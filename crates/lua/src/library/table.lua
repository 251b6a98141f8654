-- The table library of Lua 5.1. Its loops are written in Lua, so that the deadline hook can
-- interrupt them: a table with a few dozen entries can have a length of 2^60.
--
-- `G` holds the globals of scripts, and `host` the functions that the library's files share. See
-- `mod.rs`.
local G, host = ...
local expect, writable, text, integer = host.expect, host.writable, host.text, host.integer
local rawget, rawset = rawget, rawset
local T = {}
G.table = T

-- The size of Lua's stack bounds the range.
function G.unpack(list, first, last)
  return table.unpack(expect('table', list), integer(first, 1), integer(last, #list))
end

function T.getn(list)
  return #expect('table', list)
end

function T.maxn(list)
  local largest = 0
  for key in next, expect('table', list) do
    if type(key) == 'number' and key > largest then largest = key end
  end
  return largest
end

function T.insert(list, ...)
  local length, count = #writable(list), select('#', ...)
  if count == 1 then
    rawset(list, length + 1, ...)
    return
  end
  if count ~= 2 then host.fail("wrong number of arguments to 'insert'") end
  local position, value = ...
  position = integer(position)
  for i = length, position, -1 do rawset(list, i + 1, rawget(list, i)) end
  rawset(list, position, value)
end

function T.remove(list, position)
  local length = #writable(list)
  position = integer(position, length)
  if position < 1 or position > length then return end
  local value = rawget(list, position)
  for i = position, length - 1 do rawset(list, i, rawget(list, i + 1)) end
  rawset(list, length, nil)
  return value
end

function T.concat(list, separator, first, last)
  local parts = {}
  for i = integer(first, 1), integer(last, #expect('table', list)) do
    parts[#parts + 1] = text(rawget(list, i))
  end
  return host.grown(table.concat(parts, separator == nil and '' or text(separator)))
end

-- Each comparison is a Lua function, so that the hook can interrupt the sort.
function T.sort(list, is_less)
  table.sort(writable(list), function(left, right)
    if is_less then return is_less(left, right) end
    return left < right
  end)
end

local function visitor(iterate)
  return function(list, visit)
    for key, value in iterate(list) do
      local result = visit(key, value)
      if result ~= nil then return result end
    end
  end
end

T.foreach, T.foreachi = visitor(pairs), visitor(G.ipairs)
