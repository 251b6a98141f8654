//! Tests the Redis protocol with raw sockets, the Redis tools and client libraries.

mod databases;
mod inline;
mod limits;
mod scripts;
pub mod sentinel;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::Stdio;

use crate::harness::*;
use crate::redis_port::{check, connect, pipeline, query, start, start_with_flags};
use crate::requirements::{require_node_module, require_program, require_python_module};

/// A sequence of commands and their replies. `~100` is a TTL that may have run down by 10 s.
const REPLIES: &str = "
    SET a 1                     OK
    GET a                       1
    GET none                    nil
    SET a 2 NX                  nil
    SET a 2 XX GET              1
    SET none 1 XX               nil
    SET new 1 NX GET            nil
    SET new 2 NX GET            1
    SET a 3 NX XX               error
    SET a 3 NX NX               nil
    SET a 3 NX EX 100 ex 200    nil
    SET a 3 EX 100 PX 200       error
    SET a 3 EX 0                error
    SET a 3 EXAT 0              error
    SET a 3 EX 100 KEEPTTL      error
    SETNX a 9                   0
    SETNX b 9                   1
    GETSET b 8                  9
    GETDEL b                    8
    GETDEL b                    nil
    SETEX t 100 v               OK
    TTL t                       ~100
    SET t w KEEPTTL             OK
    TTL t                       ~100
    APPEND t xyz                4
    TTL t                       ~100
    GETEX t PERSIST             wxyz
    TTL t                       -1
    PERSIST t                   0
    WATCH t                     OK
    GETEX t PERSIST             wxyz
    MULTI                       OK
    GET t                       QUEUED
    EXEC                        [wxyz]
    GETEX none PERSIST          nil
    EXPIRE t 50 XX XX           0
    EXPIRE t 50 XX              0
    EXPIRE t 50 NX              1
    EXPIRE t 60 NX              0
    PERSIST t                   1
    SET t x                     OK
    TTL t                       -1
    TTL none                    -2
    PTTL none                   -2
    EXPIRE none 10              0
    EXPIRE t -1                 1
    EXISTS t                    0
    SET t x EXAT 1              OK
    GET t                       nil
    PSETEX t 100000 x           OK
    GETEX t PXAT 1              x
    GET t                       nil
    PEXPIREAT a 2000000000000   1
    EXPIREAT a 1                1
    GET a                       nil
    SET t x EX 2147483647       OK
    EXPIRE t 9000000000000000   1
    EXPIREAT t 4000000000       1
    PERSIST t                   1
    EXPIRETIME t                -1
    DEL t                       1
    PEXPIRETIME t               -2
    MSET m1 x m2 y              OK
    MSET m1                     error
    MGET m1 none m2             [x nil y]
    MSETNX m2 z m3 z            0
    EXISTS m1 m1 m3             2
    MSETNX m3 z m4 z            1
    STRLEN m1                   1
    STRLEN none                 0
    SET r 0123456789            OK
    GETRANGE r 2 4              234
    GETRANGE r -3 -1            789
    GETRANGE r 8 100            89
    GETRANGE r -100 1           01
    INCR n                      1
    INCRBY n 41                 42
    DECR n                      41
    DECRBY n -1                 42
    INCRBY n x                  error
    INCR r2                     1
    APPEND r2 x                 2
    INCR r2                     error
    SET big 9223372036854775807 OK
    INCR big                    error
    TYPE n                      string
    TYPE none                   none
    KEYS ?1                     [m1]
    KEYS m[^1-3]                [m4]
    SCAN 0 MATCH m2 COUNT 1000  [0 [m2]]
    SCAN 0 COUNT 99 TYPE list   [0 []]
    SCAN 0 COUNT 99 TYPE string MATCH m2  [0 [m2]]
    EVAL return{1,false,{2}} 0  [1 nil [2]]
    SCAN x                      error
    DEL m1 m2 none              2
    UNLINK m3                   1
    DBSIZE                      6
    SELECT 99                   error
    SELECT 0                    OK
    ECHO hello                  hello
    PING                        PONG
    PING hi                     hi
    NOSUCHCOMMAND               error
    GET                         error
    FLUSHALL                    OK
    RANDOMKEY                   nil
    WATCH w                     OK
    MULTI                       OK
    MULTI                       error
    SET w 1                     QUEUED
    INCR w                      QUEUED
    GET w                       QUEUED
    PING                        QUEUED
    EXEC                        [OK 2 2 PONG]
    EXEC                        error
    WATCH w                     OK
    SET w 5                     OK
    MULTI                       OK
    SET w 6                     QUEUED
    EXEC                        nil
    GET w                       5
    WATCH w                     OK
    SET w 7                     OK
    UNWATCH                     OK
    MULTI                       OK
    GET w                       QUEUED
    EXEC                        [7]
    MULTI                       OK
    SET w 8                     QUEUED
    DISCARD                     OK
    DISCARD                     error
    EXPIRE w 100                1
    MULTI                       OK
    TTL w                       QUEUED
    SET w 7                     QUEUED
    TTL w                       QUEUED
    EXEC                        [~100 OK -1]
    WATCH w                     OK
    EXEC                        error
    SET w 7                     OK
    MULTI                       OK
    SET w 8                     QUEUED
    EXEC                        nil
    GETRANGE w -1 -100          ''
    MULTI                       OK
    NOSUCHCOMMAND               error
    SET w 9                     QUEUED
    EXEC                        error
    GET w                       7
