//! Tests Lua scripts, and the other Redis commands that read keys before they write.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use redis::{Connection, RedisResult};

use crate::harness::wait_for;
use crate::redis_port::{check, connect, pipeline, query, start, start_with_flags};

const COUNT: &str = "local count = (redis.call('GET', KEYS[1]) or 0) + 1
    redis.call('SET', KEYS[1], count, 'EX', 600)
    return count";

fn count(connection: &mut Connection, key: &str) -> RedisResult<u64> {
    redis::cmd("EVAL").arg(COUNT).arg(1).arg(key).query(connection)
}

#[test]
fn script_sees_its_writes_and_fails_as_a_whole() {
    let (_cluster, ports) = start(1);
    check(
        ports[0],
        &[
            ("SET a 1", "+OK"),
            ("EVAL redis.call('INCR','a');return(redis.call('INCR','a')) 0", ":3"),
            ("EVAL redis.call('PEXPIRE','a',70000);return(redis.call('PTTL','a')) 0", ":70000"),
            ("EVAL redis.call('INCR','a');error('no') 0", "-ERR"),
            ("EVAL_RO redis.call('INCR','a') 0", "-ERR Write commands are not allowed"),
            ("EVAL redis.call('MULTI') 0", "-UNSUPPORTED This Redis command is not allowed"),
            ("EVAL redis.pcall('MSET','a','9','','9');return(redis.call('INCR','a')) 0", ":4"),
            ("EVAL redis.call('INCR','a');return{err='MINE'} 0", "-MINE"),
            ("INCR a", ":6"),
            (&format!("EVAL return(redis.call('INCR','long'))--{} 0", "x".repeat(9000)), ":1"),
            ("SELECT 1", "+OK"),
            ("EVAL return(redis.call('MSET',KEYS[1],ARGV[1],'b',1)) 1 a 7", "+OK"),
            ("EVAL return(redis.call('DEL',unpack(redis.call('KEYS','*')))) 0", ":2"),
        ],
    );
    assert_eq!(query(&mut connect(ports[0]), "GET a"), "6");
}

/// Pipelined scripts run on one copy of the state, which must not keep the writes of a failed one.
#[test]
fn failed_script_leaves_no_trace_for_later_ones() {
    let (_cluster, ports) = start(1);
    let increment = "EVAL return(redis.call('INCR','a')) 0";
    let too_large = "EVAL redis.call('INCR','a');return#('x'):rep(2^21) 0";
    check(
        ports[0],
        &[
            (increment, ":1"),
            ("EVAL redis.call('SET','a',50);error('no') 0", "-ERR"),
            (increment, ":2"),
            (too_large, ":2097152"),
            (increment, ":4"),
            ("MULTI", "+OK"),
            (increment, "+QUEUED"),
            ("EVAL error('no') 0", "+QUEUED"),
            ("EXEC", "-EXECABORT"),
            (increment, ":5"),
        ],
    );
    // The read after the blind deletion must not become a condition on the state before it.
    check(ports[0], &[("EVAL redis.call('SET','a',2,'PXAT',1);return(redis.call('EXISTS','a')) 0", ":0")]);
}

/// Rate limiters from before `KEEPTTL` do this at each request.
#[test]
fn key_expires_although_its_ttl_is_written_back() {
    let (_cluster, ports) = start(1);
    let mut connection = connect(ports[0]);
    let script = "local left = redis.call('PTTL', 'window')
        if left > 0 then redis.call('SET', 'window', 1, 'PX', left) end
        return left";
    // A busy limiter also sees the last millisecond of the window.
    for ttl_millis in [1000, 2, 1] {
        query(&mut connection, &format!("SET window 0 PX {ttl_millis}"));
        wait_for(&format!("a key with a TTL of {ttl_millis} ms expires"), || {
            let left: i64 = redis::cmd("EVAL").arg(script).arg(0).query(&mut connection).unwrap();
            assert_ne!(left, -1, "the key has lost its TTL");
            (left == -2).then_some(())
        });
    }
}

