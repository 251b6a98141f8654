//! Scripts and the replies of Redis 7.2.11.

use super::{evaluate, show};
use crate::{Interpreter, Script};

const CASES: &[(&str, &str)] = &[
    ("return {KEYS[1], ARGV[1], #KEYS, #ARGV}", "['key', 'argument', 1, 1]"),
    ("return {1, true, false, 3.99, -3.99, 'a', {2}, nil, 4}", "[1, 1, nil, 3, -3, 'a', [2]]"),
    ("return {0/0, 1e300, 2^53}", "[-9223372036854775808, -9223372036854775808, 9007199254740992]"),
    (r"return {{ok = 'a\nb'}, {err = 'MY error'}, {ok = 1}, {a = 1}, type}", "[+a b, -MY error, [], [], nil]"),
    (
        "return {redis.status_reply('FINE'), redis.error_reply('word'), redis.error_reply('-MY error')}",
        "[+FINE, -ERR word, -MY error]",
    ),
    (
        "return {redis.call('ping').ok, redis.call('get', 'k') == false, redis.call('exists', 'k') .. ''}",
        "['PONG', 1, '0']",
    ),
    ("return redis.call('echo', #'abc')", "'3'"),
    ("return redis.call('mget', 'a', 'b')", "[nil, nil]"),
    (
        "local function echo(x) return redis.call('echo', x) end return {echo(10.0), echo(1e15), echo(0.1), \
         echo(1e300)}",
        "['10', '1000000000000000', '0.1', '1e+300']",
    ),
    (
        "local t = {20.49 - 0.5, 0.1 + 0.2, 1e-6, 1e-7, -0.0001234, 0.00123456789, 1e5 + 1/3, 2^62, 2^63, 5e18, -1/0} \
         for i, x in ipairs(t) do t[i] = redis.call('echo', x) end return table.concat(t, ' ')",
        "'19.99 0.30000000000000004 0.000001 1e-7 -1.234e-4 0.00123456789 1.0000033333333333e+5 4611686018427387904 \
         9223372036854776000 5e+18 -inf'",
    ),
    ("return tostring(setmetatable({}, {__tostring = function() return 10/2 end})) .. ''", "'5'"),
    (
        "return {redis.pcall('incr', 'list').err, select(2, pcall(redis.call, 'incr', 'list'))}",
        "['WRONGTYPE Operation against a key holding the wrong kind of value', 'WRONGTYPE Operation against a key \
         holding the wrong kind of value']",
    ),
    (
        "return {redis.pcall(), redis.pcall('echo', {}), redis.pcall('echo', nil)}",
        "[-ERR Please specify at least one argument for this redis lib call, -ERR Lua redis lib command arguments \
         must be strings or integers, -ERR Lua redis lib command arguments must be strings or integers]",
    ),
    (
        "redis.call('incr', 'list')",
        "-WRONGTYPE Operation against a key holding the wrong kind of value script: SHA, on @user_script:1.",
    ),
    (
        "if KEYS[1] then\nreturn redis.call('incr', 'list') end",
        "-WRONGTYPE Operation against a key holding the wrong kind of value script: SHA, on @user_script:2.",
    ),
    ("error('boom')", "-ERR user_script:1: boom script: SHA, on @user_script:1."),
    ("error({err = 'MY error'})", "-MY error script: SHA, on @user_script:1."),
    (
        "return missing",
        "-ERR user_script:1: Script attempted to access nonexistent global variable 'missing' script: SHA, on \
         @user_script:1.",
    ),
    ("x = 1", "-ERR user_script:1: Attempt to modify a readonly table script: SHA, on @user_script:1."),
    (
        "return {redis.sha1hex(''), redis.replicate_commands(), redis.LOG_WARNING, redis.REPL_ALL, _VERSION}",
        "['da39a3ee5e6b4b0d3255bfef95601890afd80709', 1, 3, 3, 'Lua 5.1']",
    ),
    ("redis.log(redis.LOG_DEBUG, 'x') redis.set_repl(redis.REPL_ALL) redis.setresp(2)", "nil"),
    (
        "return {'k:' .. 10/2, 1 .. 2, 1 + 2 .. 3 * 4, 2^53 .. '', 1/3 .. '', 'a'..'b' == 'ab', 'x'.. .5}",
        "['k:5', '12', '312', '9.007199254741e+15', '0.33333333333333', 1, 'x0.5']",
    ),
    (
        r#"return {'..', "\"..1", [[..1]], [==[]]..1]==], '\.\-\065\\', 0xff .. '', 1e+2 .. '', 0xe+1} --[[ ' ]] -- ""#,
        r#"['..', '"..1', '..1', ']]..1', '.-A\', '255', '100', 15]"#,
    ),
    ("return (function(...) return select('#', ...) .. select(2, ...) end)(1, 2)", "'22'"),
    (
        "return {tostring(5.0), tostring(1e15), tostring(4294967296 * 4294967296), tostring(1 % 0 ~= 1 % 0)}",
        "['5', '1e+15', '1.844674407371e+19', 'true']",
    ),
    (
        "return {'4294967296' * '4294967296' .. '', '10' + 1 .. '', -'2' .. '', -7 % 3}",
        "['1.844674407371e+19', '11', '-2', 2]",
    ),
    (
        "return {tonumber('0x10'), tonumber('ff', 16), tonumber('0xff', 16), tonumber(10, 2), tonumber(nil) == nil}",
        "[16, 255, 255, 2, 1]",
    ),
    ("local sum = 0 for i = '1', '3' do sum = sum + i end return sum", "6"),
    ("return {pcall(function() return 'a' .. nil end)}", "[nil, 'user_script:1: attempt to concatenate a nil value']"),
    (
        "return {pcall(function() return true .. 'a' end)}",
        "[nil, 'user_script:1: attempt to concatenate a boolean value']",
    ),
    (
        r#"return string.format('%d %5.2f %s %x %-3s| %05d %% %q %c', 3.7, 1/3, 10/2, 255, 'a', '42', 'a"', 65)"#,
        r#"'3  0.33 5 ff a  | 00042 % "a\"" A'"#,
    ),
    (
        "return {('hello'):sub(2.5, -2), ('ab'):rep(2.5), string.len(10/2), string.char(72, 105), ('AB'):byte(1, -1)}",
        "['ell', 'abab', 1, 'Hi', 65, 66]",
    ),
    ("return {string.find('a.b', '.', 1, true)}", "[2, 2]"),
    ("return {string.find('key:12', '(%a+):()(%d+)$')}", "[1, 6, 'key', 5, '12']"),
    (
        "return {('a)'):find(')'), ('abc'):find('', 10), ('abc'):find('b', -2), ('abc'):find('^b') == nil}",
        "[2, 4, 2, 1]",
    ),
    (
        "return {('  a b  '):match('^%s*(.-)%s*$'), ('f(a(b))c'):match('%b()'), ('xabab'):match('(ab)%1')}",
        "['a b', '(a(b))', 'ab']",
    ),
    (
        r"return {('a]-'):match('[]-]+'), ('ab1'):match('[^a-b]'), ('a\0'):find('%z'), ('color'):match('colou?r')}",
        "[']-', '1', 2, 'color']",
    ),
    (
        r"local t = {} for c in ('clpux'):gmatch('.') do t[#t + 1] = ('\t fgFG1!'):gsub('[^%' .. c .. ']', '') end
          return t",
        "['\t', 'fg', '!', 'FG', 'fF1']",
    ),
    ("return {('aa'):find('()%1') == nil, select('#', ('a'):match(('()'):rep(32)))}", "[1, 32]"),
    ("string.find('a', ('()'):rep(33))", "-ERR user_script:1: too many captures script: SHA, on @user_script:1."),
    ("string.find('a', '(a)%2')", "-ERR user_script:1: invalid capture index script: SHA, on @user_script:1."),
    (
        "string.find('a', '%fa')",
        "-ERR user_script:1: missing '[' after '%f' in pattern script: SHA, on @user_script:1.",
    ),
    ("return {('THE (quick) fox'):gsub('%f[%a]%a+', '<%0>')}", "['<THE> (<quick>) <fox>', 3]"),
    (
        "return {('abc'):gsub('%w*', 'x'), ('abc'):gsub('', '-'), ('aaa'):gsub('^a', 10/2), ('aaa'):gsub('a', '%%', \
         2)}",
        "['xx', '-a-b-c-', '5aa', '%%a', 2]",
    ),
    (
        "return {('a=1'):gsub('(%w)=(%w)', '%2=%1'), ('a b'):gsub('%w', {a = 1}), ('a b'):gsub('%w', string.upper)}",
        "['1=a', '1 b', 'A B', 2]",
    ),
    ("local t = {} for k, v in ('a=1,b='):gmatch('(%w)=(%w*)') do t[#t + 1] = k .. v end return t", "['a1', 'b']"),
    ("local t = {} for word in ('a,,b'):gmatch('[^,]*') do t[#t + 1] = word end return t", "['a', '', '', 'b', '']"),
    (
        "return {(pcall(string.find, 'a', '[a')), (pcall(string.find, 'a', '(a')), (pcall(string.find, 'a', '%'))}",
        "[nil, nil, nil]",
    ),
    (
        "local t = {3, 1} table.insert(t, 2) table.insert(t, 1, 9) table.sort(t) return {table.remove(t, 1), t}",
        "[1, [2, 3, 9]]",
    ),
    (
        "local t = {1, 3, 2} table.sort(t, function(a, b) return a > b end) return {table.getn(t), unpack(t, 2)}",
        "[3, 2, 1]",
    ),
    (
        "return {table.concat({1, 10/2, 'a'}, ', '), table.concat({1, 2, 3}, 0, 2), table.maxn({[7] = 1})}",
        "['1, 5, a', '203', 7]",
    ),
    (
        "return {math.pow(2, 10), math.mod(7, 3), math.log10(1000), math.floor('3.7'), math.max('10', 9), \
         math.ceil(0.2)}",
        "[1024, 1, 3, 3, 10, 1]",
    ),
    ("math.randomseed(1) local a = math.random(1e9) math.randomseed(1) return a == math.random(1e9)", "1"),
    (
        "return {bit.band(0xff, 15, 6), bit.bor(1, 2), bit.bxor(5, 1), bit.bnot(0), bit.lshift(1, 31), bit.rshift(-1, \
         28)}",
        "[6, 3, 4, -1, -2147483648, 15]",
    ),
    (
        "return {bit.arshift(-16, 2), bit.rol(0x80000001, 1), bit.bswap(1), bit.tobit(2^32 + 1), bit.tohex(255, -4)}",
        "[-4, 3, 16777216, 1, '00FF']",
    ),
    (
        r#"return cjson.encode({1, 10/2, 0.5, 'a/"\n\1', {}, {a = {true, cjson.null}}, {[2] = 1}})"#,
        r#"'[1,5,0.5,"a\/\"\n\u0001",{},{"a":[true,null]},[null,1]]'"#,
    ),
    (
        r#"return cjson.decode(' [1, -2.5e1, "a\\n\\u00e9\\ud83d\\ude00", [], true, false, null, [[3]]] ')"#,
        "[1, -25, 'a\né😀', [], 1, nil, nil, [[3]]]",
    ),
    (
        r#"return {cjson.decode('{"a": {"b": 2}}').a.b, (pcall(cjson.decode, '[1,')), (pcall(cjson.encode, type))}"#,
        "[2, nil, nil]",
    ),
    (
        "return {cjson.encode({0.1 + 0.2, 1e14 - 1, 1e14, 123456789012345, 1e-4, -1.5e-5}), cjson.encode({[0.5] = 1})}",
        r#"['[0.3,99999999999999,1e+14,1.2345678901234e+14,0.0001,-1.5e-05]', '{"0.5":1}']"#,
    ),
    (r#"return cjson.decode(cjson.encode('\255\0\127\b\f\r\t\\')) == '\255\0\127\b\f\r\t\\'"#, "1"),
    (
        "return {cjson.decode('-0x10'), cjson.decode('-inf') == -1/0, cjson.decode('false') == false, cjson.decode(7)}",
        "[-16, 1, 1, 7]",
    ),
    ("local json = ('['):rep(1000) .. 1 .. (']'):rep(1000) return cjson.encode(cjson.decode(json)) == json", "1"),
    (
        r#"cjson.decode('{"a": 1 "b"}')"#,
        "-ERR user_script:1: Expected comma or object end but found T_STRING at character 9 script: SHA, on \
         @user_script:1.",
    ),
    (
        r#"for _, json in ipairs {'', '[1,]', '[1}', '{1:2}', '{"a" 1}', '1 2', '.5', '"a', '"\\x"', '"\\ud800"'} do
           assert(not pcall(cjson.decode, json), json) end"#,
        "nil",
    ),
    (
        "local t = {} for i, token in ipairs {'true', 'null', '[', '{', ':', ','} do \
         t[i] = select(2, pcall(cjson.decode, '1 ' .. token)):match('T_%S+') end return table.concat(t, ' ')",
        "'T_BOOLEAN T_NULL T_ARR_BEGIN T_OBJ_BEGIN T_COLON T_COMMA'",
    ),
    ("local t = {} for i = 1, 2000 do t[i] = 7 end return cjson.encode(t) == '[' .. table.concat(t, ',') .. ']'", "1"),
    (
        "cjson.encode({[cjson.null] = 1})",
        "-ERR user_script:1: Cannot serialise userdata: table key must be a number or string script: SHA, on \
         @user_script:1.",
    ),
    (
        "for _, t in ipairs {{[true] = 1}, {[20] = 1}, {0/0}, {a = type}} do assert(not pcall(cjson.encode, t)) end",
        "nil",
    ),
    (
        "local class = {} local t = setmetatable({}, class) class.__index = {a = 1} return {t.a, getmetatable(t) == \
         class}",
        "[1, 1]",
    ),
    (
        "local t = setmetatable({}, {__concat = function(a, b) return type(a) .. type(b) end}) return {t .. 1, 1 .. t}",
        "['tablenumber', 'numbertable']",
    ),
    ("local t = setmetatable({}, {__call = function(_, x) return x end, __len = error}) return {t(7), #t}", "[7, 0]"),
    ("return {xpcall(function() error('a', 0) end, function(problem) return problem .. 'b' end)}", "[nil, 'ab']"),
    ("#!lua\nerror('line 2')", "-ERR user_script:2: line 2 script: SHA, on @user_script:2."),
];

#[test]
fn scripts_reply_as_in_redis() {
    let mut interpreter = Interpreter::default();
    let differences = Vec::from_iter(CASES.iter().filter_map(|(source, expected)| {
        let reply = evaluate(&mut interpreter, source).map_or_else(|error| format!("-{error}"), |reply| show(&reply));
        let reply = reply.replace(Script::compile(source.as_bytes()).unwrap().sha1(), "SHA");
        (reply != *expected).then(|| format!("{source}\n  expected {expected}\n  got      {reply}"))
    }));
    assert!(differences.is_empty(), "\n{}", differences.join("\n"));
}

#[test]
fn json_fields_are_sorted_by_name() {
    let reply = evaluate(&mut Interpreter::default(), "return cjson.encode({b = {z = 1, y = {}}, c = 2, a = 3, 4})");
    assert_eq!(show(&reply.unwrap()), r#"'{"1":4,"a":3,"b":{"y":{},"z":1},"c":2}'"#);
}

#[test]
fn syntax_error_names_its_line() {
    assert_eq!(
        Script::compile(b"\nreturn +").unwrap_err(),
        "ERR Error compiling script (new function): user_script:2: unexpected symbol near '+'"
    );
}
