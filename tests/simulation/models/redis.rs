//! A reference model of the Redis commands that a script may call. It knows whether a key has a
//! TTL, but not how long that is.

use std::collections::BTreeMap;

use raftkv_redis::testing::Reply;

/// Each command of the table in the forms that programs use. `K` is a key, `V` a unique number, and
/// `T` a TTL in milliseconds. The Unix time 1 has passed.
pub const COMMANDS: &str = "APPEND K x; CONFIG GET none; DBSIZE; DECR K; DECRBY K V; DEL K K; ECHO V; EXISTS K K; \
    EXPIRE K 2; EXPIRE K 1 NX; EXPIRE K 0; EXPIREAT K 1; EXPIRETIME K; FLUSHALL; FLUSHDB; GET K; GETDEL K; GETEX K PX T; \
    GETEX K PERSIST; GETRANGE K 0 1; GETSET K V; INCR K; INCRBY K V; INCRBYFLOAT K 2; KEYS *; MGET K K; MSET K V K V; \
    MSETNX K V K V; PERSIST K; PEXPIRE K T XX; PEXPIRE K 1 GT; PEXPIREAT K 1 LT; PEXPIRETIME K; PING; PSETEX K T V; PTTL K; \
    RENAME K K; RENAMENX K K; SET K V; SET K V NX; SET K V XX GET; SET K V KEEPTTL; SET K V PX T; SET K V PXAT 1; \
    SETEX K 1 V; SETNX K V; STRLEN K; TIME; TTL K; TYPE K; UNLINK K";

/// The value of each key, and whether it has a TTL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Keys(pub BTreeMap<String, (String, bool)>);

/// Removes from a reply what the model cannot know: times, and the text of errors.
pub fn normalize(line: &str, reply: Reply) -> Reply {
    let is_time = line.split(' ').next().is_some_and(|name| name.ends_with("TTL") || name.ends_with("TIME"));
    match reply {
        Reply::Error(_) => error(),
        Reply::Integer(0..) | Reply::Array(_) if is_time => Reply::Integer(0),
        reply => reply,
    }
}