#[test]
fn loaded_script_runs_until_flushed() {
    let (_cluster, ports) = start(1);
    let mut connection = connect(ports[0]);
    let sha1 = query(&mut connection, "SCRIPT LOAD return(7)");
    assert_eq!(query(&mut connection, &format!("SCRIPT EXISTS {sha1} 00")), "[1 0]");
    let run = format!("EVALSHA {} 0", sha1.to_uppercase());
    check(ports[0], &[(&run, ":7"), ("SCRIPT KILL", "-NOTBUSY"), ("SCRIPT FLUSH", "+OK"), (&run, "-NOSCRIPT")]);
}

#[test]
fn transaction_with_script_is_one_unit() {
    let (_cluster, ports) = start(1);
    let (mut connection, mut other) = (connect(ports[0]), connect(ports[0]));
    let mut exec = |watch: &str, last: &str| {
        assert_eq!(query(&mut connection, watch), "OK");
        query(&mut other, "INCR changed");
        for command in ["MULTI", "INCR a", "EVAL return(redis.call('INCR','a')) 0", last] {
            assert_ne!(query(&mut connection, command), "error", "{command}");
        }
        query(&mut connection, "EXEC")
    };
    assert_eq!(exec("WATCH changed", "GET a"), "nil");
    assert_eq!(exec("WATCH a", "RENAME missing b"), "error");
    assert_eq!(exec("WATCH a", "INCRBYFLOAT a 0.5"), "[1 2 2.5]");
}

#[test]
fn commands_without_lua_work_with_scripts_off() {
    let (_cluster, ports) = start_with_flags(1, &["--redis-scripts", "false"]);
    check(
        ports[0],
        &[
            ("EVAL return(1) 0", "-UNSUPPORTED scripts are disabled"),
            ("SCRIPT LOAD return(1)", "-UNSUPPORTED scripts are disabled"),
            ("RENAME a b", "-ERR no such key"),
            ("MSET a 1 c 3", "+OK"),
            ("EXPIRE a 900 GT", ":0"),
            ("EXPIRE a 900 XX LT", ":0"),
            ("EXPIRE a 900 LT", ":1"),
            ("EXPIRE a 950 LT", ":0"),
            ("EXPIRE a 5999 GT", ":1"),
            ("RENAMENX a c", ":0"),
            ("RENAME a a", "+OK"),
            ("RENAME a c", "+OK"),
            ("EXISTS a", ":0"),
        ],
    );
    let mut connection = connect(ports[0]);
    assert_eq!(query(&mut connection, "INCRBYFLOAT c 0.1"), "1.1");
    let ttl: u64 = query(&mut connection, "TTL c").parse().unwrap();
    assert!((5900..6000).contains(&ttl), "{ttl}");
}

#[test]
fn scripted_counter_is_exact_on_all_members() {
    let (_cluster, ports) = start(3);
    let counts: BTreeSet<u64> = thread::scope(|scope| {
        let client = |port| {
            let mut connection = connect(port);
            Vec::from_iter((0..20).map(|_| count(&mut connection, "hits").unwrap()))
        };
        let clients = Vec::from_iter(ports.iter().cycle().take(12).map(|port| scope.spawn(move || client(*port))));
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    });
    assert_eq!(counts, (1..=240).collect());
}

#[test]
fn script_reads_the_write_of_another_member() {
    let (_cluster, ports) = start(3);
    let mut connections = Vec::from_iter(ports.iter().map(|port| connect(*port)));
    for round in 0..30 {
        let written = query(&mut connections[round % 3], "INCR a");
        assert_eq!(query(&mut connections[(round + 1) % 3], "EVAL return(redis.call('GET','a')) 0"), written);
    }
}

#[test]
fn runaway_script_applies_nothing_and_stalls_none() {
    // A second worker would hide a script that blocks the first.
    let (_cluster, ports) = start_with_flags(1, &["--worker-threads=1"]);
    let commands = [
        "EVAL redis.call('SET','a',1);repeat(tostring)(1)until(false) 0",
        "EVAL redis.call('SET','a',1);return(('x'):rep(2^30)) 0",
        "EXISTS a",
    ];
    // On a busy machine, a few slow fsyncs can take the whole time limit.
    wait_for("more than ten other scripts run during one runaway", || {
        let (has_ended, mut connection) = (AtomicBool::new(false), connect(ports[0]));
        thread::scope(|scope| {
            let other = scope.spawn(|| {
                let mut runs = 0;
                while !has_ended.load(Ordering::Relaxed) {
                    count(&mut connection, "hits").unwrap();
                    runs += 1;
                }
                runs
            });
            let replies = pipeline(ports[0], &commands);
            has_ended.store(true, Ordering::Relaxed);
            assert!(replies[0].contains("time limit") && replies[1].contains("memory limit"), "{replies:?}");
            assert_eq!(replies[2], ":0");
            (other.join().unwrap() > 10).then_some(())
        })
    });
}

