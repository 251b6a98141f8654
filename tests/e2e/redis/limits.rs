//! Tests the limits on what a Redis client may ask for.

use crate::redis_port::{check, connect, query, start, start_with_flags};

const TOO_LARGE: &str = "-EXECABORT not applied: a transaction is limited to 10000 keys";

#[test]
fn oversized_argument_is_rejected() {
    let (_cluster, ports) = start(1);
    let slow_pattern = format!("*{}b", "a".repeat(1000));
    check(
        ports[0],
        &[
            (&format!("CLIENT SETNAME {}", "n".repeat(256)), "+OK"),
            (&format!("CLIENT SETNAME {}", "n".repeat(257)), "-UNSUPPORTED a client name must have at most 256"),
            (&format!("SENTINEL REPLICAS {}", "n".repeat(128)), "*0"),
            (&format!("SENTINEL REPLICAS {}", "n".repeat(129)), "-ERR No such master"),
            (
                &format!("SUBSCRIBE{}", " +sdown".repeat(129)),
                "-UNSUPPORTED a connection can have at most 128 subscriptions",
            ),
            (&format!("SUBSCRIBE +sdown {}", "c".repeat(65)), "-UNSUPPORTED a channel or pattern must have at most 64"),
            (&format!("SET {} 1", "a".repeat(2000)), "+OK"),
            (&format!("SCAN 0 MATCH {slow_pattern}"), "-UNSUPPORTED the pattern takes too long"),
            (&format!("EVAL redis.call('KEYS',ARGV[1]) 0 {slow_pattern}"), "-UNSUPPORTED the pattern takes too long"),
        ],
    );
}

#[test]
fn oversized_transaction_applies_nothing() {
    let (_cluster, ports) = start(1);
    let (multi, increment, unchanged) = (("MULTI", "+OK"), ("INCR a", "+QUEUED"), ("EXISTS a", ":0"));
    let keys = " k".repeat(5000);

    let watch = format!("WATCH{keys}");
    let watch = (watch.as_str(), "+OK");
    let one_more = ("WATCH k", "-UNSUPPORTED at most 10000 keys can be watched");
    check(ports[0], &[watch, watch, one_more, multi, increment, ("EXEC", "*-1"), unchanged]);
    // This is too long for an inline command, so it is a RESP array.
    let too_long = format!("*40001\r\n$5\r\nWATCH{}", "\r\n$1\r\nk".repeat(40_000));
    check(ports[0], &[(&too_long, "-UNSUPPORTED WATCH"), multi, increment, ("EXEC", "*-1"), unchanged]);

    let delete = format!("DEL{keys}");
    let delete = (delete.as_str(), "+QUEUED");
    check(ports[0], &[multi, increment, delete, delete, ("EXEC", TOO_LARGE), unchanged]);

    // phpredis throws for a rejected command, but cannot parse a rejected `EXEC`.
    let long_key = format!("SET {} v", "k".repeat(4097));
    check(ports[0], &[multi, increment, (&long_key, "-UNSUPPORTED"), ("EXEC", "-EXECABORT"), unchanged]);

    let mut steps = vec![multi];
    steps.extend(std::iter::repeat_n(increment, 10_000));
    steps.extend([("INCR a", TOO_LARGE), ("EXEC", "-EXECABORT Transaction discarded"), unchanged]);
    check(ports[0], &steps);
}

/// Redis accepts all these commands, so applications do not check for the `false` that phpredis
/// returns for `ERR`.
#[test]
fn refusal_that_redis_lacks_is_unsupported() {
    let (_cluster, ports) = start_with_flags(1, &["--max-value-bytes=1024"]);
    for command in [
        &format!("SET k {}", "v".repeat(1025)),
        &format!("SET {} v", "k".repeat(4097)),
        "SET  v",
        &format!("EXISTS{}", " k".repeat(10_001)),
        &format!("EVAL return(1) 0{}", " k".repeat(40_000)),
        "FLUSHALL",
        "SCAN 7",
        "CONFIG SET timeout 0",
        "CLIENT TRACKING ON",
        "EVAL redis.call('SCAN',0) 0",
        "EVAL cmsgpack.pack(1) 0",
        "EVAL string.rep('x',2^26) 0",
        &format!("EVAL return{{{}}} 0", "1,".repeat(20_000)),
    ] {
        let words: Vec<_> = command.split(' ').collect();
        let error = redis::Cmd::new().arg(words).exec(&mut connect(ports[0])).unwrap_err();
        assert_eq!(error.code(), Some("UNSUPPORTED"), "{command:.40}: {error}");
    }
    // The member rejects these commands by their headers, and closes the connection.
    for header in ["*140000", "*2\r\n$4\r\nECHO\r\n$6000000"] {
        check(ports[0], &[(header, "-UNSUPPORTED")]);
    }
}

/// The member has the client memory of the smallest machine.
#[test]
#[ignore = "slow"]
fn keys_and_one_del_clear_100_000_keys() {
    let (_cluster, ports) = start_with_flags(1, &["--client-memory-bytes=48MiB"]);
    let mut redis = connect(ports[0]);
    assert_eq!(query(&mut redis, "SET prices::0 other-database"), "OK");
    assert_eq!(query(&mut redis, "SELECT 1"), "OK");
    let entries: Vec<_> = (0..100_000).map(|number| (format!("prices::{number}"), 1)).collect();
    for batch in entries.chunks(2000) {
        redis::cmd("MSET").arg(batch).exec(&mut redis).unwrap();
    }
    let keys: Vec<String> = redis::cmd("KEYS").arg("prices::*").query(&mut redis).unwrap();

    // None of these deletes anything.
    let some = &keys[..10_001];
    assert!(redis::pipe().atomic().del(some).exec(&mut redis).is_err());
    assert!(redis::cmd("DEL").arg(some).arg("k".repeat(4097)).exec(&mut redis).is_err());
    let script = "redis.call('DEL', unpack(KEYS))";
    assert!(redis::cmd("EVAL").arg(script).arg(some.len()).arg(some).exec(&mut redis).is_err());

    let mut clear = redis::pipe();
    clear.set("new", 1).ignore().del(&keys).arg(&["new", "missing", "prices::0"]).cmd("DBSIZE");
    assert_eq!(clear.query::<(u64, u64)>(&mut redis).unwrap(), (100_001, 0));
    check(ports[0], &[("EXISTS prices::0", ":1")]);
}

/// The keys are fewer than a transaction may have, but together larger.
#[test]
fn one_del_clears_keys_of_more_than_4_mib() {
    let (_cluster, ports) = start_with_flags(1, &[]);
    let mut redis = connect(ports[0]);
    assert_eq!(query(&mut redis, "SELECT 1"), "OK");
    let keys = Vec::from_iter((0..1100).map(|number| format!("{number:04000}")));
    for key in [&keys[0], &keys[1099]] {
        redis::cmd("SET").arg(key).arg(1).exec(&mut redis).unwrap();
    }
    assert!(redis::pipe().atomic().del(&keys).exec(&mut redis).is_err(), "a transaction stays atomic");
    assert_eq!(redis::cmd("DEL").arg(&keys).query::<u64>(&mut redis).unwrap(), 2);
}
