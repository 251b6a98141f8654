-- The basic functions of Lua 5.1, its conversions, and the rules of the sandbox.
--
-- `G` holds the globals of scripts, and `host` the functions that the library's files share. See
-- `mod.rs`. Multiplying by 1.0 turns an integer of Lua 5.4 into a float, the only number type of
-- 5.1.
local G, host = ...
local type, rawget, rawequal, tonumber = type, rawget, rawequal, tonumber
local format, tointeger = string.format, math.tointeger

local function fail(message)
  local line = host.line()
  error(line and 'user_script:' .. line .. ': ' .. message or message, 0)
end

local function expect(kind, value)
  if type(value) ~= kind then
    fail('bad argument (' .. kind .. ' expected, got ' .. type(value) .. ')')
  end
  return value
end

-- `text`, `number` and `integer` convert an argument as Lua 5.1 does.
local function text(value)
  local kind = type(value)
  if kind == 'string' then return value end
  return kind == 'number' and format('%.14g', value) or expect('string', value)
end

local function number(value)
  return (tonumber(value) or expect('number', value)) * 1.0
end

local function integer(value, default)
  if value == nil and default then return default end
  value = number(value)
  -- Round toward zero. A number out of range becomes the lowest integer.
  return tointeger(value < 0 and -(-value // 1) or value // 1) or math.mininteger
end

-- Passes on a new string that may be much larger than its inputs. See `hook.rs`.
local function grown(result)
  if #result > 4096 then host.adapt_hook() end
  return result
end

host.fail, host.expect, host.grown = fail, expect, grown
host.text, host.number, host.integer = text, number, integer

G._VERSION = 'Lua 5.1'
G.assert, G.error, G.next, G.pairs, G.select, G.type = assert, error, next, pairs, select, type
G.rawequal, G.rawget = rawequal, rawget

local function metamethod(value, event)
  local metatable = type(value) == 'table' and getmetatable(value)
  return metatable and rawget(metatable, event) or nil
end

function G.tostring(value)
  local handler = metamethod(value, '__tostring')
  if handler then return (handler(value)) end
  return type(value) == 'number' and format('%.14g', value) or tostring(value)
end

function G.tonumber(value, base)
  if base == nil or base == 10 then
    value = tonumber(value)
  else
    value, base = text(value), integer(base)
    if base == 16 then value = G.string.gsub(value, '^0[xX]', '') end
    value = tonumber(value, base)
  end
  return value and value * 1.0
end

local function next_item(list, index)
  index = index + 1
  local value = rawget(list, index)
  if value ~= nil then return index, value end
end

function G.ipairs(list)
  return next_item, expect('table', list), 0.0
end

-- Errors

-- Tells whether an error is an exceeded limit. Errors from Rust are userdata.
function host.is_fatal(problem)
  return problem == 'not enough memory' or type(problem) == 'userdata' and problem ~= host.null
end

-- Passes on the results of `pcall`, but lets no script catch an exceeded limit. `(...)` is the
-- first of the remaining values.
local function rethrow_fatal(ok, ...)
  if not ok and host.is_fatal((...)) then error((...), 0) end
  return ok, ...
end

-- As in Redis, `pcall` returns the error of a command as a string.
local function unwrap_error(ok, ...)
  local message = not ok and type((...)) == 'table' and rawget((...), 'err')
  if type(message) == 'string' then return false, message end
  return ok, ...
end

function G.pcall(...)
  return unwrap_error(rethrow_fatal(pcall(...)))
end

-- The handler runs after `pcall` has returned. Lua's own `xpcall` would run it inside the hook
-- that raised the error, where hooks are off.
local function handle(handler, ok, ...)
  if ok then return true, ... end
  return false, (select(2, rethrow_fatal(pcall(handler, (...)))))
end

function G.xpcall(body, handler)
  return handle(handler, rethrow_fatal(pcall(body)))
end

-- Read-only tables

local is_read_only = {}

local function refuse_write()
  fail('Attempt to modify a readonly table')
end

function host.read_only(fields)
  local function next_field(_, key) return next(fields, key) end
  local view = setmetatable({}, {
    __index = fields,
    __newindex = refuse_write,
    __pairs = function() return next_field end,
    __metatable = false,
  })
  is_read_only[view] = true
  return view
end

function host.writable(target)
  if is_read_only[expect('table', target)] then refuse_write() end
  return target
end

function G.rawset(target, key, value)
  return rawset(host.writable(target), key, value)
end

-- Concatenation

-- Lua 5.4 would format the float 5 as `5.0`. So `script.rs` turns `a .. b` into `a .. (true .. b)`,
-- which calls `concat` twice. The first call saves `b` and returns the placeholder, and the second
-- call joins the operands.
local placeholder, saved = {}, nil

local function concat(left, right)
  if not rawequal(right, placeholder) then
    saved = right
    return placeholder
  end
  right, saved = saved, nil
  local left_kind, right_kind = type(left), type(right)
  if left_kind == 'number' or left_kind == 'string' then
    if right_kind == 'string' and left_kind == 'string' then return grown(left .. right) end
    if right_kind == 'string' or right_kind == 'number' then return text(left) .. text(right) end
    left_kind = right_kind
  end
  local handler = metamethod(left, '__concat') or metamethod(right, '__concat')
  if not handler then fail('attempt to concatenate a ' .. left_kind .. ' value') end
  return handler(left, right)
end

setmetatable(placeholder, { __concat = concat })
host.boolean_metatable.__concat = concat

-- Metatables
--
-- Lua never sees the metatable of a script, only a stand-in whose metamethods are Lua functions.
-- The deadline hook can therefore interrupt chains of `__index` or `__call`, and `__gc`, `__close`,
-- `__mode` and `__len` have no effect.

local EVENTS = {
  '__add', '__sub', '__mul', '__div', '__mod', '__pow', '__unm', '__eq', '__lt', '__le', '__call',
}

local function stand_in(metatable)
  local result = { __metatable = metatable, __concat = concat }
  function result.__index(target, key)
    local handler = rawget(metatable, '__index')
    if type(handler) == 'function' then return handler(target, key) end
    if handler ~= nil then return handler[key] end
  end
  function result.__newindex(target, key, value)
    local handler = rawget(metatable, '__newindex')
    if handler == nil then
      rawset(target, key, value)
    elseif type(handler) == 'function' then
      handler(target, key, value)
    else
      handler[key] = value
    end
  end
  for _, event in ipairs(EVENTS) do
    if rawget(metatable, event) ~= nil then
      result[event] = function(...) return rawget(metatable, event)(...) end
    end
  end
  return result
end

function G.setmetatable(target, metatable)
  if metamethod(host.writable(target), '__metatable') then
    fail('cannot change a protected metatable')
  end
  host.set_metatable(target, metatable ~= nil and stand_in(expect('table', metatable)) or nil)
  return target
end

function G.getmetatable(value)
  if type(value) == 'boolean' then return nil end
  return metamethod(value, '__metatable') or getmetatable(value) or nil
end
