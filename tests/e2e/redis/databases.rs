//! Tests Redis databases, which are key prefixes, and the protection against flushing all keys.

use redis::Commands;

use super::start_redis_server;
use crate::redis_port::{connect, pipeline, query, start, start_with_flags};
use crate::requirements::require_program;

/// Sends commands on one connection, and compares their replies.
fn check(port: u16, steps: &[(&str, &str)]) {
    let mut connection = connect(port);
    for (index, (command, expected)) in steps.iter().enumerate() {
        assert_eq!(query(&mut connection, command), *expected, "step {index}: {command}");
    }
}

#[test]
fn databases_keep_their_keys_apart() {
    let (cluster, ports) = start(1);
    let commands = ["SET k zero", "SELECT 1", "SET k one", "SELECT 10", "MSET k ten l ten", "RESET", "APPEND k !"];
    assert_eq!(pipeline(ports[0], &commands), ["+OK", "+OK", "+OK", "+OK", "+OK", "+RESET", ":5"]);
    assert_eq!(cluster.nodes[0].must_get("redis/db1/k"), b"one");
    check(
        ports[0],
        &[
            ("KEYS *", "[k]"),
            ("SELECT 1", "OK"),
            ("KEYS *", "[k]"),
            ("SCAN 0", "[0 [k]]"),
            ("RANDOMKEY", "k"),
            ("DBSIZE", "1"),
            ("FLUSHDB", "OK"),
            ("RANDOMKEY", "nil"),
            ("SET  empty", "OK"),
            ("KEYS *", "['']"),
            (&format!("SET {} v", "k".repeat(4086)), "OK"),
            (&format!("SET {} v", "k".repeat(4087)), "error"),
            ("SELECT 10", "OK"),
            ("MGET k l", "[ten ten]"),
            ("SELECT 0", "OK"),
            ("GET k", "zero!"),
        ],
    );
}

/// Two applications share a server, and the one in database 0 lists and deletes its keys.
fn clean_up_database_0(port: u16) {
    let own = ["a", "redis/db1", "redis/db16/k", "redis/db2-notes", "redis/db20", "z"];
    let mut connection = connect(port);
    for database in 1..16 {
        check(port, &[(&format!("SELECT {database}"), "OK"), ("MSET a 1 k 1", "OK")]);
    }
    check(port, &[("RANDOMKEY", "nil"), ("SCAN 0", "[0 []]"), ("KEYS redis/db2/*", "[]")]);
    own.iter().for_each(|key| connection.set(key, 1).unwrap());

    let sorted = |mut keys: Vec<String>| {
        keys.sort();
        keys
    };
    assert_eq!(sorted(connection.keys("*").unwrap()), own);
    assert_eq!(sorted(connection.keys("redis/db2*").unwrap()), own[3..5]);
    for count in [1, 2, 100] {
        let (mut cursor, mut found) = (0_u64, Vec::new());
        loop {
            let keys: Vec<String>;
            (cursor, keys) = redis::cmd("SCAN").arg(cursor).arg("COUNT").arg(count).query(&mut connection).unwrap();
            found.extend(keys);
            if cursor == 0 {
                break;
            }
        }
        assert_eq!(sorted(found), own, "COUNT {count}");
    }
    let mut random = Vec::from_iter((0..300).map(|_| query(&mut connection, "RANDOMKEY")));
    random.sort();
    random.dedup();
    assert_eq!(random, own);
    assert!(query(&mut connection, "INFO keyspace").contains("db0:keys=6,"));
    check(
        port,
        &[
            ("DBSIZE", "6"),
            ("EVAL return{#redis.call('KEYS','*'),#redis.call('KEYS','r*'),redis.call('DBSIZE')} 0", "[6 4 6]"),
            ("FLUSHDB", "OK"),
            ("DBSIZE", "0"),
        ],
    );
    for database in 1..16 {
        check(port, &[(&format!("SELECT {database}"), "OK"), ("DBSIZE", "2")]);
    }
}

#[test]
fn database_0_leaves_the_other_databases_alone() {
    let (_cluster, ports) = start_with_flags(1, &["--redis-allow-flush"]);
    clean_up_database_0(ports[0]);
    if require_program("redis-server") {
        let (_redis, port) = start_redis_server();
        clean_up_database_0(port);
    }
}

