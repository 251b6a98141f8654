//! The command table. Each command has one row in [`COMMANDS`].
//!
//! The pipeline and scripts look a command up with [`find`], and its [`Run`] says how to execute
//! it. Most commands become a [`Step`], which the store evaluates by itself. An *optimistic*
//! command, such as `RENAME`, instead reads a copy of the state, and commits its writes if those
//! keys are unchanged.

pub mod connection;
pub mod failover;
mod info;
pub mod keys;
pub mod server;
mod strings;

use bytes::Bytes;
use raftkv_front_end::metrics::Operation;

use self::Flag::{
    DeletesKeys, FlushesAll, FlushesDatabase, Pipelined, Pongs, Public, Selects, ShowsTime, Subscriber, Unqueued,
    WithoutLeader,
};
use super::client::ClientState;
use super::database::Database;
use super::resp::Frame;
use super::step::{Parsed, Step, TimeUnit, integer, invalid_expire_time, is, quote, unknown_subcommand, wrong_number};

/// A row of the command table.
#[derive(Debug)]
pub struct CommandSpec {
    pub name: &'static str,
    /// The number of arguments including the name. A negative number is a minimum.
    pub arguments: i64,
    pub keys: KeySpec,
    pub writes: bool,
    pub summary: &'static str,
    pub run: Run,
    /// The operation under which the metrics count the command.
    pub operation: Operation,
    flags: &'static [Flag],
}

/// A property that only a few commands have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flag {
    /// Needs no login. All other commands do, and the store checks their keys.
    Public,
    /// Is not queued between `MULTI` and `EXEC`, but runs at once.
    Unqueued,
    /// Works on a member without a leader. Some clients try the next Sentinel after a reply without
    /// an address, but not after an error, so their handshake must work.
    WithoutLeader,
    /// Works while a RESP2 client is subscribed.
    Subscriber,
    /// Replies to a RESP2 subscriber in the form of a message.
    Pongs,
    /// Changes the database of later commands.
    Selects,
    /// Returns a time that advances during a script.
    ShowsTime,
    /// Changes the connection, but need not wait for the commands before it.
    Pipelined,
    /// Deletes the keys in its arguments, so it can be split.
    DeletesKeys,
    FlushesDatabase,
    FlushesAll,
}

/// Commands that read keys and then decide what to write, as an optimistic transaction.
#[derive(Debug, Clone, Copy)]
pub enum Optimistic {
    Eval,
    EvalSha,
    /// The command `SCRIPT`, which manages the script cache.
    Script,
    ExpireIf(TimeUnit),
    IncrByFloat,
    Rename,
    RenameNx,
}

/// How a command runs.
#[derive(Debug, Clone, Copy)]
pub enum Run {
    /// As a step of a transaction. The steps in a pipeline share a log entry.
    Keys(Parse),
    /// Like `Optimistic` if the command has the option `GT` or `LT`, and otherwise like `Keys`.
    Expire(TimeUnit),
    Optimistic(Optimistic),
    /// Like `Optimistic`, but needs `--redis-scripts`, and a script cannot call it.
    Script(Optimistic),
    /// Without keys and without the connection.
    Stateless(fn(&[Bytes]) -> Frame),
    /// On the state of the connection.
    Client(fn(&mut ClientState, &[Bytes]) -> Frame),
    /// As one transaction, or as a script if it has an optimistic command.
    Exec,
    /// As a step that also needs the cursors of this member.
    Scan,
    /// As a step that also needs the number of voters.
    Wait,
    Standalone(Standalone),
}

/// Commands that the pipeline runs one by one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standalone {
    Auth,
    Hello,
    Info,
    LargeDelete,
    RandomKey,
    Role,
    Sentinel,
    Watch,
}

/// Which arguments are keys, as `COMMAND INFO` reports it.
#[derive(Debug, Clone, Copy)]
pub struct KeySpec {
    /// The position of the first key, or 0 if there is none.
    first: i64,
    /// The position of the last key. -1 is the last argument.
    last: i64,
    /// The distance between two keys.
    step: i64,
}

impl KeySpec {
    const NONE: Self = KeySpec { first: 0, last: 0, step: 0 };
    const FIRST: Self = KeySpec { first: 1, last: 1, step: 1 };
    const ALL: Self = KeySpec { first: 1, last: -1, step: 1 };
    const PAIRS: Self = KeySpec { first: 1, last: -1, step: 2 };
}

