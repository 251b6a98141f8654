-- `cjson`, whose functions are written in Rust.
--
-- `G` holds the globals of scripts, and `host` the functions that the library's files share. See
-- `mod.rs`.
local G, host = ...

local function checked(result, problem)
  if problem then host.fail(problem) end
  return result
end

G.cjson = {
  null = host.null,
  encode = function(value) return host.grown(checked(host.encode_json(value))) end,
  decode = function(json) return checked(host.decode_json(host.text(json))) end,
}
