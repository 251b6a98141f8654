//! All commands. Each has one row in [`COMMANDS`].

use bytes::Bytes;

use super::client::{self, Client};
use super::plan::{Planned, Step};
use super::resp::Frame;
use super::{about, keys, strings};

#[derive(Debug)]
pub struct Command {
    pub name: &'static str,
    /// The number of arguments with the name. If it is negative, there may be more.
    pub arguments: i64,
    pub keys: Keys,
    pub writes: bool,
    pub summary: &'static str,
    pub run: Run,
}

/// How a command runs.
#[derive(Debug, Clone, Copy)]
pub enum Run {
    /// As a step of a transaction. Neighbours in a pipeline share an entry of the log.
    Keys(for<'a> fn(&'a [Bytes]) -> Planned<'a>),
    /// It needs neither keys nor the connection.
    Plain(fn(&[Bytes]) -> Frame),
    /// It only concerns the connection.
    Client(fn(&mut Client, &[Bytes]) -> Frame),
    Alone(Alone),
}

/// Commands that the pipeline runs one by one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Alone {
    Exec,
    Info,
    RandomKey,
    Scan,
    Wait,
    Watch,
}

/// Which arguments are keys.
#[derive(Debug, Clone, Copy)]
pub enum Keys {
    None,
    First,
    All,
    /// Every other one.
    Pairs,
}

impl Keys {
    /// Returns the places of the first and the last key, and the step between two. -1 is the last
    /// argument.
    pub fn places(self) -> (i64, i64, i64) {
        match self {
            Keys::None => (0, 0, 0),
            Keys::First => (1, 1, 1),
            Keys::All => (1, -1, 1),
            Keys::Pairs => (1, -1, 2),
        }
    }
}

type Plan = for<'a> fn(&'a [Bytes]) -> Planned<'a>;

const fn write(name: &'static str, arguments: i64, keys: Keys, plan: Plan, summary: &'static str) -> Command {
    Command { name, arguments, keys, writes: true, summary, run: Run::Keys(plan) }
}

const fn read(name: &'static str, arguments: i64, keys: Keys, plan: Plan, summary: &'static str) -> Command {
    Command { name, arguments, keys, writes: false, summary, run: Run::Keys(plan) }
}

const fn other(name: &'static str, arguments: i64, run: Run, summary: &'static str) -> Command {
    let keys = if matches!(run, Run::Alone(Alone::Watch)) { Keys::All } else { Keys::None };
    Command { name, arguments, keys, writes: false, summary, run }
}