type Parse = for<'a> fn(&'a [Bytes]) -> Parsed<'a>;

/// The flags of a command that runs at once in every state of the connection.
const ALWAYS_ALLOWED: &[Flag] = &[Public, Unqueued, WithoutLeader, Subscriber];

/// Returns a row for a command without keys. The other constructors build on it.
const fn other(name: &'static str, arguments: i64, run: Run, summary: &'static str) -> CommandSpec {
    CommandSpec {
        name,
        arguments,
        keys: KeySpec::NONE,
        writes: false,
        summary,
        run,
        operation: Operation::Other,
        flags: &[],
    }
}

const fn read(name: &'static str, arguments: i64, keys: KeySpec, parse: Parse, summary: &'static str) -> CommandSpec {
    CommandSpec { keys, operation: Operation::Get, ..other(name, arguments, Run::Keys(parse), summary) }
}

const fn write(name: &'static str, arguments: i64, keys: KeySpec, parse: Parse, summary: &'static str) -> CommandSpec {
    other(name, arguments, Run::Keys(parse), summary).writing(keys)
}

const fn expire(name: &'static str, unit: TimeUnit, summary: &'static str) -> CommandSpec {
    other(name, -3, Run::Expire(unit), summary).writing(KeySpec::FIRST)
}

const fn eval(name: &'static str, kind: Optimistic, writes: bool, summary: &'static str) -> CommandSpec {
    CommandSpec { writes, operation: Operation::Txn, ..other(name, -3, Run::Script(kind), summary) }
}