";

fn check_replies(port: u16, database: u8) {
    let mut connection = connect(port);
    let select = format!("SELECT {database}");
    assert_eq!([&select, "FLUSHDB"].map(|line| query(&mut connection, line)), ["OK", "OK"]);
    for line in REPLIES.replace("SELECT 0", &select).trim().lines() {
        let (command, expected) = line.trim().split_once("  ").or_else(|| line.trim().rsplit_once(' ')).unwrap();
        let reply = query(&mut connection, command);
        assert!((90..=100).any(|ttl| reply == expected.trim().replace("~100", &ttl.to_string())), "{line}: {reply}");
    }
}

#[test]
fn commands_reply_as_in_redis() {
    let (_cluster, ports) = start_with_flags(1, &["--redis-allow-flush"]);
    check_replies(ports[0], 0);
    check_replies(ports[0], 12);
}

#[test]
fn redis_server_agrees_with_expected_replies() {
    if !require_program("redis-server") {
        return;
    }
    let (_redis, port) = start_redis_server();
    check_replies(port, 0);
    check_replies(port, 12);
}

/// Commands that fail, apart from the first two.
const ERRORS: &str = "SET text x; SET big 9223372036854775807; INCR text; INCR big; INCRBY n x; \
    DECRBY n -9223372036854775808; GET; MSET a 1 b; MSETNX a 1 b; PING a b; SET a 1 NX XX; SET a 1 EX; SET a 1 EX x; \
    SET a 1 EX 0; SET a 1 PX 9223372036854775807; SET a 1 EX 9223372036854775807; SETEX a -1 v; PSETEX a 0 v; \
    GETEX text EX 0; GETEX text KEEPTTL; EXPIRE text x; EXPIRE text 9223372036854775807; GETRANGE text a 1; \
    PEXPIRE text 9223372036854775807; EXPIRETIME; TIME 1; SCAN x; SCAN 0 COUNT 0; SCAN 0 MATCH; FLUSHDB x; \
    FLUSHDB SYNC ASYNC; NOSUCH; NOSUCH a b; EXEC; DISCARD; HELLO 4; HELLO x; HELLO 2 x; CONFIG GET; \
    AUTH a b c; SCAN 0 x y; EXPIRE text 1 GT x; EXPIRE text 1 NX GT; EXPIRE text 1 GT LT; SCRIPT FLUSH x; \
    SCRIPT FLUSH SYNC ASYNC; \
    CLIENT SETNAME é; SELECT x; SELECT 16; SELECT -1";

