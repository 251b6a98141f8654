//! Tests that the other projects' clients, configured as on our pages, leave a frozen member. That
//! stands for a machine that has lost power: its connections stay open.

use crate::harness::*;
use crate::pages::code_blocks;
use crate::redis_port;
use crate::requirements::{require_node_module, require_python_module};

/// Returns an example of docs/redis.md for the members at `ports`.
fn redis_example(language: &str, index: usize, ports: &[u16]) -> String {
    code_blocks("docs/redis.md", language)
        .remove(index)
        .replace(r#"["kv1", "kv2", "kv3"]"#, &format!("{ports:?}"))
        .replace("(host) => ({ host, port: 6379 })", r#"(port) => ({ host: "127.0.0.1", port })"#)
        .replace("(host, 6379) for host", r#"("127.0.0.1", port) for port"#)
}

/// Starts a cluster. Returns it with its Redis ports, of which the leader's is the first.
fn start_redis() -> (Cluster, Vec<u16>) {
    let (mut cluster, mut ports) = redis_port::start(3);
    ports.swap(0, cluster.leader());
    (cluster, ports)
}

/// Runs `setup`, which defines `write`. It then freezes the leader, and waits until 20 writes in a
/// row succeed. A client that still sent every third one to the frozen member would never get there.
fn javascript_must_recover(cluster: &mut Cluster, setup: &str) {
    let leader = cluster.leader();
    let program = format!(
        r#"setTimeout(() => process.exit(1), {deadline_millis});
        (async () => {{
          {setup}
          for (let count = 0; count < 6; count++) await write();
          process.kill({pid}, "SIGSTOP");
          for (let streak = 0; streak < 20; ) streak = await write().then(() => streak + 1, () => 0);
          console.log("recovered");
          process.exit(0);
        }})();"#,
        deadline_millis = DEADLINE.as_millis(),
        pid = cluster.nodes[leader].pid().as_raw_nonzero(),
    );
    assert_eq!(stdout_of(command("node").args(["-e", &program])), "recovered\n");
}

#[test]
fn etcd3_leaves_a_frozen_leader() {
    if require_node_module("etcd3") {
        let mut cluster = Cluster::start(3);
        let example = code_blocks("docs/etcd.md", "js").remove(0);
        let mut client = example[example.find("const client").unwrap()..example.find("await").unwrap()].to_owned();
        for (port, node) in ["12380", "22380", "32380"].into_iter().zip(&cluster.nodes) {
            client = client.replace(&format!(":{port}\""), &format!(":{}\"", node.port));
        }
        let setup = format!(
            r#"const {{ Etcd3 }} = require("etcd3");
            {client}
            const write = () => client.put("k").value("v").exec();"#
        );
        javascript_must_recover(&mut cluster, &setup);
    }
}

#[test]
fn node_redis_leaves_a_frozen_leader() {
    if require_node_module("redis") {
        let (mut cluster, ports) = start_redis();
        let setup = format!(
            r#"const redis = require("redis");
            {}
            await client.on("error", (error) => console.error(String(error))).connect();
            const write = () => client.set("k", "v");"#,
            redis_example("js", 1, &ports)
        );
        javascript_must_recover(&mut cluster, &setup);
    }
}

#[test]
fn ioredis_leaves_a_frozen_leader() {
    if !require_node_module("ioredis") {
        return;
    }
    let (mut cluster, ports) = start_redis();
    let leader = cluster.leader();
    let program = format!(
        r#"const Redis = require("ioredis");
        {example}
        client.on("error", (error) => console.error(error.message));
        setTimeout(() => process.exit(1), {deadline_millis});
        client.set("k", "before").then(async () => {{
          process.kill({pid}, "SIGSTOP");
          await client.set("k", "after");
          console.log(await client.get("k"));
          process.exit(0);
        }});"#,
        example = redis_example("js", 0, &ports),
        deadline_millis = DEADLINE.as_millis(),
        pid = cluster.nodes[leader].pid().as_raw_nonzero(),
    );
    assert_eq!(stdout_of(command("node").args(["-e", &program])), "after\n");
}

#[test]
fn redis_py_leaves_a_frozen_leader() {
    if !require_python_module("redis") {
        return;
    }
    let (mut cluster, ports) = start_redis();
    let leader = cluster.leader();
    let program = format!(
        r#"import os, signal, sys, redis
signal.alarm({deadline_seconds})
{example}
client.set("k", "before")
os.kill({pid}, signal.SIGSTOP)
while True:
    try:
        client.set("k", "after")
        print(client.get("k").decode())
        break
    except redis.RedisError as error:
        print(error, file=sys.stderr)"#,
        example = redis_example("python", 0, &ports),
        deadline_seconds = DEADLINE.as_secs(),
        pid = cluster.nodes[leader].pid().as_raw_nonzero(),
    );
    assert_eq!(stdout_of(command("python3").args(["-c", &program])), "after\n");
}