/// All commands, sorted by name for binary search. The number after a name counts the arguments,
/// including the name: 3 means exactly three, and -3 at least three.
pub const COMMANDS: &[CommandSpec] = &[
    write("APPEND", 3, KeySpec::FIRST, strings::append, "Appends to a value"),
    other("AUTH", -2, Run::Standalone(Standalone::Auth), "Logs in")
        .counts_as(Operation::Auth)
        .with(&[Public, WithoutLeader]),
    other("CLIENT", -2, Run::Client(connection::client), "Names the connection").with(&[WithoutLeader, Pipelined]),
    // Its reply is large, so it must not accumulate in a pipeline or a transaction.
    other("COMMAND", -1, Run::Client(|_, arguments| command(arguments)), "Lists the commands"),
    other("CONFIG", -2, Run::Stateless(server::config), "Shows settings"),
    read("DBSIZE", 1, KeySpec::NONE, keys::dbsize, "Counts the keys of the database").counts_as(Operation::List),
    write("DECR", 2, KeySpec::FIRST, |args| strings::add(&args[1], -1), "Subtracts 1 from a number"),
    write("DECRBY", 3, KeySpec::FIRST, strings::decrby, "Subtracts from a number"),
    write("DEL", -2, KeySpec::ALL, keys::del, "Deletes keys").counts_as(Operation::Delete).with(&[DeletesKeys]),
    other("DISCARD", 1, Run::Client(connection::discard), "Discards the queued commands").with(&[Unqueued, Pipelined]),
    other("ECHO", 2, Run::Stateless(server::echo), "Returns the text"),
    eval("EVAL", Optimistic::Eval, true, "Runs a Lua script atomically"),
    eval("EVALSHA", Optimistic::EvalSha, true, "Runs a cached script"),
    eval("EVALSHA_RO", Optimistic::EvalSha, false, "Runs a cached script that only reads"),
    eval("EVAL_RO", Optimistic::Eval, false, "Runs a Lua script that only reads"),
    other("EXEC", 1, Run::Exec, "Runs the queued commands atomically").counts_as(Operation::Txn).with(&[Unqueued]),
    read("EXISTS", -2, KeySpec::ALL, keys::exists, "Counts which of the keys exist"),
    expire("EXPIRE", TimeUnit::SECONDS, "Sets a TTL in seconds"),
    expire("EXPIREAT", TimeUnit::UNIX_SECONDS, "Sets an expiry in Unix time"),
    read("EXPIRETIME", 2, KeySpec::FIRST, |args| keys::expire_time(args, 1000), "Returns a key's expiry in Unix time"),
    write("FLUSHALL", -1, KeySpec::NONE, keys::flush, "Deletes all keys")
        .counts_as(Operation::Delete)
        .with(&[FlushesAll]),
    write("FLUSHDB", -1, KeySpec::NONE, keys::flush, "Deletes the keys of the database")
        .counts_as(Operation::Delete)
        .with(&[FlushesDatabase]),
    read("GET", 2, KeySpec::FIRST, strings::get, "Returns a value"),
    write("GETDEL", 2, KeySpec::FIRST, strings::getdel, "Returns a value and deletes the key")
        .counts_as(Operation::Delete),
    write("GETEX", -2, KeySpec::FIRST, strings::getex, "Returns a value and sets its expiry"),
    read("GETRANGE", 4, KeySpec::FIRST, strings::getrange, "Returns a part of a value"),
    write("GETSET", 3, KeySpec::FIRST, strings::getset, "Sets a key and returns its previous value"),
    other("HELLO", -1, Run::Standalone(Standalone::Hello), "Selects the protocol version, and logs in")
        .counts_as(Operation::Auth)
        .with(&[Public, WithoutLeader]),
    write("INCR", 2, KeySpec::FIRST, |args| strings::add(&args[1], 1), "Adds 1 to a number"),
    write("INCRBY", 3, KeySpec::FIRST, strings::incrby, "Adds to a number"),
    other("INCRBYFLOAT", 3, Run::Optimistic(Optimistic::IncrByFloat), "Adds to a floating-point number")
        .writing(KeySpec::FIRST),
    other("INFO", -1, Run::Standalone(Standalone::Info), "Returns server information")
        .counts_as(Operation::Status)
        .with(&[WithoutLeader]),
    read("KEYS", 2, KeySpec::NONE, keys::keys, "Lists the keys that match a pattern").counts_as(Operation::List),
    read("MGET", -2, KeySpec::ALL, strings::mget, "Returns several values"),
    write("MSET", -3, KeySpec::PAIRS, strings::mset, "Sets several keys"),
    write("MSETNX", -3, KeySpec::PAIRS, strings::msetnx, "Sets several keys if none of them exists"),
    other("MULTI", 1, Run::Client(connection::multi), "Begins a transaction").with(&[Unqueued, Pipelined]),
    write("PERSIST", 2, KeySpec::FIRST, keys::persist, "Removes a key's expiry"),
    expire("PEXPIRE", TimeUnit::MILLIS, "Sets a TTL in milliseconds"),
    expire("PEXPIREAT", TimeUnit::UNIX_MILLIS, "Sets an expiry in Unix ms"),
    read("PEXPIRETIME", 2, KeySpec::FIRST, |args| keys::expire_time(args, 1), "Returns a key's expiry in Unix ms"),
    other("PING", -1, Run::Stateless(server::ping), "Returns PONG, or the text")
        .counts_as(Operation::Status)
        .with(&[Pongs]),
    write("PSETEX", 4, KeySpec::FIRST, |args| strings::setex(args, TimeUnit::MILLIS), "Sets a key with a TTL in ms"),
    other("PSUBSCRIBE", -2, Run::Client(failover::psubscribe), "Subscribes to Sentinel's channels by pattern")
        .with(&[Subscriber]),
    read("PTTL", 2, KeySpec::FIRST, |args| keys::ttl(args, 1), "Returns a key's TTL, in milliseconds"),
    other("PUNSUBSCRIBE", -1, Run::Client(failover::punsubscribe), "Unsubscribes from patterns").with(&[Subscriber]),
    other("QUIT", 1, Run::Client(connection::quit), "Closes the connection").with(ALWAYS_ALLOWED),
    other("RANDOMKEY", 1, Run::Standalone(Standalone::RandomKey), "Returns a random key").counts_as(Operation::List),
    other("RENAME", 3, Run::Optimistic(Optimistic::Rename), "Renames a key").writing(KeySpec::ALL),
    other("RENAMENX", 3, Run::Optimistic(Optimistic::RenameNx), "Renames a key if the new name is free")
        .writing(KeySpec::ALL),
    other("RESET", 1, Run::Client(connection::reset), "Resets the connection").with(ALWAYS_ALLOWED),
    other("ROLE", 1, Run::Standalone(Standalone::Role), "Returns master if the member has a leader")
        .counts_as(Operation::Status),
    other("SCAN", -2, Run::Scan, "Iterates over the keys").counts_as(Operation::List),
    other("SCRIPT", -2, Run::Script(Optimistic::Script), "Manages the script cache of this member"),
    other("SELECT", 2, Run::Client(connection::select), "Selects a database, 0 to 15").with(&[Selects, Pipelined]),
    other(
        "SENTINEL",
        -2,
        Run::Standalone(Standalone::Sentinel),
        "Returns the addresses of the leader and the other members",
    )
    .counts_as(Operation::Status)
    .with(&[WithoutLeader]),
    write("SET", -3, KeySpec::FIRST, strings::set, "Sets a key"),
    write("SETEX", 4, KeySpec::FIRST, |args| strings::setex(args, TimeUnit::SECONDS), "Sets a key with a TTL"),
    write("SETNX", 3, KeySpec::FIRST, strings::setnx, "Sets a key if it does not exist"),
    read("STRLEN", 2, KeySpec::FIRST, strings::strlen, "Returns the length of a value"),
    other("SUBSCRIBE", -2, Run::Client(failover::subscribe), "Subscribes to Sentinel's channels").with(&[Subscriber]),
    other("TIME", 1, Run::Keys(keys::time), "Returns the Unix time of the cluster").with(&[ShowsTime]),
    read("TTL", 2, KeySpec::FIRST, |args| keys::ttl(args, 1000), "Returns a key's TTL, in seconds"),
    read("TYPE", 2, KeySpec::FIRST, keys::kind, "Returns a key's type: string, or none if it does not exist"),
    write("UNLINK", -2, KeySpec::ALL, keys::del, "Deletes keys").counts_as(Operation::Delete).with(&[DeletesKeys]),
    other("UNSUBSCRIBE", -1, Run::Client(failover::unsubscribe), "Unsubscribes from channels").with(&[Subscriber]),
    other("UNWATCH", 1, Run::Client(connection::unwatch), "Forgets the watched keys").with(&[Pipelined]),
    other("WAIT", 3, Run::Wait, "Returns the number of other members known to have the last write"),
    other("WATCH", -2, Run::Standalone(Standalone::Watch), "Aborts the next EXEC if one of these keys changes")
        .with_keys(KeySpec::ALL)
        .with(&[Unqueued]),
];

