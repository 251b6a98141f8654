//! Redis clients use a cluster.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use redis::{Value, from_redis_value};

use super::harness::*;

/// Starts members that serve Redis clients, and returns the ports.
fn start(count: usize) -> (Cluster, Vec<u16>) {
    let mut cluster = Cluster::new(count);
    let ports: Vec<u16> = (0..count).map(|_| free_port()).collect();
    for (node, port) in cluster.nodes.iter_mut().zip(&ports) {
        node.set_flags(&["--listen-redis", &format!("127.0.0.1:{port}")]);
    }
    cluster.start_all();
    (cluster, ports)
}

fn connect(port: u16) -> redis::Connection {
    redis::Client::open(format!("redis://127.0.0.1:{port}/")).unwrap().get_connection().unwrap()
}

/// Returns an answer as a person would write it.
fn show(answer: redis::RedisResult<Value>) -> String {
    match answer {
        Ok(Value::Nil) => "nil".to_owned(),
        Ok(Value::Okay) => "OK".to_owned(),
        Ok(Value::Int(number)) => number.to_string(),
        Ok(Value::Array(answers)) => {
            let answers: Vec<String> = answers.into_iter().map(|answer| show(Ok(answer))).collect();
            format!("[{}]", answers.join(" "))
        }
        Ok(other) => match from_redis_value::<String>(other).unwrap() {
            text if text.is_empty() => "''".to_owned(),
            text => text,
        },
        Err(_) => "error".to_owned(),
    }
}

/// Sends a command, and returns the answer.
fn ask(connection: &mut redis::Connection, line: &str) -> String {
    let mut command = redis::Cmd::new();
    for word in line.split(' ') {
        command.arg(word);
    }
    show(command.query(connection))
}

/// What each command answers, one after the other, here and in Redis.
const ANSWERS: &str = "
    SET a 1                     OK
    GET a                       1
    GET none                    nil
    SET a 2 NX                  nil
    SET a 2 XX GET              1
    SET none 1 XX               nil
    SET new 1 NX GET            nil
    SET new 2 NX GET            1
    SET a 3 NX XX               error
    SET a 3 EX 0                error
    SET a 3 EXAT 0              error
    SET a 3 EX 100 KEEPTTL      error
    SETNX a 9                   0
    SETNX b 9                   1
    GETSET b 8                  9
    GETDEL b                    8
    GETDEL b                    nil
    SETEX t 100 v               OK
    TTL t                       100
    SET t w KEEPTTL             OK
    TTL t                       100
    APPEND t xyz                4
    TTL t                       100
    GETEX t PERSIST             wxyz
    TTL t                       -1
    PERSIST t                   0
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
    SCAN x                      error
    DEL m1 m2 none              2
    UNLINK m3                   1
    DBSIZE                      6
    SELECT 0                    OK
    SELECT 99                   error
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
    EXEC                        [100 OK -1]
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

fn must_answer(port: u16) {
    let mut connection = connect(port);
    for line in ANSWERS.trim().lines() {
        let (command, expected) = line.trim().split_once("  ").or_else(|| line.trim().rsplit_once(' ')).unwrap();
        assert_eq!(ask(&mut connection, command), expected.trim(), "{line}");
    }
}

/// A Redis that is installed here must agree with the table.
#[test]
fn commands_answer_as_in_redis() {
    let (_cluster, ports) = start(1);
    must_answer(ports[0]);

    let port = free_port();
    let mut redis = Command::new("redis-server");
    let redis = redis.args(["--save", "", "--port", &port.to_string()]).stdout(Stdio::null()).spawn();
    let Ok(_redis) = redis.map(Redis) else { return eprintln!("not compared: redis-server is not installed") };
    wait_for("redis-server", || TcpStream::connect(("127.0.0.1", port)).ok());
    must_answer(port);
}

/// A Redis, which must not outlive a test that fails.
struct Redis(Child);

impl Drop for Redis {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).ok();
    }
}

/// In Redis, the other commands are applied.
#[test]
fn transaction_is_applied_whole_or_not_at_all() {
    let (cluster, ports) = start(1);
    let mut connection = connect(ports[0]);
    let lines =
        ["SET text x", "MULTI", "SET a 1", "INCR text", "SET b 2", "EXEC", "EXISTS a b", "MULTI", "SET a 1", "SET b 2"];
    let answers = lines.map(|line| ask(&mut connection, line));
    assert_eq!(answers[5..7], ["error", "0"]);
    let before = cluster.nodes[0].status().unwrap()["revision"].as_u64();
    assert_eq!(ask(&mut connection, "EXEC"), "[OK OK]");
    assert_eq!(cluster.nodes[0].status().unwrap()["revision"].as_u64(), before.map(|before| before + 1));
}