#[test]
fn errors_have_the_text_of_redis_server() {
    if !require_program("redis-server") {
        return;
    }
    let ((_redis, port), (_cluster, ports)) = (start_redis_server(), start(1));
    let mut commands: Vec<_> = ERRORS.split("; ").collect();
    commands.extend(["MULTI", "MULTI", "WATCH a", "GET", "EXEC"]);
    let replies = |port| Vec::from_iter(commands.iter().zip(pipeline(port, &commands)));
    for (ours, theirs) in replies(ports[0]).into_iter().zip(replies(port)) {
        assert_eq!(ours, theirs);
    }
}

/// redis-cli builds its hints from these replies.
#[test]
fn command_describes_the_named_commands() {
    let (_cluster, ports) = start(1);
    let mut connection = connect(ports[0]);
    assert_eq!(query(&mut connection, "COMMAND INFO get nosuch"), "[[get 2 [readonly] 1 1 1 [] [] [] []] nil]");
    let docs = query(&mut connection, "COMMAND DOCS get nosuch");
    assert!(docs.starts_with("[get [summary ") && docs.ends_with(" since 1.0.0 group raftkv]]"), "{docs}");
}

/// phpredis throws for `UNSUPPORTED`, but returns `false` for `ERR`.
#[test]
fn missing_commands_have_their_own_code() {
    if !require_program("redis-server") {
        return;
    }
    let ((_redis, port), (_cluster, ports)) = (start_redis_server(), start(1));
    let list =
        |port, words: &[&str]| -> Vec<String> { redis::cmd("COMMAND").arg(words).query(&mut connect(port)).unwrap() };
    let supported = list(ports[0], &["LIST"]);
    let mut missing = ["json.set", "bf.add", "ts.add", "ft.create", "vadd", "hexpire"].map(str::to_owned).to_vec();
    missing.extend(list(port, &["LIST"]));
    // A standalone Redis rejects these with `ERR`, too. A subcommand is listed as `command|subcommand`.
    let rejected = ["asking", "cluster", "debug", "readonly", "readwrite"];
    missing.retain(|name| {
        let name = name.split('|').next().unwrap();
        !supported.contains(&name.to_uppercase()) && !rejected.contains(&name)
    });
    assert!(missing.len() > 100, "{missing:?}");
    for name in missing {
        let name = name.replace('|', " ");
        let script = format!("EVAL redis.call(unpack(ARGV)) 0 {name} k");
        let replies = pipeline(ports[0], &[&format!("{name} k"), &script, "MULTI", &format!("{name} k"), "EXEC"]);
        let codes = Vec::from_iter(replies.iter().map(|reply| reply.split(' ').next().unwrap()));
        assert_eq!(codes, ["-UNSUPPORTED", "-UNSUPPORTED", "+OK", "-UNSUPPORTED", "-EXECABORT"], "{name}: {replies:?}");
    }
}

fn start_redis_server() -> (KillOnDrop, u16) {
    let port = free_port();
    let mut redis = command("redis-server");
    redis.args(["--save", "", "--bind", "127.0.0.1", "--port", &port.to_string()]).stdout(Stdio::null());
    let redis = KillOnDrop(redis.spawn().unwrap());
    wait_for("redis-server", || TcpStream::connect(("127.0.0.1", port)).ok());
    (redis, port)
}

