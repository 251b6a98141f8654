//! Hostile scripts. A missing defense fails a test, or keeps it from finishing.

use std::time::Duration;

use super::{LIMITS, evaluate, evaluate_within};
use crate::{Interpreter, Reply, Script, ScriptError, ScriptLimits};

/// Defines two large strings that differ in the last byte, and a table with a length of 2^50.
const SETUP: &str = "
    local big = ('a'):rep(1e3):rep(1e3)
    local other = big:sub(2) .. 'b'
    local sparse = {}
    for i = 50, 0, -1 do sparse[2^i] = 1 end
    local function many(value) local t = {} for i = 1, 1e3 do t[i] = value end return t end";

fn attack(interpreter: &mut Interpreter, source: &str, limits: ScriptLimits) -> Result<Reply, ScriptError> {
    let result = evaluate_within(interpreter, &format!("{SETUP} {source}"), limits);
    assert_eq!(evaluate(interpreter, "return 'a' .. 1"), Ok(Reply::Bulk("a1".into())), "after {source}");
    result
}

#[test]
fn slow_script_hits_the_time_limit() {
    let limits = ScriptLimits { time: Duration::from_millis(30), memory_bytes: 1 << 30 };
    let mut interpreter = Interpreter::default();
    for source in [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "local function spin() while true do end end xpcall(spin, spin)",
        "local function spin() while true do end end xpcall(error, spin)",
        "local function spin() return spin() end spin()",
        "while true do redis.pcall('ping') end",
        "while true do local _ = big < other, big:upper() end",
        "pcall(string.find, big, '.-.-.-.-b')",
        "big:match(('a?'):rep(100) .. 'b')",
        "big:gmatch('(a*)%1b')()",
        "big:gsub('%bab', '')",
        "big:find('[' .. big:upper() .. ']')",
        "table.insert({}, -1e18, 1)",
        "table.insert(sparse, 1, 1)",
        "table.remove(sparse, 1)",
        "local t = many(('\\0'):rep(1e3):rep(1e4)) table.sort(t)",
        "math.max(unpack(many((' '):rep(1e3):rep(1e4) .. 1)))",
        "local t = {} setmetatable(t, {__call = t}) t()",
        "local t = {} for i = 1, 60 do t = {t, t} end return t",
        "local t = {} for i = 1, 60 do t = {t, t} end cjson.encode(t)",
        "cjson.decode('[' .. ('[],'):rep(1e3):rep(1e4) .. '1]')",
    ] {
        assert_eq!(attack(&mut interpreter, source, limits), Err(ScriptError::TimeLimit), "{source}");
    }
}

#[test]
fn script_runs_with_the_largest_time_limit() {
    let limits = ScriptLimits { time: Duration::MAX, ..LIMITS };
    let reply = evaluate_within(&mut Interpreter::default(), "return redis.call('exists', 'k')", limits);
    assert_eq!(reply, Ok(Reply::Integer(0)));
}

#[test]
fn greedy_script_hits_the_memory_limit() {
    let mut interpreter = Interpreter::default();
    for source in [
        "while true do big = big .. big end",
        "pcall(string.rep, 'a', 1e9)",
        "xpcall(function() big:rep(100) end, function() end)",
        "xpcall(error, function() big:rep(100) end)",
        "pcall(table.concat, many(big))",
        "pcall(string.match, big, ('('):rep(30) .. '.*' .. (')'):rep(30))",
        "local t while true do t = {t, big:sub(1, 500)} end",
        "pcall(redis.pcall, 'mget', unpack(many(big)))",
        "while true do redis.call('get', big) end",
        "return many(big)",
        "pcall(cjson.encode, many(big))",
        "pcall(cjson.encode, many({[big] = 1}))",
        "local t = {[big] = 1} t.A = t pcall(cjson.encode, t)",
        "pcall(cjson.decode, '[' .. ('[],'):rep(1e6) .. '1]')",
        "return many({err = big})",
        "local t = {big} for i = 1, 60 do t = {t, t} end return t",
    ] {
        assert_eq!(attack(&mut interpreter, source, LIMITS), Err(ScriptError::MemoryLimit), "{source}");
    }
}

#[test]
fn harmless_trick_ends_normally() {
    let mut interpreter = Interpreter::default();
    for source in [
        "return (''):rep(1e18) == ''",
        "return not (big .. big):find(other, 1, true)",
        "return #sparse == 2^50 and not pcall(unpack, sparse) and not pcall(table.concat, sparse)",
        "return not pcall(table.sort, sparse)",
        "return not pcall(cjson.encode, sparse)",
        "local t = {} for i = 1, 2e4 do t['k' .. i] = {} end return cjson.decode(cjson.encode(t)).k20000 ~= nil",
        "for i = 1, 50 do setmetatable({big .. i}, {__gc = function() while true do end end}) end return true",
        "return not pcall(function() local t <close> = setmetatable({}, {__close = type}) end)",
        "return not (string.dump or string.pack or table.move or getmetatable(true))",
    ] {
        assert_eq!(attack(&mut interpreter, source, LIMITS), Ok(Reply::Integer(1)), "{source}");
    }
}