/// A client sends its transaction without reading the answer to `WATCH`.
#[test]
fn transaction_after_failed_watch_applies_nothing() {
    let (_cluster, ports) = start(1);
    let mut connection = connect(ports[0]);
    let watch = format!("WATCH {} a", "too-long".repeat(1000));
    let lines = [&watch, "MULTI", "SET a 1", "EXEC", "MULTI", "INCR a", "EXEC"];
    assert_eq!(lines.map(|line| ask(&mut connection, line)), ["error", "OK", "QUEUED", "nil", "OK", "QUEUED", "[1]"]);
}

/// redis-py sends its pipelines as transactions.
#[test]
fn transaction_takes_10000_commands_with_options() {
    let (_cluster, ports) = start(1);
    let (mut connection, mut pipe) = (connect(ports[0]), redis::pipe());
    for key in 0..10_000 {
        pipe.cmd("SET").arg(key).arg("v".repeat(200)).arg("EX").arg(1000);
    }
    pipe.atomic().exec(&mut connection).unwrap();
    assert_eq!(ask(&mut connection, "DBSIZE"), "10000");
}

/// A scan goes on over another connection. Every key comes once.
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

/// Clients append numbers through a follower, many at once, while leaders die. Each number is there
/// once, in the order in which it was sent, if it was acknowledged. Those with an unknown outcome
/// may be there.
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
            let mut answers = BufReader::new(connection.try_clone().unwrap());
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
                    let mut answer = String::new();
                    is_open &= answers.read_line(&mut answer).is_ok_and(|length| length > 0);
                    if answer.starts_with(':') {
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

/// It sends all commands before it reads an answer, as redis-py does.
#[test]
fn client_may_take_its_answers_late() {
    let (_cluster, ports) = start(1);
    let mut connection = TcpStream::connect(("127.0.0.1", ports[0])).unwrap();
    let value = "v".repeat(10_000);
    for _ in 0..1500 {
        connection.write_all(format!("GETSET k {value}\r\n").as_bytes()).unwrap();
    }
    connection.write_all(b"QUIT\r\n").unwrap();
    let mut answers = Vec::new();
    connection.read_to_end(&mut answers).unwrap();
    assert_eq!(answers.len(), "$-1\r\n".len() + 1499 * (10_000 + "$10000\r\n\r\n".len()) + "+OK\r\n".len());
}

/// A full store still takes deletions, also beside a write that it refuses.
#[test]
fn full_store_takes_deletions_in_a_pipeline() {
    let (mut cluster, ports) = start(1);
    let listen = format!("127.0.0.1:{}", ports[0]);
    cluster.nodes[0].kill();
    cluster.nodes[0].set_flags(&["--listen-redis", &listen, "--quota-bytes", "1MiB"]);
    cluster.start_all();
    let (mut connection, value) = (connect(ports[0]), vec![b'v'; 100_000]);
    let mut key = 0;
    wait_for("a full store", || {
        key += 1;
        // `SET` is refused earlier, when a small value still fits.
        let outcome = redis::cmd("APPEND").arg(key).arg(&value[..]).query::<Value>(&mut connection);
        outcome.err().filter(|error| error.to_string().contains("store is full"))
    });
    let mut raw = TcpStream::connect(("127.0.0.1", ports[0])).unwrap();
    raw.write_all(b"DEL 1\r\nSET z 1\r\nDEL 2\r\nQUIT\r\n").unwrap();
    let mut answers = String::new();
    raw.read_to_string(&mut answers).unwrap();
    assert!(answers.starts_with(":1\r\n-OOM ") && answers.ends_with("\r\n:1\r\n+OK\r\n"), "{answers}");
}

/// Without a majority, each command says that it was not applied, and a long pipeline waits once.
#[test]
fn write_without_majority_is_refused() {
    let (mut cluster, ports) = start(3);
    let leader = cluster.leader();
    let alone = (leader + 1) % 3;
    (0..3).filter(|node| *node != alone).for_each(|node| cluster.nodes[node].kill());
    wait_for("no leader", || (cluster.nodes[alone].status()?["leader"] == 0).then_some(()));
    let mut connection = TcpStream::connect(("127.0.0.1", ports[alone])).unwrap();
    connection.set_read_timeout(Some(DEADLINE)).unwrap();
    connection.write_all("GET a\r\nSET a 1\r\n".repeat(50).as_bytes()).unwrap();
    connection.write_all(b"PING\r\n").unwrap();
    let answers: Vec<String> = BufReader::new(connection).lines().take(101).map(Result::unwrap).collect();
    assert!(answers[..100].iter().all(|answer| answer.starts_with("-TRYAGAIN not applied: ")), "{answers:?}");
    assert_eq!(answers[100], "+PONG");
}

/// A web page can make a browser send a POST to this port, with commands in its body.
#[test]
fn port_takes_no_request_of_a_web_page() {
    let (cluster, ports) = start(1);
    let mut connection = TcpStream::connect(("127.0.0.1", ports[0])).unwrap();
    connection.write_all(b"POST / HTTP/1.1\r\nHost: localhost\r\n\r\nSET a 1\r\n").unwrap();
    let mut answer = String::new();
    connection.read_to_string(&mut answer).unwrap();
    assert_eq!(answer, "-ERR this port speaks the Redis protocol, not HTTP\r\n");
    assert_eq!(cluster.nodes[0].get("a").unwrap().status, 404);
}

/// Runs a client's program with the port in `PORT`. Returns what it prints, or `None` if the client
/// is not installed.
fn run(name: &str, check: &str, command: &str, port: u16) -> Option<String> {
    let shell = |script: &str| {
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).env("PORT", port.to_string()).stdin(Stdio::null()).output().unwrap()
    };
    if !shell(check).status.success() {
        eprintln!("skipped: {name} is not installed");
        return None;
    }
    let output = shell(command);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(output.status.success(), "{name}: {}{}", text(&output.stdout), text(&output.stderr));
    Some(text(&output.stdout))
}