#[test]
fn long_ttl_is_reported_as_set() {
    let (_cluster, ports) = start(1);
    let mut connection = connect(ports[0]);
    for ttl in [2_147_483_647, 9_000_000_000_000_000_i64] {
        let (before, _): (i64, u32) = redis::cmd("TIME").query(&mut connection).unwrap();
        let mut transaction = redis::pipe();
        transaction.atomic().cmd("SET").arg("k").arg("v").arg("EX").arg(ttl).ignore();
        transaction.ttl("k").cmd("TIME").cmd("EXPIRETIME").arg("k").cmd("PEXPIRETIME").arg("k");
        let (left, (now, _), at, at_millis): (i64, (i64, u32), i64, i64) = transaction.query(&mut connection).unwrap();
        assert_eq!(left, ttl);
        assert!(now.abs_diff(std::time::UNIX_EPOCH.elapsed().unwrap().as_secs().cast_signed()) < 10, "{now}");
        // EXPIRETIME rounds to the nearest second.
        let expected = before + ttl..=now + ttl + 1;
        assert!(expected.contains(&at) && expected.contains(&(at_millis / 1000)), "{expected:?} {at} {at_millis}");
    }
}

#[test]
fn scan_survives_a_failover_but_not_round_robin() {
    let (_cluster, ports) = start(2);
    check(ports[0], &[("MSET a 1 b 1 c 1", "+OK")]);
    let scan = |member_of_page: fn(usize) -> usize| -> redis::RedisResult<String> {
        let (mut cursor, mut found) = (0_u64, String::new());
        for page in 0..20 {
            let mut member = connect(ports[member_of_page(page)]);
            let keys: Vec<String>;
            (cursor, keys) = redis::cmd("SCAN").arg(cursor).arg("COUNT").arg(1).query(&mut member)?;
            found.extend(keys);
            if cursor == 0 {
                return Ok(found);
            }
        }
        panic!("the scan does not end: {found}");
    };
    assert_eq!(scan(|page| usize::from(page >= 2)).unwrap(), "ababc");
    assert_eq!(scan(|page| page % 2).unwrap_err().code(), Some("UNSUPPORTED"));
}

#[test]
fn command_in_the_wrong_state_is_rejected() {
    let (_cluster, ports) = start(1);
    check(
        ports[0],
        &[
            ("MULTI", "+OK"),
            ("PING a b", "-ERR wrong number of arguments"),
            ("SCAN 0", "-UNSUPPORTED SCAN is not allowed in a transaction"),
            ("EXEC", "-EXECABORT"),
            ("SELECT 99", "-ERR DB index is out of range"),
            ("WATCH a", "-UNSUPPORTED no database is selected"),
            ("RANDOMKEY", "-UNSUPPORTED no database is selected"),
        ],
    );
}

/// Each `EXPIRE` replaces the key's lease, so `TTL` must not look the lease up after the
/// transaction.
#[test]
fn ttl_in_transaction_ignores_concurrent_expires() {
    let (_cluster, ports) = start(1);
    let mut transaction = redis::pipe();
    transaction.atomic().incr("hits", 1).ignore().expire("hits", 3600).ignore().ttl("hits").pttl("hits");
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                let mut connection = connect(ports[0]);
                for _ in 0..50 {
                    let (seconds, millis): (i64, i64) = transaction.query(&mut connection).unwrap();
                    assert!((3540..=3600).contains(&seconds), "TTL {seconds}");
                    assert!((3_540_000..=3_600_000).contains(&millis), "PTTL {millis}");
                }
            });
        }
    });
}

/// A client sends its transaction without reading the reply to `WATCH`.
#[test]
fn transaction_after_failed_watch_applies_nothing() {
    let (_cluster, ports) = start(1);
    let mut connection = connect(ports[0]);
    let watch = format!("WATCH {} a", "too-long".repeat(1000));
    let lines = [&watch, "MULTI", "SET a 1", "EXEC", "MULTI", "INCR a", "EXEC"];
    assert_eq!(lines.map(|line| query(&mut connection, line)), ["error", "OK", "QUEUED", "nil", "OK", "QUEUED", "[1]"]);
}