impl Keys {
    /// Runs a command, and returns its normalized reply.
    pub fn call(&mut self, line: &str) -> Reply {
        let words = Vec::from_iter(line.split(' '));
        let key = words.get(1).copied().unwrap_or_default();
        let (old, had_ttl) = self.0.get(key).cloned().map_or((None, false), |(value, has_ttl)| (Some(value), has_ttl));
        let (exists, text) = (old.is_some(), old.clone().unwrap_or_default());
        let (ok, old_value) = (Reply::Status("OK".to_owned()), old.as_deref().map_or(Reply::Nil, bulk));
        let number = |text: &str| text.parse::<i64>().ok();
        match words[..] {
            ["APPEND", _, end] => self.set(key, &(text.clone() + end), had_ttl, count(text.len() + end.len())),
            ["CONFIG", ..] => Reply::Array(Vec::new()),
            ["DBSIZE"] => count(self.0.len()),
            ["DECR", _] => self.call(&format!("INCRBY {key} -1")),
            ["DECRBY", _, by] => self.call(&format!("INCRBY {key} -{by}")),
            ["DEL" | "UNLINK", ref keys @ ..] => count(keys.iter().filter_map(|key| self.0.remove(*key)).count()),
            ["ECHO", text] => bulk(text),
            ["EXISTS", ref keys @ ..] => count(keys.iter().filter(|key| self.0.contains_key(**key)).count()),
            ["EXPIRE", _, "0"] | ["EXPIREAT" | "PEXPIREAT", ..] => self.call(&format!("DEL {key}")),
            ["EXPIRE" | "PEXPIRE", _, _, ref options @ ..] => match (exists, had_ttl, options) {
                (true, _, []) | (true, false, ["NX"]) | (true, true, ["XX"]) => self.set(key, &text, true, count(1)),
                _ => count(0),
            },
            ["EXPIRETIME" | "PEXPIRETIME" | "PTTL" | "TTL", _] => {
                Reply::Integer(i64::from(exists) + i64::from(had_ttl) - 2)
            }
            ["FLUSHALL"] => error(),
            ["FLUSHDB"] => {
                self.0.clear();
                ok
            }
            ["GETDEL", _] => self.0.remove(key).map_or(Reply::Nil, |_| old_value),
            ["GETEX", _, option, ..] if exists => self.set(key, &text, option == "PX", old_value),
            ["GET" | "GETEX", ..] => old_value,
            ["GETRANGE", ..] => bulk(&text[..text.len().min(2)]),
            ["GETSET", _, value] => self.set(key, value, false, old_value),
            ["INCR", _] => self.call(&format!("INCRBY {key} 1")),
            [name @ ("INCRBY" | "INCRBYFLOAT"), _, by] => {
                match old.as_deref().map_or(Some(0), number).zip(number(by)) {
                    Some((old, by)) => {
                        let sum = (old + by).to_string();
                        self.set(
                            key,
                            &sum,
                            had_ttl,
                            if name == "INCRBY" { Reply::Integer(old + by) } else { bulk(&sum) },
                        )
                    }
                    None => error(),
                }
            }
            ["KEYS", _] => Reply::Array(self.0.keys().map(|key| bulk(key)).collect()),
            ["MGET", ref keys @ ..] => Reply::Array(keys.iter().map(|key| self.call(&format!("GET {key}"))).collect()),
            ["MSETNX", _, _, other, _] if exists || self.0.contains_key(other) => count(0),
            [name @ ("MSET" | "MSETNX"), _, value, other, other_value] => {
                self.0.insert(key.to_owned(), (value.to_owned(), false));
                self.set(other, other_value, false, if name == "MSET" { ok } else { count(1) })
            }
            ["PERSIST", _] if had_ttl => self.set(key, &text, false, count(1)),
            ["PERSIST", _] => count(0),
            ["PING"] => Reply::Status("PONG".to_owned()),
            ["PSETEX" | "SETEX", _, _, value] => self.set(key, value, true, ok),
            ["RENAME" | "RENAMENX", ..] if !exists => error(),
            ["RENAMENX", _, to] if self.0.contains_key(to) => count(0),
            [name @ ("RENAME" | "RENAMENX"), _, to] => {
                self.0.remove(key);
                self.set(to, &text, had_ttl, if name == "RENAME" { ok } else { count(1) })
            }
            ["SET", _, value, ref options @ ..] => match (options, exists) {
                (["NX"], true) | (["XX", "GET"], false) => Reply::Nil,
                (["XX", "GET"], true) => self.set(key, value, false, old_value),
                (["KEEPTTL"], _) => self.set(key, value, had_ttl, ok),
                (["PXAT", _], _) => {
                    self.0.remove(key);
                    ok
                }
                _ => self.set(key, value, options.contains(&"PX"), ok),
            },
            ["SETNX", ..] if exists => count(0),
            ["SETNX", _, value] => self.set(key, value, false, count(1)),
            ["STRLEN", _] => count(text.len()),
            ["TIME"] => count(0),
            ["TYPE", _] => Reply::Status(if exists { "string" } else { "none" }.to_owned()),
            _ => panic!("the model lacks {line}"),
        }
    }

    fn set(&mut self, key: &str, value: &str, has_ttl: bool, reply: Reply) -> Reply {
        self.0.insert(key.to_owned(), (value.to_owned(), has_ttl));
        reply
    }
}

fn bulk(text: &str) -> Reply {
    Reply::Bulk(text.to_owned().into())
}

fn count(count: usize) -> Reply {
    Reply::Integer(count as i64)
}

fn error() -> Reply {
    Reply::Error(String::new())
}

#[test]
fn programs_use_every_callable_command() {
    let mut names = Vec::from_iter(COMMANDS.split("; ").filter_map(|form| form.split(' ').next()));
    names.dedup();
    assert_eq!(names, Vec::from_iter(raftkv_redis::testing::callable_commands()));
}