/// Test threads have stacks of 2 MiB, like the threads of the server.
#[test]
fn deep_recursion_is_an_error() {
    let limits = ScriptLimits { memory_bytes: 256 << 20, ..LIMITS };
    let mut interpreter = Interpreter::default();
    for (source, message) in [
        ("local function f(...) f(1, ...) end f(unpack(many(1)))", "stack overflow"),
        ("local function f() assert(pcall(f)) end f()", "stack overflow"),
        ("local function f() table.sort({1, 2}, f) end f()", "stack overflow"),
        ("local t = {} setmetatable(t, {__index = t}) return t.a", "stack overflow"),
        ("local function f() big:find(('a?'):rep(199)) table.sort({1, 2}, f) end f()", "stack overflow"),
        ("big:find(('a?'):rep(1e5))", "pattern too complex"),
        ("local t = {} t[1] = t return t", "reached lua stack limit"),
        ("local t = {} t[1] = t cjson.encode(t)", "excessive nesting"),
        ("cjson.decode(('['):rep(1e5))", "too many nested"),
    ] {
        let result = attack(&mut interpreter, source, limits);
        assert!(matches!(&result, Err(ScriptError::Error(text)) if text.contains(message)), "{source}: {result:?}");
    }
}

/// mlua panics on some failed allocations, and a panic would end the server.
#[test]
fn memory_limit_at_any_point_fails_cleanly() {
    let source = "
        local t = {pcall(redis.call, 'incr', 'list')}
        t[3] = {string.match(('a'):rep(50), ('(.)'):rep(32))}
        t[4] = setmetatable(redis.call('mget', 1, 2), {})
        t[5] = redis.sha1hex(cjson.encode(t))
        t[6] = cjson.encode(cjson.decode(('{\"a\\\\n\":['):rep(10) .. (']}'):rep(10)))
        return t";
    let expected = evaluate(&mut Interpreter::default(), source).unwrap();
    let results = Vec::from_iter((0..20_000).step_by(61).map(|memory_bytes| {
        evaluate_within(&mut Interpreter::default(), source, ScriptLimits { memory_bytes, ..LIMITS })
    }));
    assert_eq!((results.first(), results.last()), (Some(&Err(ScriptError::MemoryLimit)), Some(&Ok(expected.clone()))));
    for result in results {
        assert!(result == Err(ScriptError::MemoryLimit) || result.as_ref() == Ok(&expected), "{result:?}");
    }
}

/// Each level holds references, which mlua cannot allocate once the memory is used up.
#[test]
fn memory_limit_in_deep_json_fails_cleanly() {
    let source = r#"return #cjson.encode(cjson.decode(('{"a":'):rep(1000) .. 1 .. ('}'):rep(1000)))"#;
    let run =
        |memory_bytes| evaluate_within(&mut Interpreter::default(), source, ScriptLimits { memory_bytes, ..LIMITS });
    let mut results = Vec::from_iter((0..200_000).step_by(4999).map(run));
    results.dedup();
    assert_eq!(results, [Err(ScriptError::MemoryLimit), Ok(Reply::Integer(6001))]);
}

#[test]
fn command_after_the_deadline_is_not_executed() {
    let script = Script::compile(b"redis.pcall('ping')").unwrap();
    let limits = ScriptLimits { time: Duration::ZERO, ..LIMITS };
    let result = Interpreter::default().run(&script, &[], &[], limits, &mut |words| panic!("executed {words:?}"));
    assert_eq!(result, Err(ScriptError::TimeLimit));
}

#[test]
fn host_functions_are_missing() {
    let mut interpreter = Interpreter::default();
    for (names, message) in [
        ("loadfile dofile require package io debug print", "nonexistent global variable"),
        ("load loadstring os collectgarbage coroutine cmsgpack cjson.new()", "UNSUPPORTED scripts cannot use"),
    ] {
        for name in names.split(' ') {
            let error = evaluate(&mut interpreter, &format!("return {name}")).unwrap_err().to_string();
            assert!(error.contains(message), "{name}: {error}");
        }
    }
}

#[test]
fn shared_tables_are_read_only() {
    let mut interpreter = Interpreter::default();
    for table in
        ["_G", "redis", "string", "table", "math", "bit", "cjson", "getmetatable('')", "getmetatable('').__index"]
    {
        for write in ["t.a = 1", "rawset(t, 'a', 1)", "setmetatable(t, {})", "table.insert(t, 1)"] {
            let error = evaluate(&mut interpreter, &format!("local t = {table} {write}")).unwrap_err().to_string();
            assert!(error.contains("readonly table"), "{table}, {write}: {error}");
        }
    }
}

#[test]
fn script_leaves_no_state_behind() {
    let mut interpreter = Interpreter::default();
    for source in
        ["local old = KEYS.a KEYS.a = 1 return old", "local old = rawget(_ENV, 'a') _ENV = {a = 1} return old"]
    {
        assert_eq!([(); 2].map(|()| evaluate(&mut interpreter, source)), [Ok(Reply::Nil), Ok(Reply::Nil)]);
    }
    let [first, second] = [(); 2].map(|()| {
        evaluate(&mut interpreter, "math.randomseed(1)").unwrap();
        evaluate(&mut interpreter, "return math.random(2^53)").unwrap()
    });
    assert_ne!(first, second);
}

#[test]
fn hostile_source_does_not_compile() {
    for (source, message) in [
        ("\x1bLua".to_owned(), "unexpected symbol"),
        ("#!python\n".to_owned(), "shebang"),
        (" ".repeat(2 << 20), "the limit is"),
        (format!("return {}1", "a or ".repeat(5000)), "branches"),
        (format!("return {{{}}}", "1,".repeat(20_000)), "literals"),
        (format!("return {}", "(".repeat(100_000)), "overflow"),
        ("return '\\".to_owned(), "unfinished string"),
        ("return [=[".to_owned(), "unfinished long string"),
    ] {
        let error = Script::compile(source.as_bytes()).unwrap_err();
        assert!(error.contains(message), "{error}");
    }
}