/// Redis features that raftkv lacks, with the prefixes of their commands.
const MISSING: &[(&str, &[&str])] = &[
    ("functions", &["FCALL", "FUNCTION"]),
    ("channels", &["PUB", "SPUB", "SSUB", "SUNSUB"]),
    ("lists", &["BL", "BRPOP", "LI", "LLEN", "LM", "LP", "LR", "LSET", "LTRIM", "RPOP", "RPUSH"]),
    (
        "sets",
        &["SADD", "SCARD", "SDIFF", "SINTER", "SIS", "SME", "SMI", "SMO", "SPOP", "SRAND", "SREM", "SSCAN", "SUNION"],
    ),
    ("sorted sets", &["BZ", "GEO", "Z"]),
    ("hashes", &["HDEL", "HEX", "HGET", "HINCR", "HKEYS", "HLEN", "HM", "HP", "HRAND", "HS", "HTTL", "HVALS"]),
    ("streams", &["X"]),
    ("bits", &["BIT", "GETBIT", "SETBIT"]),
    ("sketches", &["BF.", "CF.", "CMS.", "PF", "TDIGEST.", "TOPK."]),
    ("JSON documents", &["JSON."]),
    ("time series", &["TS."]),
    ("search indexes", &["FT."]),
    ("vector sets", &["VADD", "VCARD", "VDIM", "VEMB", "VGET", "VINFO", "VIS", "VLINKS", "VRAN", "VREM", "VS"]),
    ("sorting", &["SORT"]),
    ("the full set of string commands", &["DELEX", "DELIFEQ", "DIGEST", "LCS", "MSETEX", "SETRANGE", "SUBSTR"]),
    ("the full set of key commands", &["COPY", "DUMP", "MIGRATE", "MOVE", "OBJECT", "RESTORE", "SWAPDB", "TOUCH"]),
    ("Redis persistence", &["BGREWRITEAOF", "BGSAVE", "LASTSAVE", "SAVE", "WAITAOF"]),
    ("Redis replication", &["FAILOVER", "PSYNC", "REPLCONF", "REPLICAOF", "SLAVEOF", "SYNC"]),
    (
        "the full set of server commands",
        &["ACL", "LATENCY", "LOLWUT", "MEMORY", "MODULE", "MONITOR", "SHUTDOWN", "SLOWLOG"],
    ),
];