/// redis-py sends its pipelines as transactions.
#[test]
fn transaction_accepts_10000_commands_with_options() {
    let (_cluster, ports) = start(1);
    let (mut connection, mut pipe) = (connect(ports[0]), redis::pipe());
    for key in 0..10_000 {
        pipe.cmd("SET").arg(key).arg("v".repeat(200)).arg("EX").arg(1000);
    }
    pipe.atomic().exec(&mut connection).unwrap();
    assert_eq!(query(&mut connection, "DBSIZE"), "10000");
}

/// A client pipelines appends through a follower while leaders die. Each acknowledged number
/// appears once, in the order sent. Numbers with an unknown outcome may appear.
#[test]
fn commands_keep_their_order_through_elections() {
    let (mut cluster, ports) = start(3);
    let (mut next, mut acknowledged) = (0, Vec::new());
    for _ in 0..3 {
        let leader = cluster.leader();
        let port = ports[(leader + 1) % 3];
        let until = acknowledged.len() + 2000;
        let mut killed = false;
        while acknowledged.len() < until {
            let Ok(connection) = TcpStream::connect(("127.0.0.1", port)) else { continue };
            let mut replies = BufReader::new(connection.try_clone().unwrap());
            let mut connection = connection;
            while acknowledged.len() < until {
                let numbers: Vec<u32> = (next..next + 100).collect();
                next += 100;
                let commands: String = numbers.iter().map(|number| format!("APPEND log {number},\r\n")).collect();
                if connection.write_all(commands.as_bytes()).is_err() {
                    break;
                }
                if !killed && acknowledged.len() + 1000 > until {
                    cluster.nodes[leader].kill();
                    killed = true;
                }
                let mut is_open = true;
                for number in numbers {
                    let mut reply = String::new();
                    is_open &= replies.read_line(&mut reply).is_ok_and(|length| length > 0);
                    if reply.starts_with(':') {
                        acknowledged.push(number);
                    }
                }
                if !is_open {
                    break;
                }
            }
        }
        cluster.nodes[leader].start();
        cluster.nodes[leader].wait_ready();
    }
    let log = String::from_utf8(cluster.nodes[0].must_get("log")).unwrap();
    let found: Vec<u32> = log.trim_end_matches(',').split(',').map(|number| number.parse().unwrap()).collect();
    assert!(found.is_sorted_by(|one, other| one < other), "{log}");
    assert!(acknowledged.iter().all(|number| found.binary_search(number).is_ok()), "{log}\n{acknowledged:?}");
}

/// The client sends all commands before it reads a reply, as redis-py does.
#[test]
#[ignore = "slow"]
fn client_may_read_its_replies_late() {
    let (_cluster, ports) = start(1);
    let mut connection = TcpStream::connect(("127.0.0.1", ports[0])).unwrap();
    let value = "v".repeat(10_000);
    for _ in 0..1500 {
        connection.write_all(format!("GETSET k {value}\r\n").as_bytes()).unwrap();
    }
    connection.write_all(b"QUIT\r\n").unwrap();
    let mut replies = Vec::new();
    connection.read_to_end(&mut replies).unwrap();
    assert_eq!(replies.len(), "$-1\r\n".len() + 1499 * (10_000 + "$10000\r\n\r\n".len()) + "+OK\r\n".len());
}

/// Nearly fills a quota of 1 MiB. Returns a write that no longer fits.
fn fill_store(port: u16) -> String {
    assert_eq!(query(&mut connect(port), &format!("APPEND filler {}", "x".repeat(1_040_000))), "1040000");
    format!("APPEND filler {}", "x".repeat(10_000))
}

