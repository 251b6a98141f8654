//! Tests strings and transactions through the Redis protocol.

use raftkv_test_support::redis_port::{connect, query, start};
use redis::Value;

/// The `redis` crate retries a transaction if a watched key changes.
#[test]
fn rust_client_runs_common_operations() {
    let (_cluster, ports) = start(3);
    let mut connection = connect(ports[1]);
    let reply: String = redis::cmd("SET").arg("k").arg("v").arg("EX").arg(100).query(&mut connection).unwrap();
    assert_eq!(reply, "OK");
    for expected in 1..=3 {
        let sum: (i64,) = redis::transaction(&mut connection, &["n"], |connection, pipe| {
            let before: Option<i64> = redis::cmd("GET").arg("n").query(connection)?;
            pipe.cmd("SET").arg("n").arg(before.unwrap_or(0) + 1).ignore().cmd("GET").arg("n").query(connection)
        })
        .unwrap();
        assert_eq!(sum, (expected,));
    }
}

/// Redis itself would apply the other commands.
#[test]
fn transaction_is_applied_whole_or_not_at_all() {
    let (cluster, ports) = start(1);
    let mut connection = connect(ports[0]);
    let lines =
        ["SET text x", "MULTI", "SET a 1", "INCR text", "SET b 2", "EXEC", "EXISTS a b", "MULTI", "SET a 1", "SET b 2"];
    let replies = lines.map(|line| query(&mut connection, line));
    assert_eq!(replies[5..7], ["error", "0"]);
    let before = cluster.nodes[0].status().unwrap()["revision"].as_u64();
    assert_eq!(query(&mut connection, "EXEC"), "[OK OK]");
    assert_eq!(cluster.nodes[0].status().unwrap()["revision"].as_u64(), before.map(|before| before + 1));
}

/// Each step of the scan uses a new connection.
#[test]
fn scan_returns_every_key_once() {
    let (_cluster, ports) = start(1);
    let mut pipe = redis::pipe();
    for n in 0..2500 {
        pipe.cmd("SET").arg(format!("k{n:04}")).arg("x").ignore();
    }
    pipe.exec(&mut connect(ports[0])).unwrap();
    let (mut cursor, mut found) = (0_u64, Vec::new());
    loop {
        let mut scan = redis::cmd("SCAN");
        let part: (u64, Vec<String>) = scan.arg(cursor).arg("COUNT").arg(300).query(&mut connect(ports[0])).unwrap();
        found.extend(part.1);
        cursor = part.0;
        if cursor == 0 {
            break;
        }
    }
    assert_eq!(found, (0..2500).map(|n| format!("k{n:04}")).collect::<Vec<_>>());
    let unknown = redis::cmd("SCAN").arg(7).query::<Value>(&mut connect(ports[0])).unwrap_err().to_string();
    assert!(unknown.contains("start the scan again"), "{unknown}");
}