#[test]
fn scan_continues_within_its_database() {
    let (_cluster, ports) = start(1);
    let mut connection = connect(ports[0]);
    for line in ["MSET a 1 z 1", "SELECT 3", "MSET b 1 c 1 d 1"] {
        assert_eq!(query(&mut connection, line), "OK");
    }
    let (cursor, keys): (u64, Vec<String>) =
        redis::cmd("SCAN").arg(0).arg("COUNT").arg(2).query(&mut connection).unwrap();
    assert_eq!(keys, ["b", "c"]);
    assert_eq!(query(&mut connection, &format!("SCAN {cursor}")), "[0 [d]]");
    assert!(query(&mut connection, "CLIENT INFO").contains(" db=3 "));
}

#[test]
fn transaction_spans_databases() {
    let (_cluster, ports) = start(1);
    check(
        ports[0],
        &[
            ("SELECT 1", "OK"),
            ("WATCH k", "OK"),
            ("SELECT 2", "OK"),
            ("SET k two", "OK"),
            ("MULTI", "OK"),
            ("GET k", "QUEUED"),
            ("SELECT 3", "QUEUED"),
            ("SET k three", "QUEUED"),
            ("EXEC", "[two OK OK]"),
            ("WATCH k", "OK"),
            ("APPEND k !", "6"),
            ("SELECT 2", "OK"),
            ("MULTI", "OK"),
            ("SELECT 4", "QUEUED"),
            ("EXEC", "nil"),
            ("GET k", "two"),
        ],
    );
}

/// ioredis only logs the error, and sends its commands anyway.
#[test]
fn failed_select_blocks_access_to_keys() {
    let (_cluster, ports) = start(1);
    let replies = pipeline(ports[0], &["SELECT 16", "SET k v", "SCAN 0", "PING", "SELECT 0", "DBSIZE"]);
    assert!(replies[1..3].iter().all(|reply| reply.starts_with("-UNSUPPORTED no database is selected")), "{replies:?}");
    assert_eq!(replies[3..], ["+PONG", "+OK", ":0"]);
    let replies = pipeline(ports[0], &["SET k v", "MULTI", "SELECT 1", "INCR", "EXEC", "DEL k", "RESET", "DBSIZE"]);
    assert!(replies[5].starts_with("-UNSUPPORTED no database is selected") && replies[7] == ":1", "{replies:?}");
}

#[test]
fn flushing_all_keys_needs_the_flag() {
    let (_cluster, ports) = start(1);
    let commands = ["SET k v", "FLUSHDB", "MULTI", "FLUSHDB", "EXEC", "SELECT 1", "FLUSHALL", "SELECT 0", "DBSIZE"];
    let replies = pipeline(ports[0], &commands);
    assert!([1, 3, 6].iter().all(|index| replies[*index].contains("--redis-allow-flush")), "{replies:?}");
    assert_eq!(replies[8], ":1");

    let (_cluster, ports) = start_with_flags(1, &["--redis-allow-flush"]);
    assert_eq!(
        pipeline(ports[0], &["SET k v", "SELECT 1", "SET k v", "FLUSHALL", "DBSIZE", "SELECT 0", "DBSIZE"])[4..],
        [":0", "+OK", ":0"]
    );
}

#[test]
fn info_reports_what_monitoring_reads() {
    let (_cluster, ports) = start_with_flags(1, &["--quota-bytes=8MiB"]);
    pipeline(ports[0], &["SET k v EX 1000", "SELECT 7", "MSET a 1 b 2", "EXPIRE a 1000"]);
    let info: redis::InfoDict = redis::cmd("INFO").query(&mut connect(ports[0])).unwrap();
    let number = |name: &str| info.get::<u64>(name).unwrap_or_else(|| panic!("{name}: {info:?}"));
    assert_eq!(["tcp_port", "maxmemory", "cluster_enabled"].map(number), [ports[0].into(), 8 << 20, 0]);
    assert!(number("total_commands_processed") >= 4 && number("used_memory") > 0 && number("uptime_in_seconds") < 600);
    let databases = ["db0", "db1", "db7"].map(|name| info.get::<String>(name).unwrap_or_default());
    assert_eq!(databases, ["keys=1,expires=1,avg_ttl=0", "", "keys=2,expires=1,avg_ttl=0"]);
}