/// A key is written with redis-cli, watched with `raftkv watch`, and read over HTTP.
#[test]
fn redis_cli_writes_what_others_watch_and_read() {
    let (cluster, ports) = start(1);
    let endpoint = format!("http://127.0.0.1:{}", cluster.nodes[0].port);
    let mut watch =
        raftkv(&["watch", "--revision", "1", "--endpoints", &endpoint]).stdout(Stdio::piped()).spawn().unwrap();
    let script = "redis-cli -p $PORT SET color red && redis-cli -p $PORT GET color && redis-cli -p $PORT INFO keyspace";
    let printed = run("redis-cli", "redis-cli --version", script, ports[0]);
    if let Some(printed) = printed {
        assert!(printed.replace('\r', "").starts_with("OK\nred\n# Keyspace\ndb0:keys=1,"), "{printed}");
        let mut change = String::new();
        BufReader::new(watch.stdout.take().unwrap()).read_line(&mut change).unwrap();
        assert_eq!(change, "2\tput\tcolor\tred\n");
        assert_eq!(cluster.nodes[0].must_get("color"), b"red");
    }
    watch.kill().unwrap();
    watch.wait().unwrap();
}

#[test]
fn redis_benchmark_runs() {
    let (_cluster, ports) = start(3);
    let script = "redis-benchmark -p $PORT -P 16 -n 2000 -t set,get,incr --csv";
    let Some(printed) = run("redis-benchmark", "redis-benchmark --version", script, ports[1]) else { return };
    assert!(["\"SET\"", "\"GET\"", "\"INCR\""].iter().all(|test| printed.contains(test)), "{printed}");
}

const PYTHON: &str = r#"
import os, redis
r = redis.Redis(port=int(os.environ["PORT"]), decode_responses=True)
print(r.set("k", "v", ex=100), r.get("k"), r.ttl("k"))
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
    print(str(error)[:17])
"#;

#[test]
fn redis_py_does_what_its_users_do_first() {
    let (_cluster, ports) = start(3);
    let script = format!("python3 - <<'END'{PYTHON}END");
    let Some(printed) = run("redis-py", "python3 -c 'import redis'", &script, ports[1]) else { return };
    let expected = "True v 100\n[True, 2, '2']\n100\n[True] 4\nTrue None\n12\nb'4'\nlpush needs lists\n";
    assert_eq!(printed.to_lowercase(), expected.to_lowercase());
}

const NODE: &str = r#"
const Redis = require("ioredis");
const r = new Redis(Number(process.env.PORT), "127.0.0.1");
(async () => {
  console.log(await r.set("k", "v", "EX", 100), await r.get("k"), await r.ttl("k"));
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
fn ioredis_does_what_its_users_do_first() {
    let (_cluster, ports) = start(3);
    let path = "NODE_PATH=$(npm root --global)";
    let script = format!("{path} node - <<'END'{NODE}END");
    let check = format!("{path} node -e 'require(\"ioredis\")'");
    let Some(printed) = run("ioredis", &check, &script, ports[1]) else { return };
    let expected = "OK v 100\n[[null,\"OK\"],[null,2]]\n[[null,3],[null,\"3\"]]\nnull\nOK null\n3\n";
    assert_eq!(printed, expected);
}

/// The crate `redis` has a transaction that tries again if a watched key changes.
#[test]
fn rust_client_does_what_its_users_do_first() {
    let (_cluster, ports) = start(3);
    let mut connection = connect(ports[1]);
    connection.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    let answer: String = redis::cmd("SET").arg("k").arg("v").arg("EX").arg(100).query(&mut connection).unwrap();
    assert_eq!(answer, "OK");
    for expected in 1..=3 {
        let sum: (i64,) = redis::transaction(&mut connection, &["n"], |connection, pipe| {
            let before: Option<i64> = redis::cmd("GET").arg("n").query(connection)?;
            pipe.cmd("SET").arg("n").arg(before.unwrap_or(0) + 1).ignore().cmd("GET").arg("n").query(connection)
        })
        .unwrap();
        assert_eq!(sum, (expected,));
    }
}
