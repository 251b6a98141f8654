-- The math library of Lua 5.1, and the `bit` library of Redis.
--
-- `G` holds the globals of scripts, and `host` the functions that the library's files share. See
-- `mod.rs`. Multiplying by 1.0 turns an integer of Lua 5.4 into a float, the only number type of
-- 5.1.
local G, host = ...
local number, integer = host.number, host.integer
local M = { huge = math.huge, pi = math.pi }
G.math = M

for _, name in ipairs {
  'abs', 'acos', 'asin', 'atan', 'ceil', 'cos', 'cosh', 'deg', 'exp', 'floor', 'log', 'log10',
  'rad', 'sin', 'sinh', 'sqrt', 'tan', 'tanh',
} do
  local native = math[name]
  M[name] = function(x) return native(number(x)) * 1.0 end
end

for _, name in ipairs { 'atan2', 'fmod', 'ldexp', 'pow' } do
  local native = math[name]
  M[name] = function(x, y) return native(number(x), number(y)) end
end

M.mod, M.modf, M.frexp = M.fmod, math.modf, math.frexp

-- Returns a function that converts any number of arguments and combines them in pairs.
local function fold(convert, combine)
  return function(...)
    local values = { ... }
    local result = convert(values[1])
    for i = 2, select('#', ...) do result = combine(result, convert(values[i])) end
    return result * 1.0
  end
end

M.max, M.min = fold(number, math.max), fold(number, math.min)

-- Each run starts with `host.is_seeded` false, so that no script can choose the numbers of another.
function M.randomseed(seed)
  math.randomseed(integer(seed))
  host.is_seeded = true
end

function M.random(first, last)
  if not host.is_seeded then M.randomseed(host.seed()) end
  if first == nil then return math.random() end
  if last == nil then first, last = 1, first end
  return math.random(integer(first), integer(last)) * 1.0
end

-- Bit operations work on signed 32-bit integers.

local function signed(bits)
  return ((bits & 0xffffffff) ~ 0x80000000) - 0x80000000
end

-- Adding 2^52 + 2^51 rounds to the nearest integer, and leaves it in the low bits.
local function int32(x)
  return signed(string.unpack('i8', string.pack('d', number(x) + 0x1.8p52)))
end

local B = {
  band = fold(int32, function(x, y) return x & y end),
  bor = fold(int32, function(x, y) return x | y end),
  bxor = fold(int32, function(x, y) return x ~ y end),
}
G.bit = B

for name, operation in pairs {
  tobit = function(x) return x end,
  bnot = function(x) return ~x end,
  bswap = function(x) return (string.unpack('<I4', string.pack('>I4', x))) end,
  lshift = function(x, n) return x << n end,
  rshift = function(x, n) return x >> n end,
  arshift = function(x, n) return signed(x) // (1 << n) end,
  rol = function(x, n) return x << n | x >> 32 - n end,
  ror = function(x, n) return x >> n | x << 32 - n end,
} do
  B[name] = function(x, n)
    return signed(operation(int32(x) & 0xffffffff, n and int32(n) & 31)) * 1.0
  end
end

function B.tohex(x, digits)
  digits = int32(digits or 8)
  local hex = string.format(digits < 0 and '%08X' or '%08x', int32(x) & 0xffffffff)
  return string.sub(hex, math.max(9 - math.abs(digits), 1))
end
