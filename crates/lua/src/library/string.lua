-- The string library of Lua 5.1.
--
-- `G` holds the globals of scripts, and `host` the functions that the library's files share. See
-- `mod.rs`.
local G, host = ...
local fail, text, number, integer = host.fail, host.text, host.number, host.integer
local sub, concat, search = string.sub, table.concat, host.search
local S = {}
G.string = S

for _, name in ipairs { 'len', 'lower', 'upper', 'reverse' } do
  local native = string[name]
  S[name] = function(subject) return native(text(subject)) end
end

function S.sub(subject, first, last)
  return sub(text(subject), integer(first), integer(last, -1))
end

function S.byte(subject, first, last)
  first = integer(first, 1)
  return string.byte(text(subject), first, integer(last, first))
end

function S.char(...)
  local codes = table.pack(...)
  for i = 1, codes.n do codes[i] = integer(codes[i]) end
  return string.char(table.unpack(codes))
end

function S.rep(subject, count)
  subject, count = text(subject), integer(count)
  return subject == '' and '' or host.grown(string.rep(subject, count))
end

-- Patterns

-- Passes on the results of `search`: the first and the last position, then the captures. Raises an
-- error if the pattern is malformed.
local function checked(first, ...)
  if first == false then fail((...)) end
  return first, ...
end

-- Returns the captures of a match, or the whole match if the pattern has none.
local function captures(subject, first, last, ...)
  if not first then return nil end
  if ... then return ... end
  return sub(subject, first, last)
end

-- Converts a position, which counts from 1 or from the end, to an offset from 0.
local function offset(subject, position)
  position = integer(position, 1)
  if position < 0 then position = #subject + position + 1 end
  return position < 1 and 0 or math.min(position - 1, #subject)
end

function S.find(subject, pattern, start, is_plain)
  subject, pattern = text(subject), text(pattern)
  -- A pattern without special characters is searched as plain text.
  is_plain = is_plain or not search(pattern, '[%^$*+?.(%[%%%-]', 0)
  return checked(search(subject, pattern, offset(subject, start), not not is_plain))
end

function S.match(subject, pattern, start)
  subject = text(subject)
  return captures(subject, checked(search(subject, text(pattern), offset(subject, start))))
end

function S.gmatch(subject, pattern)
  subject, pattern = text(subject), text(pattern)
  -- In `gmatch`, a leading `^` is a literal character, not an anchor.
  if sub(pattern, 1, 1) == '^' then pattern = '%' .. pattern end
  local search_from = 0
  local function advance(first, last, ...)
    if not first then return end
    search_from = last < first and first or last
    return captures(subject, first, last, ...)
  end
  return function() return advance(checked(search(subject, pattern, search_from))) end
end
S.gfind = S.gmatch

-- Returns a function that maps the whole match and its captures to their replacement.
local function replacer(replacement)
  if type(replacement) == 'function' then
    return function(_, ...) return replacement(...) end
  elseif type(replacement) == 'table' then
    return function(_, key) return replacement[key] end
  end
  replacement = text(replacement)
  if not search(replacement, '%', 0, true) then return function() return replacement end end
  -- Expand `%0` to the whole match, and `%1` to `%9` to the captures.
  return function(...)
    local values = { ... }
    return (S.gsub(replacement, '%%(.)', function(escaped)
      local index = tonumber(escaped)
      if not index then return escaped end
      return values[index + 1] or fail('invalid capture index')
    end))
  end
end

function S.gsub(subject, pattern, replacement, count_max)
  subject, pattern = text(subject), text(pattern)
  count_max = integer(count_max, #subject + 1)
  if sub(pattern, 1, 1) == '^' then count_max = math.min(count_max, 1) end
  local replace = replacer(replacement)
  local parts = {}
  local count = 0
  -- Offsets into the subject: where `parts` ends, and where the next search starts.
  local copied, search_from = 0, 0
  local function append(first, last, ...)
    if not first then return false end
    local whole = sub(subject, first, last)
    parts[#parts + 1] = sub(subject, copied + 1, first - 1)
    parts[#parts + 1] = text(replace(whole, captures(subject, first, last, ...)) or whole)
    count = count + 1
    copied = last
    -- After an empty match, the search advances by one byte.
    search_from = last < first and first or last
    return true
  end
  while count < count_max do
    local has_matched = append(checked(search(subject, pattern, search_from)))
    if not has_matched then break end
  end
  parts[#parts + 1] = sub(subject, copied + 1)
  return host.grown(concat(parts)), count
end

-- Formatting

local CONVERSIONS = {
  c = integer, d = integer, i = integer, o = integer, u = integer, x = integer, X = integer,
  e = number, E = number, f = number, g = number, G = number, q = text, s = text,
}

function S.format(template, ...)
  local values, index = { ... }, 0
  return (S.gsub(template, '(%%[-+ #%d.]*(.?))', function(directive, letter)
    if directive == '%%' then return '%' end
    local convert = CONVERSIONS[letter] or fail("invalid option '%" .. letter .. "' to 'format'")
    index = index + 1
    return string.format(directive, convert(values[index]))
  end))
end

-- The metatable of strings

local metatable = getmetatable('')
metatable.__index = S
metatable.__metatable = host.read_only { __index = host.read_only(S) }

-- Arithmetic on strings uses floats, too.
for _, event in ipairs { '__add', '__sub', '__mul', '__div', '__mod', '__pow', '__unm' } do
  local native = metatable[event]
  metatable[event] = function(left, right)
    return native(G.tonumber(left) or left, G.tonumber(right) or right)
  end
end