/// Client libraries send the concurrent requests of an application over one connection.
#[test]
fn mixed_pipeline_shares_commits_in_order() {
    const ROUNDS: usize = 30;
    let (cluster, ports) = start(1);
    let applied = || cluster.nodes[0].status().unwrap()["applied"].as_u64().unwrap();
    // A round leaves the store empty, so all rounds have the same replies.
    let round = "GET k,SET k 1,GET k,INCR k,MGET k none,MULTI,APPEND k x,GET k,EXEC,INCR k,SCAN 0,WAIT 0 0,\
                 SELECT 1,GET k,SELECT 0,DEL k,DBSIZE";
    let mut connection = connect(ports[0]);
    let mut one_by_one = Vec::new();
    for command in round.split(',') {
        connection.send_packed_command(format!("{command}\r\n").as_bytes()).unwrap();
        one_by_one.push(connection.recv_response().unwrap());
    }

    let before = applied();
    let commands = (round.replace(',', "\r\n") + "\r\n").repeat(ROUNDS);
    connection.send_packed_command(commands.as_bytes()).unwrap();
    for _ in 0..ROUNDS {
        for (command, expected) in round.split(',').zip(&one_by_one) {
            assert_eq!(&connection.recv_response().unwrap(), expected, "{command}");
        }
    }
    let entries = applied() - before;
    assert!(entries < ROUNDS as u64 / 2, "{entries} entries for {ROUNDS} rounds");
}

/// A worker polls for a lock that another worker holds.
#[test]
fn writes_that_change_nothing_need_no_log_entry() {
    let (cluster, ports) = start(1);
    let applied = || cluster.nodes[0].status().unwrap()["applied"].as_u64().unwrap();
    check(ports[0], &[("SET lock one", "+OK")]);
    let before = applied();
    let steps = [
        ("SET lock two NX PX 30000", "$-1"),
        ("SETNX lock two", ":0"),
        ("MSETNX none 1 lock two", ":0"),
        ("SET none 1 XX", "$-1"),
        ("STRLEN lock", ":3"),
        ("DEL none other", ":0"),
        ("GETDEL none", "$-1"),
        ("EXPIRE none 10", ":0"),
        ("PERSIST lock", ":0"),
        ("EVAL return(redis.call('DEL','none')) 0", ":0"),
    ];
    for _ in 0..10 {
        check(ports[0], &steps);
        steps.iter().for_each(|step| check(ports[0], &[*step]));
        let lines = ["MULTI", "SET lock two NX GET", "DEL none", "EXEC"];
        let mut connection = connect(ports[0]);
        assert_eq!(lines.map(|line| query(&mut connection, line))[3], "[one 0]");
    }
    // The member may write a few entries of its own.
    assert!(applied() - before < 10, "{} entries", applied() - before);

    let replies = pipeline(ports[0], &["SETNX lock two", "DEL none", "DEL lock", "SETNX lock two", "SETNX lock 3"]);
    assert_eq!(replies, [":0", ":0", ":1", ":1", ":0"]);
}

/// An operator tests the clients' passwords before `raftkv auth enable`.
#[test]
fn wrong_login_fails_while_authentication_is_off() {
    let (cluster, ports) = start(1);
    check(ports[0], &[("AUTH any", "+OK"), ("AUTH app any", "+OK")]);
    let endpoint = format!("http://127.0.0.1:{}", cluster.nodes[0].port);
    let password = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&password, "right").unwrap();
    stdout_of(raftkv(&["user", "add", "app", "--endpoints", &endpoint, "--new-password-file"]).arg(password.path()));

    let wrong = "-WRONGPASS invalid username-password pair or user is disabled.";
    let steps = [
        ("AUTH app wrong", wrong),
        ("AUTH nobody right", wrong),
        ("HELLO 2 AUTH app wrong", wrong),
        ("SET k v", "+OK"),
        ("AUTH app right", "+OK"),
        ("HELLO 2 AUTH app right", "*14"),
    ];
    check(ports[0], &steps);
    check(ports[0], &[("AUTH right", wrong)]);
    if require_program("redis-server") {
        let (_redis, port) = start_redis_server();
        check(port, &[("ACL SETUSER app on >right +@all", "+OK")]);
        check(port, &steps);
    }
}

