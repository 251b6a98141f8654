-- The `redis` library, and the entry point of a run.
--
-- `G` holds the globals of scripts, and `host` the functions that the library's files share. See
-- `mod.rs`.
local G, host = ...
local type, rawget, select, text = type, rawget, select, host.text

-- Executes a command for the current run. Returns its reply, and whether that is an error.
local execute

local redis = {
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
  REDIS_VERSION = '7.2.0', REDIS_VERSION_NUM = 0x070200,
}
G.redis = redis

function redis.pcall(...)
  return (execute({ ... }, select('#', ...)))
end

function redis.call(...)
  local reply, has_failed = execute({ ... }, select('#', ...))
  if has_failed then error(reply) end
  return reply
end

local BAD_ARGUMENTS = 'ERR wrong number or type of arguments'

function redis.status_reply(status)
  return type(status) == 'string' and { ok = status } or { err = BAD_ARGUMENTS }
end

-- The first of several words is the error code.
function redis.error_reply(message)
  if type(message) ~= 'string' then return { err = BAD_ARGUMENTS } end
  message = G.string.match(message, '^%-?(.*)')
  return { err = G.string.find(message, ' ') and message or 'ERR ' .. message }
end

function redis.sha1hex(value)
  return host.sha1(text(value))
end

function redis.setresp(version)
  if host.number(version) ~= 2 then error { err = 'UNSUPPORTED scripts support only RESP version 2' } end
end

-- Scripts cannot write to the server's log, and all their writes are replicated.
function redis.log() end
function redis.set_repl() end
function redis.replicate_commands() return true end

-- Using a name that only Redis has fails with `UNSUPPORTED`, because some clients ignore `ERR`.
local function unsupported(name)
  error { err = 'UNSUPPORTED scripts cannot use ' .. name }
end

local REDIS_GLOBALS = {
  cmsgpack = true, collectgarbage = true, coroutine = true, gcinfo = true, load = true, loadstring = true,
  os = true, struct = true,
}
local CJSON_SETTINGS = {
  'decode_array_with_array_mt', 'decode_invalid_numbers', 'decode_max_depth', 'encode_invalid_numbers',
  'encode_keep_buffer', 'encode_max_depth', 'encode_number_precision', 'encode_sparse_array', 'new',
}
for _, name in pairs(CJSON_SETTINGS) do
  G.cjson[name] = function() unsupported('cjson.' .. name) end
end
function redis.acl_check_cmd() unsupported('redis.acl_check_cmd') end

-- This file is loaded last, so it makes the globals and the libraries read-only.
for name, value in pairs(G) do
  if type(value) == 'table' then G[name] = host.read_only(value) end
end
local globals = host.read_only(G)
G._G = globals
setmetatable(G, {
  __index = function(_, name)
    if REDIS_GLOBALS[name] then unsupported(name) end
    host.fail("Script attempted to access nonexistent global variable '" .. text(name) .. "'")
  end,
})

local function describe(problem)
  local kind = type(problem)
  if kind == 'string' or kind == 'number' then return 'ERR ' .. text(problem) end
  local message = kind == 'table' and rawget(problem, 'err')
  return type(message) == 'string' and message or 'ERR unknown error'
end

local error_line

local function note_line(problem)
  error_line = host.line()
  return problem
end

-- Returns 'returned' and a value, 'failed' with a message and a line, or 'aborted' and the error
-- of an exceeded limit.
local function run(script, keys, arguments, execute_command)
  G.KEYS, G.ARGV = keys, arguments
  execute = execute_command
  host.is_seeded = false
  error_line = nil

  local ok, result = xpcall(script, note_line)
  G.KEYS, G.ARGV, execute = nil, nil, nil
  if ok then return 'returned', result end
  if host.is_fatal(result) then return 'aborted', result end
  return 'failed', describe(result), error_line
end

return globals, run