/// What to use instead, for the end of a sentence.
const EXISTING: &str = "it has strings, counters, expiry, transactions, scripts, and locks with SET NX PX";

/// Looks up a command by its name, in any case.
pub fn named(name: &[u8]) -> Option<&'static CommandSpec> {
    let upper = name.iter().map(u8::to_ascii_uppercase);
    COMMANDS.binary_search_by(|command| command.name.bytes().cmp(upper.clone())).ok().map(|index| &COMMANDS[index])
}

/// Looks up a command and checks its number of arguments.
pub fn find(arguments: &[Bytes]) -> Result<&'static CommandSpec, Frame> {
    let command = named(&arguments[0]).ok_or_else(|| unknown(&arguments[0], &arguments[1..]))?;
    let given = arguments.len() as i64;
    let fits = if command.arguments < 0 { given >= -command.arguments } else { given == command.arguments };
    if fits { Ok(command) } else { Err(wrong_number(command.name)) }
}

/// Returns a command's name and its first key, for the log and the table of clients. It returns
/// nothing else that the client has sent, because that may be a value or a password.
pub fn describe(arguments: &[Bytes]) -> (&'static str, &[u8]) {
    let Some(command) = named(&arguments[0]) else { return ("unknown", &[]) };
    let key = match command.run {
        // The script is followed by the number of its keys.
        Run::Script(Optimistic::Eval | Optimistic::EvalSha) => {
            let has_keys = arguments.get(2).is_some_and(|count| integer(count).is_ok_and(|count| count > 0));
            arguments.get(3).filter(|_| has_keys)
        }
        _ => arguments.get(1).filter(|_| command.keys.first == 1 || command.name == "KEYS"),
    };
    (command.name, key.map(|key| &key[..]).unwrap_or_default())
}

fn unknown(name: &Bytes, arguments: &[Bytes]) -> Frame {
    let begins =
        |start: &&str| name.get(..start.len()).is_some_and(|begin| begin.eq_ignore_ascii_case(start.as_bytes()));
    let missing = MISSING.iter().find(|(_, starts)| starts.iter().any(begins));
    let name = String::from_utf8_lossy(&name[..name.len().min(64)]).escape_debug().to_string();
    match missing {
        Some((what, _)) => Frame::unsupported(format!("{name} needs {what}, which raftkv does not have; {EXISTING}")),
        None => {
            let first: String = arguments.iter().take(4).map(|argument| quote(argument) + " ").collect();
            Frame::error(format!("unknown command '{name}', with args beginning with: {first}"))
        }
    }
}

impl CommandSpec {
    const fn with(self, flags: &'static [Flag]) -> Self {
        CommandSpec { flags, ..self }
    }

    const fn with_keys(self, keys: KeySpec) -> Self {
        CommandSpec { keys, ..self }
    }

    const fn counts_as(self, operation: Operation) -> Self {
        CommandSpec { operation, ..self }
    }

    const fn writing(self, keys: KeySpec) -> Self {
        CommandSpec { keys, writes: true, operation: Operation::Put, ..self }
    }

    pub fn has(&self, flag: Flag) -> bool {
        self.flags.contains(&flag)
    }

    /// Returns the optimistic transaction that runs the command, if it needs one with these
    /// arguments.
    pub fn optimistic(&self, arguments: &[Bytes]) -> Option<Optimistic> {
        let compares = || arguments.iter().skip(3).any(|option| is(option, "GT") || is(option, "LT"));
        match self.run {
            Run::Optimistic(kind) | Run::Script(kind) => Some(kind),
            Run::Expire(unit) if compares() => Some(Optimistic::ExpireIf(unit)),
            Run::Keys(_)
            | Run::Expire(_)
            | Run::Stateless(_)
            | Run::Client(_)
            | Run::Exec
            | Run::Scan
            | Run::Wait
            | Run::Standalone(_) => None,
        }
    }

    /// Returns whether this is `SCRIPT`.
    pub fn manages_script_cache(&self) -> bool {
        matches!(self.run, Run::Script(Optimistic::Script))
    }

    /// Returns whether a script may call the command.
    pub fn is_callable(&self) -> bool {
        matches!(self.run, Run::Keys(_) | Run::Expire(_) | Run::Optimistic(_) | Run::Stateless(_))
    }