/// In the order of their names.
pub const COMMANDS: &[Command] = &[
    write("APPEND", 3, Keys::First, strings::append, "Adds to the end of a value"),
    other("AUTH", -2, Run::Client(client::auth), "Fails, because there are no passwords"),
    other("CLIENT", -2, Run::Client(client::client), "Names the connection"),
    // Its answer is large, so it must not pile up in a batch or in a transaction.
    other("COMMAND", -1, Run::Client(|_, arguments| about::command(arguments)), "Lists the commands"),
    other("CONFIG", -2, Run::Plain(about::config), "Shows settings"),
    read("DBSIZE", 1, Keys::None, keys::dbsize, "Counts all keys"),
    write("DECR", 2, Keys::First, strings::decr, "Subtracts 1 from a number"),
    write("DECRBY", 3, Keys::First, strings::decrby, "Subtracts from a number"),
    write("DEL", -2, Keys::All, keys::del, "Deletes keys"),
    other("DISCARD", 1, Run::Client(client::discard), "Forgets the commands since MULTI"),
    other("ECHO", 2, Run::Plain(about::echo), "Returns the text"),
    other("EXEC", 1, Run::Alone(Alone::Exec), "Runs the commands since MULTI together, or none of them"),
    read("EXISTS", -2, Keys::All, keys::exists, "Counts which of the keys exist"),
    write("EXPIRE", -3, Keys::First, keys::expire, "Deletes a key after this many seconds"),
    write("EXPIREAT", -3, Keys::First, keys::expireat, "Deletes a key at a time, in Unix seconds"),
    write("FLUSHALL", -1, Keys::None, keys::flush, "Deletes all keys"),
    write("FLUSHDB", -1, Keys::None, keys::flush, "Deletes all keys"),
    read("GET", 2, Keys::First, strings::get, "Returns a value"),
    write("GETDEL", 2, Keys::First, strings::getdel, "Returns a value and deletes the key"),
    write("GETEX", -2, Keys::First, strings::getex, "Returns a value and sets when the key ends"),
    read("GETRANGE", 4, Keys::First, strings::getrange, "Returns a part of a value"),
    write("GETSET", 3, Keys::First, strings::getset, "Sets a key and returns the value before"),
    other("HELLO", -1, Run::Client(client::hello), "Chooses the version of the protocol"),
    write("INCR", 2, Keys::First, strings::incr, "Adds 1 to a number"),
    write("INCRBY", 3, Keys::First, strings::incrby, "Adds to a number"),
    other("INFO", -1, Run::Alone(Alone::Info), "Tells about the server"),
    read("KEYS", 2, Keys::None, keys::keys, "Lists the keys that match a pattern"),
    read("MGET", -2, Keys::All, strings::mget, "Returns several values"),
    write("MSET", -3, Keys::Pairs, strings::mset, "Sets several keys"),
    write("MSETNX", -3, Keys::Pairs, strings::msetnx, "Sets several keys if none of them exists"),
    other("MULTI", 1, Run::Client(client::multi), "Begins a transaction"),
    write("PERSIST", 2, Keys::First, keys::persist, "Keeps a key that would expire"),
    write("PEXPIRE", -3, Keys::First, keys::pexpire, "Deletes a key after this many milliseconds"),
    write("PEXPIREAT", -3, Keys::First, keys::pexpireat, "Deletes a key at a time, in Unix milliseconds"),
    other("PING", -1, Run::Plain(about::ping), "Answers PONG, or the text"),
    write("PSETEX", 4, Keys::First, strings::psetex, "Sets a key for this many milliseconds"),
    read("PTTL", 2, Keys::First, keys::pttl, "Returns how long a key has to live, in milliseconds"),
    other("QUIT", 1, Run::Client(client::quit), "Ends the connection"),
    other("RANDOMKEY", 1, Run::Alone(Alone::RandomKey), "Returns any key"),
    other("RESET", 1, Run::Client(client::reset), "Makes the connection like a new one"),
    other("SCAN", -2, Run::Alone(Alone::Scan), "Lists all keys in small parts"),
    other("SELECT", 2, Run::Client(client::select), "Accepts database 0, the only one"),
    write("SET", -3, Keys::First, strings::set, "Sets a key"),
    write("SETEX", 4, Keys::First, strings::setex, "Sets a key for this many seconds"),
    write("SETNX", 3, Keys::First, strings::setnx, "Sets a key if it does not exist"),
    read("STRLEN", 2, Keys::First, strings::strlen, "Returns the length of a value"),
    read("TTL", 2, Keys::First, keys::ttl, "Returns how long a key has to live, in seconds"),
    read("TYPE", 2, Keys::First, keys::kind, "Returns string, the only type, or none"),
    write("UNLINK", -2, Keys::All, keys::del, "Deletes keys"),
    other("UNWATCH", 1, Run::Client(client::unwatch), "Forgets the watched keys"),
    other("WAIT", 3, Run::Alone(Alone::Wait), "Returns how many other members have the last write, at least"),
    other("WATCH", -2, Run::Alone(Alone::Watch), "Aborts the next EXEC if one of these keys changes"),
];

