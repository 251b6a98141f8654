//! The globals of scripts: the standard library of Lua 5.1 and the additions of Redis.
//!
//! Each Lua file here adds to `G`, the globals of scripts, and shares functions with later files
//! through `host`. The real globals of Lua 5.4 are visible to these files only.
//!
//! An error from a Rust function ends the run: `pcall` does not catch it. The Lua side therefore
//! checks the arguments first.

use std::hash::{BuildHasher, RandomState};

use mlua::{Function, Lua, LuaString, Result, Table, Value};

use crate::script::{CHUNK_NAME, sha1_hex};
use crate::{hook, json, pattern};

/// Returns the read-only globals of scripts, and the function that runs a script.
pub fn load(lua: &Lua) -> Result<(Table, Function)> {
    let globals = lua.create_table()?;
    let host = lua.create_table()?;
    let booleans = lua.create_table()?;
    // `base.lua` implements the `..` operator through the metatable of booleans.
    lua.set_type_metatable::<bool>(Some(booleans.clone()));
    host.set("boolean_metatable", booleans)?;
    host.set("null", Value::NULL)?;
    host.set("search", lua.create_function(pattern::search)?)?;
    host.set("encode_json", lua.create_function(json::encode)?)?;
    host.set("decode_json", lua.create_function(json::decode)?)?;
    host.set("adapt_hook", lua.create_function(|lua, ()| hook::adapt(lua))?)?;
    host.set("line", lua.create_function(|lua, ()| Ok(script_line(lua)))?)?;
    host.set("sha1", lua.create_function(|_, text: LuaString| Ok(sha1_hex(&text.as_bytes())))?)?;
    host.set("seed", lua.create_function(|_, ()| Ok(RandomState::new().hash_one(0).cast_signed()))?)?;
    let set_metatable = |_: &Lua, (table, metatable): (Table, Option<Table>)| table.set_metatable(metatable);
    host.set("set_metatable", lua.create_function(set_metatable)?)?;

    // With the `=`, Lua shows a name unchanged in its error messages.
    for (name, source) in [
        ("=base", include_str!("base.lua")),
        ("=string", include_str!("string.lua")),
        ("=table", include_str!("table.lua")),
        ("=math", include_str!("math.lua")),
        ("=cjson", include_str!("cjson.lua")),
    ] {
        lua.load(source).set_name(name).call::<()>((&globals, &host))?;
    }
    lua.load(include_str!("redis.lua")).set_name("=redis").call((globals, host))
}

/// Returns the script's line number at its call into the library. Only the top 15 stack frames are
/// searched.
fn script_line(lua: &Lua) -> Option<usize> {
    for level in 1..16 {
        let line = lua.inspect_stack(level, |frame| {
            let is_script = frame.source().source.as_deref() == Some(CHUNK_NAME);
            if is_script { frame.current_line() } else { None }
        });
        if let Some(Some(line)) = line {
            return Some(line);
        }
    }
    None
}