/// Most applications send all their requests over one connection.
#[test]
fn pipelined_scripts_and_execs_share_commits() {
    let (cluster, ports) = start(1);
    let applied = || cluster.nodes[0].status().unwrap()["applied"].as_u64().unwrap();
    let script = ["EVAL return(redis.call('INCR','n')) 0"];
    let exec = ["MULTI", "INCR n", "PTTL n", "EXEC"];
    let mut counted = 0;
    for request in [&script[..], &exec, &[&script[..], &["GET n"], &exec].concat()] {
        let mut requests = redis::pipe();
        for line in request.iter().cycle().take(100 * request.len()) {
            let mut words = line.split(' ');
            requests.cmd(words.next().unwrap()).arg(Vec::from_iter(words));
            counted += u64::from(line.contains("INCR"));
        }
        let (mut connection, before) = (connect(ports[0]), applied());
        requests.exec(&mut connection).unwrap();
        assert!(applied() - before < 50, "{} entries for {request:?}", applied() - before);
        assert_eq!(query(&mut connection, "GET n"), counted.to_string());
    }
}

/// The `MSET` has too many arguments to share the commit of a script.
#[test]
fn large_command_runs_after_the_script_before_it() {
    let (_cluster, ports) = start(1);
    let script = "EVAL return(redis.call('INCR','n')) 0";
    let others = Vec::from_iter((0..256).map(|key| format!("{key} 1")));
    let mset: &str = &format!("MSET n 10 {}", others.join(" "));
    assert_eq!(pipeline(ports[0], &[script, mset, "INCR n"]), [":1", "+OK", ":11"]);
    assert_eq!(pipeline(ports[0], &[script, "MULTI", mset, "EXEC"]), [":12", "+OK", "+QUEUED", "*1"]);
    assert_eq!(pipeline(ports[0], &["INCR n"]), [":11"]);
}

#[test]
fn script_gets_its_turn_among_plain_writers() {
    let (_cluster, ports) = start(3);
    let has_ended = AtomicBool::new(false);
    let counts = thread::scope(|scope| {
        for port in ports.iter().cycle().take(9) {
            scope.spawn(|| {
                let mut connection = connect(*port);
                while !has_ended.load(Ordering::Relaxed) {
                    query(&mut connection, "INCR hits");
                }
            });
        }
        let counts = Vec::from_iter(ports.iter().cycle().take(9).map(|port| count(&mut connect(*port), "hits")));
        has_ended.store(true, Ordering::Relaxed);
        counts
    });
    assert!(counts.iter().all(Result::is_ok), "{counts:?}");
}

#[test]
fn script_writes_a_deadline_back_unchanged() {
    let (_cluster, ports) = start(3);
    let mut connection = connect(ports[0]);
    query(&mut connection, "SET a 1 EX 600");
    for write_back in [
        "redis.call('PEXPIRE', 'a', redis.call('PTTL', 'a'))",
        "redis.call('PSETEX', 'a', redis.call('PTTL', 'a'), 2)",
        "redis.call('SET', 'a', 3, 'PXAT', redis.call('PEXPIRETIME', 'a'))",
        "redis.call('RENAME', 'a', 'b') redis.call('RENAME', 'b', 'a')",
    ] {
        let script = format!(
            "local old = redis.call('PEXPIRETIME', 'a') {write_back} return redis.call('PEXPIRETIME', 'a') - old"
        );
        assert_eq!(redis::cmd("EVAL").arg(script).arg(0).query(&mut connection), Ok(0), "{write_back}");
    }
}

#[test]
fn time_never_runs_backwards_between_members() {
    let (_cluster, ports) = start(3);
    let mut connections = Vec::from_iter(ports.iter().map(|port| connect(*port)));
    let times = Vec::from_iter(
        (0..300).map(|round| redis::cmd("TIME").query::<(u64, u32)>(&mut connections[round % 3]).unwrap()),
    );
    assert!(times.is_sorted() && times[0] < times[299], "{times:?}");
}