/// A full store accepts deletions, even next to a write that it rejects.
#[test]
fn full_store_accepts_deletions_in_a_pipeline() {
    let (_cluster, ports) = start_with_flags(1, &["--quota-bytes=1MiB"]);
    assert_eq!(pipeline(ports[0], &["MSET a 1 b 2"]), ["+OK"]);
    let too_much = fill_store(ports[0]);
    let replies = pipeline(ports[0], &["DEL a", &too_much, "DEL b"]);
    assert!(replies[0] == ":1" && replies[1].starts_with("-OOM ") && replies[2] == ":1", "{replies:?}");
}

/// A rejected write never enters the log, so the read after it still needs a read barrier.
#[test]
fn get_after_rejected_set_is_not_stale() {
    let (mut cluster, ports) = start_with_flags(3, &["--quota-bytes=1MiB"]);
    cluster.nodes[2].must_put("lock", "old");
    let too_much = fill_store(ports[2]);
    // The commit index is persisted with the next entry.
    assert_eq!(pipeline(ports[2], &["SET lock old"]), ["+OK"]);
    assert_eq!(cluster.nodes[2].stop(), Some(0));
    assert_eq!(pipeline(ports[0], &["DEL lock"]), [":1"]);
    cluster.nodes[..2].iter_mut().for_each(Node::kill);

    let lagging = &mut cluster.nodes[2];
    lagging.start();
    wait_for("the log is replayed", || (lagging.status()?["keys"] == 2).then_some(()));
    let replies = pipeline(ports[2], &[&too_much, "GET lock"]);
    assert!(replies[0].starts_with("-OOM ") && replies[1].starts_with("-TRYAGAIN "), "{replies:?}");
    assert_eq!(lagging.must_get("lock?consistency=stale"), b"old");

    cluster.nodes[0].start();
    cluster.nodes[2].wait_ready();
    assert_eq!(pipeline(ports[2], &[&too_much, "GET lock"])[1], "$-1");
}

/// Without a quorum, each command fails as not applied, and a long pipeline times out only once.
#[test]
fn write_without_majority_is_rejected() {
    let (mut cluster, ports) = start(3);
    let leader = cluster.leader();
    let alone = (leader + 1) % 3;
    (0..3).filter(|node| *node != alone).for_each(|node| cluster.nodes[node].kill());
    wait_for("no leader", || (cluster.nodes[alone].status()?["leader"] == 0).then_some(()));
    let replies = pipeline(ports[alone], &["GET a", "SET a 1"].repeat(50));
    assert!(
        replies.len() == 100 && replies.iter().all(|reply| reply.starts_with("-TRYAGAIN not applied: ")),
        "{replies:?}"
    );
}

/// A web page can make a browser send a POST to this port, with commands in its body.
#[test]
fn http_request_to_redis_port_is_rejected() {
    let (cluster, ports) = start(1);
    let mut connection = TcpStream::connect(("127.0.0.1", ports[0])).unwrap();
    connection.write_all(b"POST / HTTP/1.1\r\nHost: localhost\r\n\r\nSET a 1\r\n").unwrap();
    let mut reply = String::new();
    connection.read_to_string(&mut reply).unwrap();
    assert_eq!(reply, "-ERR this port speaks the Redis protocol, not HTTP\r\n");
    assert_eq!(cluster.nodes[0].get("a").unwrap().status, 404);
}

/// Runs a shell script with the port in `PORT`, and returns its output.
fn run(script: &str, port: u16) -> String {
    stdout_of(command("sh").args(["-c", script]).env("PORT", port.to_string()))
}