    /// Returns what the command does to the keys of a database, as a step of a transaction.
    pub fn step<'a>(&self, arguments: &'a [Bytes], database: Database) -> Parsed<'a> {
        let in_database = |parsed: Parsed<'a>| {
            let step = parsed.map_err(|error| self.add_name_to_error(error))?;
            if self.has(FlushesAll) {
                // It includes database 0, which `reset` returns.
                return database.reset().check_flush().map(|()| step);
            }
            if self.has(FlushesDatabase) {
                database.check_flush()?;
            }
            Ok(database.prefix()?.step(step))
        };
        match self.run {
            Run::Keys(parse) => in_database(parse(arguments)),
            Run::Expire(unit) => in_database(keys::expire(arguments, unit)),
            // The later commands of the transaction were queued with the new database.
            Run::Client(_) if self.has(Selects) => Ok(Step::new(Vec::new(), |_| Frame::OK)),
            Run::Stateless(run) => {
                let reply = run(arguments).into_result()?;
                Ok(Step::new(Vec::new(), |_| reply))
            }
            Run::Optimistic(_)
            | Run::Script(_)
            | Run::Client(_)
            | Run::Exec
            | Run::Scan
            | Run::Wait
            | Run::Standalone(_) => Err(Frame::unsupported(format!("{} is not allowed in a transaction", self.name))),
        }
    }

    /// Appends the name of the command to "invalid expire time", as Redis does.
    fn add_name_to_error(&self, error: Frame) -> Frame {
        if let Frame::Error(_, text) = &error
            && error == invalid_expire_time()
        {
            return Frame::error(format!("{text} in '{}' command", self.name.to_lowercase()));
        }
        error
    }
}

/// `COMMAND [COUNT | LIST | INFO [name …] | DOCS [name …]]`
fn command(arguments: &[Bytes]) -> Frame {
    let listed = |names: &[Bytes]| -> Vec<Option<&CommandSpec>> {
        match names {
            [] => COMMANDS.iter().map(Some).collect(),
            names => names.iter().map(|name| named(name)).collect(),
        }
    };
    let details =
        |names| Frame::Array(listed(names).into_iter().map(|found| found.map_or(Frame::Nil, detail)).collect());
    match &arguments[1..] {
        [] => details(&[]),
        [kind, names @ ..] if is(kind, "INFO") => details(names),
        [kind] if is(kind, "COUNT") => Frame::Integer(COMMANDS.len() as i64),
        [kind] if is(kind, "LIST") => Frame::Array(COMMANDS.iter().map(|command| Frame::text(command.name)).collect()),
        [kind, ..] if is(kind, "LIST") => Frame::unsupported("COMMAND LIST takes no filter"),
        [kind, names @ ..] if is(kind, "DOCS") => Frame::Map(listed(names).into_iter().flatten().map(docs).collect()),
        _ => unknown_subcommand(arguments, "COMMAND", &["COUNT", "LIST", "INFO", "DOCS"]),
    }
}

/// Returns the details of a command in the order of Redis 7: name, arguments, flags, positions of
/// the keys, and four lists that are empty here.
fn detail(command: &CommandSpec) -> Frame {
    let flag = Frame::Simple(if command.writes { "write" } else { "readonly" });
    let mut detail =
        vec![Frame::text(command.name.to_lowercase()), Frame::Integer(command.arguments), Frame::Array(vec![flag])];
    let KeySpec { first, last, step } = command.keys;
    detail.extend([first, last, step].map(Frame::Integer));
    detail.extend((0..4).map(|_| Frame::Array(Vec::new())));
    Frame::Array(detail)
}

fn docs(command: &CommandSpec) -> (Frame, Frame) {
    let facts = [("summary", command.summary), ("since", "1.0.0"), ("group", "raftkv")];
    let facts = facts.map(|(name, value)| (Frame::text(name), Frame::text(value)));
    (Frame::text(command.name.to_lowercase()), Frame::Map(facts.into()))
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
            ("get", "wrong number of arguments for 'get' command"),
            ("hset a b c", "hset needs hashes, which raftkv does not have; it has strings, counters, "),
            ("constructor", "unknown command 'constructor', with args beginning with: "),
        ] {
            assert!(matches!(find(text), Err(Frame::Error(_, error)) if error.starts_with(reason)), "{text}");
        }
    }
}