/// What commands of Redis need that raftkv does not have, by the beginnings of their names.
const MISSING: &[(&str, &[&str])] = &[
    ("Lua scripts", &["EVAL", "FCALL", "FUNCTION", "SCRIPT"]),
    ("channels", &["PSUB", "PUB", "PUNSUB", "SPUB", "SSUB", "SUB", "SUNSUB", "UNSUB"]),
    ("lists", &["BL", "BRPOP", "LI", "LLEN", "LM", "LP", "LR", "LSET", "LTRIM", "RPOP", "RPUSH"]),
    (
        "sets",
        &["SADD", "SCARD", "SDIFF", "SINTER", "SIS", "SME", "SMI", "SMO", "SPOP", "SRAND", "SREM", "SSCAN", "SUNION"],
    ),
    ("sorted sets", &["BZ", "GEO", "Z"]),
    ("hashes", &["HDEL", "HEX", "HGET", "HINCR", "HKEYS", "HLEN", "HM", "HP", "HRAND", "HS", "HTTL", "HVALS"]),
    ("streams", &["X"]),
    ("bits", &["BIT", "GETBIT", "SETBIT"]),
    ("sketches", &["PF"]),
];

/// What to use instead, for the end of a sentence.
const EXISTING: &str = "it has strings, counters, expiry, transactions, and locks with SET NX PX";

/// Returns the command that a client names, if it has a possible number of arguments.
pub fn find(arguments: &[Bytes]) -> Result<&'static Command, Frame> {
    let name = &arguments[0];
    let upper = name.to_ascii_uppercase();
    let Ok(index) = COMMANDS.binary_search_by(|command| command.name.as_bytes().cmp(&upper)) else {
        return Err(unknown(name));
    };
    let (command, given) = (&COMMANDS[index], arguments.len() as i64);
    let fits = if command.arguments < 0 { given >= -command.arguments } else { given == command.arguments };
    if fits { Ok(command) } else { Err(wrong_number(command.name)) }
}

pub fn wrong_number(name: &str) -> Frame {
    Frame::error(format!("wrong number of arguments for '{}' command", name.to_lowercase()))
}

fn unknown(name: &Bytes) -> Frame {
    let begins =
        |start: &&str| name.get(..start.len()).is_some_and(|begin| begin.eq_ignore_ascii_case(start.as_bytes()));
    let missing = MISSING.iter().find(|(_, starts)| starts.iter().any(begins));
    let name = String::from_utf8_lossy(&name[..name.len().min(64)]).escape_debug().to_string();
    Frame::error(match missing {
        Some((what, _)) => format!("{name} needs {what}, which raftkv does not have; {EXISTING}"),
        None => format!("unknown command '{name}'; COMMAND LIST shows all"),
    })
}

impl Command {
    /// Returns what the command does to its keys, as a step of a transaction.
    pub fn plan<'a>(&self, arguments: &'a [Bytes]) -> Planned<'a> {
        match self.run {
            Run::Keys(plan) => plan(arguments),
            Run::Plain(run) => match run(arguments) {
                rejection @ Frame::Error(_) => Err(rejection),
                answer => Ok(Step::new(Vec::new(), |_| answer)),
            },
            Run::Client(_) | Run::Alone(_) => {
                Err(Frame::error(format!("{} cannot be a part of a transaction", self.name)))
            }
        }
    }

    /// Returns whether the command runs at once after `MULTI`.
    pub fn bypasses_queue(&self) -> bool {
        matches!(self.name, "DISCARD" | "EXEC" | "MULTI" | "QUIT" | "RESET" | "WATCH")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_found_in_any_case() {
        assert!(COMMANDS.is_sorted_by_key(|command| command.name));
        let find = |text: &str| {
            let words: Vec<Bytes> = text.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
            find(&words).map(|command| command.name)
        };
        assert_eq!((find("get a"), find("mSet a b c d")), (Ok("GET"), Ok("MSET")));
        for (text, reason) in [
            ("get", "ERR wrong number of arguments for 'get' command"),
            ("hset a b c", "ERR hset needs hashes, which raftkv does not have; it has strings, counters, "),
            ("constructor", "ERR unknown command 'constructor'; COMMAND LIST shows all"),
        ] {
            assert!(matches!(find(text), Err(Frame::Error(error)) if error.starts_with(reason)), "{text}");
        }
    }
}