/// A key is written with redis-cli, watched with `raftkv watch`, and read over HTTP.
#[test]
fn redis_cli_writes_what_others_watch_and_read() {
    if !require_program("redis-cli") {
        return;
    }
    let (cluster, ports) = start(1);
    let endpoint = format!("http://127.0.0.1:{}", cluster.nodes[0].port);
    let mut watch = raftkv(&["watch", "--revision", "1", "--endpoints", &endpoint]);
    let mut watch = KillOnDrop(watch.stdout(Stdio::piped()).spawn().unwrap());
    let script = "redis-cli -p $PORT SET color red && redis-cli -p $PORT GET color && redis-cli -p $PORT INFO keyspace";
    let printed = run(script, ports[0]);
    assert!(printed.replace('\r', "").starts_with("OK\nred\n# Keyspace\ndb0:keys=1,"), "{printed}");
    let mut change = String::new();
    BufReader::new(watch.0.stdout.take().unwrap()).read_line(&mut change).unwrap();
    assert_eq!(change, "2\tput\tcolor\tred\n");
    assert_eq!(cluster.nodes[0].must_get("color"), b"red");
}

#[test]
fn redis_benchmark_runs() {
    if !require_program("redis-benchmark") {
        return;
    }
    let (_cluster, ports) = start(3);
    let script = "redis-benchmark -p $PORT -P 16 -n 2000 -t set,get,incr --csv";
    let printed = run(script, ports[1]);
    assert!(["\"SET\"", "\"GET\"", "\"INCR\""].iter().all(|test| printed.contains(test)), "{printed}");
}

const PYTHON: &str = r#"
import os, redis
r = redis.Redis(port=int(os.environ["PORT"]), decode_responses=True)
print(r.set("k", "v", ex=100), r.get("k"), 90 <= r.ttl("k") <= 100)
with r.pipeline() as pipe:
    print(pipe.set("n", 1).incr("n").get("n").execute())
print(len(r.pipeline(transaction=False).mset({str(n): n for n in range(100)}).mget(range(100)).execute()[1]))
def double(pipe):
    n = int(pipe.get("n"))
    pipe.multi()
    pipe.set("n", 2 * n)
print(r.transaction(double, "n"), r.get("n"))
print(r.set("lock", "me", nx=True, px=10000), r.set("lock", "you", nx=True, px=10000))
print(len(set(r.scan_iter(match="?", count=3))))
print(redis.Redis(port=r.connection_pool.connection_kwargs["port"], protocol=3).get("n"))
try:
    r.lock("l").acquire() and r.lpush("list", 1)
except redis.ResponseError as error:
    print(str(error)[:29])
"#;

#[test]
fn redis_py_runs_common_operations() {
    if !require_python_module("redis") {
        return;
    }
    let (_cluster, ports) = start(3);
    let printed = run(&format!("python3 - <<'END'{PYTHON}END"), ports[1]);
    let expected = "True v True\n[True, 2, '2']\n100\n[True] 4\nTrue None\n12\nb'4'\nUNSUPPORTED lpush needs lists\n";
    assert_eq!(printed.to_lowercase(), expected.to_lowercase());
}

const NODE: &str = r#"
const Redis = require("ioredis");
const r = new Redis(Number(process.env.PORT), "127.0.0.1");
(async () => {
  console.log(await r.set("k", "v", "EX", 100), await r.get("k"), Math.ceil(await r.ttl("k") / 10) * 10);
  console.log(JSON.stringify(await r.pipeline().set("n", 1).incr("n").exec()));
  console.log(JSON.stringify(await r.multi().incr("n").get("n").exec()));
  await r.watch("n");
  await r.incr("n");
  console.log(await r.multi().set("n", 0).exec());
  console.log(await r.set("lock", "me", "PX", 10000, "NX"), await r.set("lock", "you", "PX", 10000, "NX"));
  let keys = 0;
  for await (const part of r.scanStream({ count: 1 })) keys += part.length;
  console.log(keys);
  await r.quit();
})();
"#;

#[test]
fn ioredis_runs_common_operations() {
    if !require_node_module("ioredis") {
        return;
    }
    let (_cluster, ports) = start(3);
    let printed = run(&format!("node - <<'END'{NODE}END"), ports[1]);
    let expected = "OK v 100\n[[null,\"OK\"],[null,2]]\n[[null,3],[null,\"3\"]]\nnull\nOK null\n3\n";
    assert_eq!(printed, expected);
}
