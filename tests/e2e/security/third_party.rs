//! Tests third-party clients against a cluster with a secret. `scripts/compatibility` has the large
//! ones, such as Patroni and Kubernetes.

use std::process::Command;

use crate::harness::{Cluster, command, free_port, stdout_of};
use crate::requirements::{require, require_node_module, require_program, require_python_module, succeeds};

/// Gives the user `ann` the prefix `app/`, a password, a token and a certificate.
const SETUP: &str = r#"
raftkv() { "$BINARY" "$@"; }
export RAFTKV_ENDPOINTS=$URL RAFTKV_SECRET_FILE=secret RAFTKV_NEW_PASSWORD=$PASSWORD
raftkv cert ca >ca.crt
raftkv cert user root
raftkv cert user ann
raftkv role add app
raftkv role grant app readwrite app/ --prefix
raftkv user add ann
raftkv user grant ann app
RAFTKV_PASSWORD=$PASSWORD raftkv auth token --user ann >token"#;

/// One member with a secret, after [`SETUP`].
struct Server {
    cluster: Cluster,
    redis_port: u16,
}

impl Server {
    fn start() -> Self {
        let redis_port = free_port();
        let cluster = Cluster::start_secured(1, &["--listen-redis", &format!("127.0.0.1:{redis_port}")]);
        let server = Server { cluster, redis_port };
        server.must_run(SETUP);
        server
    }

    fn command(&self, program: &str) -> Command {
        let node = &self.cluster.nodes[0];
        let mut command = command(program);
        command
            .current_dir(self.cluster.root.path())
            .envs([("BINARY", env!("CARGO_BIN_EXE_raftkv")), ("URL", &node.endpoint()), ("PASSWORD", "a/b+c")])
            .envs([("PORT", node.port.to_string()), ("REDIS_PORT", self.redis_port.to_string())]);
        command
    }

    fn must_run(&self, script: &str) -> String {
        stdout_of(self.command("sh").args(["-ec", script]))
    }

    /// Checks whether a shell command succeeds, and that its output or its errors contain `text`.
    #[track_caller]
    fn expect(&self, script: &str, succeeds: bool, text: &str) {
        let output = self.command("sh").args(["-ec", &format!("exec 2>&1; {script}")]).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() == succeeds && printed.contains(text), "{script}: {printed}");
    }
}

#[test]
fn curl_logs_in_over_both_http_versions() {
    if !require("curl with HTTP/2", succeeds("curl --version | grep HTTP2")) {
        return;
    }
    let server = Server::start();
    for (flags, version) in [("--http1.1", "1.1"), ("--http2", "2"), ("--http2 --tls-max 1.2", "2")] {
        let curl = format!("curl -sS --cacert ca.crt {flags} -w ' %{{http_version}} %{{http_code}}'");
        for login in ["--user ann:$PASSWORD", "--oauth2-bearer $(cat token)", "--cert ann.crt --key ann.key"] {
            server.expect(&format!("{curl} {login} $URL/app/k -XPUT -d v"), true, &format!("{version} 204"));
            server.expect(&format!("{curl} {login} $URL/v1/kv/app/k"), true, &format!("v {version} 200"));
            server.expect(&format!("{curl} {login} $URL/other"), true, &format!("{version} 403"));
        }
        server.expect(&format!("{curl} $URL/app/k"), true, &format!("{version} 401"));
        server.expect(&format!("{curl} $URL/readyz"), true, &format!("{version} 200"));
    }
    server.expect("curl -sS http://127.0.0.1:$PORT/app/k", true, "use https://");
}

#[test]
fn etcdctl_manages_users_and_roles() {
    if !require_program("etcdctl") {
        return;
    }
    let server = Server::start();
    let (root, bob) = ("--cert root.crt --key root.key", "--user bob:new");
    for (login, line, succeeds, text) in [
        ("", "get k", false, "user name is empty"),
        (root, "user add bob:old", true, "User bob created"),
        (root, "user add bob:old", false, "user name already exists"),
        (root, "user passwd bob --interactive=false <password", true, "Password updated"),
        ("--user bob:old", "get k", false, "authentication failed"),
        (bob, "endpoint health", true, "is healthy"),
        (root, "role add jobs", true, "Role jobs created"),
        (root, "role grant-permission jobs readwrite jobs/ --prefix", true, "updated"),
        (root, "user grant-role bob jobs", true, "granted"),
        (root, "user list", true, "ann\nbob\nroot\n"),
        (root, "role list", true, "app\njobs\n"),
        (bob, "user get bob", true, "Roles: jobs"),
        (bob, "role get jobs", true, "[jobs/, jobs0) (prefix jobs/)"),
        (bob, "lock jobs/lock echo locked", true, "locked"),
        (bob, "put app/k v", false, "permission denied"),
        (bob, "snapshot save backup", false, "permission denied"),
        (root, "snapshot save backup", true, "Snapshot saved"),
        (root, "role revoke-permission jobs jobs/ --prefix", true, "revoked"),
        (bob, "put jobs/k v", false, "permission denied"),
        (root, "user revoke-role bob jobs", true, "revoked"),
        (root, "role delete jobs", true, "Role jobs deleted"),
        (root, "user delete bob", true, "User bob deleted"),
        (root, "user delete root", false, "invalid auth management"),
        (root, "auth disable", true, "Authentication Disabled"),
        (root, "auth enable", true, "Authentication Enabled"),
    ] {
        // The login counts toward the dial timeout. Its default of 2 s barely covers a hash and the
        // delay after a wrong password.
        let etcdctl = "etcdctl --dial-timeout 30s --command-timeout 30s";
        let script = format!("echo new >password; {etcdctl} --endpoints $URL --cacert ca.crt {login} {line}");
        server.expect(&script, succeeds, text);
    }
}

#[test]
fn redis_cli_logs_in_over_tls() {
    if !require_program("redis-cli") {
        return;
    }
    let server = Server::start();
    let cli = "redis-cli -p $REDIS_PORT --tls --cacert ca.crt";
    for login in ["--user ann --pass $PASSWORD", "-3 --user ann --pass $PASSWORD", "--cert ann.crt --key ann.key"] {
        server.expect(&format!("{cli} {login} SET app/k v"), true, "OK");
        server.expect(&format!("{cli} {login} --scan --pattern 'app/*'"), true, "app/k");
        server.expect(&format!("{cli} {login} GET other"), true, "NOPERM");
    }
    server.expect(&format!("{cli} GET app/k"), true, "NOAUTH");
    server.expect(&format!("{cli} AUTH ann wrong"), true, "WRONGPASS");
    server.expect("redis-cli -p $REDIS_PORT PING", true, "requires TLS");
}

#[test]
fn redis_py_logs_in_over_tls() {
    const PROGRAM: &str = r#"
import os, redis
for protocol in 2, 3:
    client = redis.Redis("localhost", int(os.environ["REDIS_PORT"]), ssl=True, ssl_ca_certs="ca.crt",
                         username="ann", password=os.environ["PASSWORD"], protocol=protocol)
    print(client.pipeline().set("app/k", "v").get("app/k").execute())
    try:
        client.get("other")
    except redis.exceptions.NoPermissionError:
        print("denied")"#;
    if require_python_module("redis") {
        let printed = stdout_of(Server::start().command("python3").args(["-c", PROGRAM]));
        assert_eq!(printed, "[True, b'v']\ndenied\n".repeat(2));
    }
}

#[test]
fn ioredis_logs_in_over_tls() {
    const PROGRAM: &str = r#"
const { REDIS_PORT: port, PASSWORD: password } = process.env;
const tls = { ca: require("fs").readFileSync("ca.crt") };
const client = new (require("ioredis"))({ host: "127.0.0.1", port, tls, username: "ann", password });
(async () => {
  await client.set("app/k", "v");
  console.log(await client.get("app/k"), await client.get("other").catch((error) => error.message.split(" ")[0]));
})().finally(() => client.disconnect());"#;
    if require_node_module("ioredis") {
        assert_eq!(stdout_of(Server::start().command("node").args(["-e", PROGRAM])), "v NOPERM\n");
    }
}

#[test]
fn etcd3gw_logs_in_with_a_certificate() {
    const PROGRAM: &str = r#"
import os, etcd3gw
client = etcd3gw.client("127.0.0.1", int(os.environ["PORT"]), protocol="https", ca_cert="ca.crt",
                        cert_cert="ann.crt", cert_key="ann.key")
# Otherwise REQUESTS_CA_BUNDLE overrides `ca_cert`.
client.session.trust_env = False
client.put("app/k", "v", lease=client.lease(60))
print(client.get("app/k"))
try:
    client.get("other")
except etcd3gw.exceptions.Etcd3Exception as error:
    print("permission denied" in error.detail_text)"#;
    if require_python_module("etcd3gw") {
        assert_eq!(stdout_of(Server::start().command("python3").args(["-c", PROGRAM])), "[b'v']\nTrue\n");
    }
}

#[test]
fn node_etcd3_logs_in_with_a_password() {
    const PROGRAM: &str = r#"
const client = new (require("etcd3").Etcd3)({
  hosts: `https://localhost:${process.env.PORT}`,
  credentials: { rootCertificate: require("fs").readFileSync("ca.crt") },
  auth: { username: "ann", password: process.env.PASSWORD },
});
(async () => {
  const watcher = await client.watch().key("app/k").create();
  const event = new Promise((resolve) => watcher.on("put", resolve));
  await client.lock("app/lock").ttl(60).do(() => client.put("app/k").value("v").exec());
  console.log(`${(await event).value}`, await client.get("other").string().catch((error) => error.constructor.name));
  await watcher.cancel();
})().finally(() => client.close());"#;
    if require_node_module("etcd3") {
        assert_eq!(stdout_of(Server::start().command("node").args(["-e", PROGRAM])), "v EtcdPermissionDeniedError\n");
    }
}

#[test]
fn curl_etcdctl_and_redis_cli_connect() {
    if !["curl", "etcdctl", "redis-cli"].into_iter().all(require_program) {
        return;
    }
    let script = r#"
        tls="--cacert ca.crt --cert root.crt --key root.key"
        head -c 1000000 /dev/zero | tr '\0' x > large
        etcdctl $tls --endpoints https://localhost:$PORT put greeting hello
        curl -sS $tls https://localhost:$PORT/greeting -w ' %{http_version}\n'
        curl -sS $tls https://127.0.0.1:$PORT/greeting -w ' %{http_version}\n' --tls-max 1.2 --http1.1
        curl -sS --cacert ca.crt https://localhost:$PORT/livez
        curl -sS $tls https://localhost:$PORT/large -T large
        curl -sS $tls https://localhost:$PORT/large | wc -c | tr -d ' '
        redis-cli --tls $tls -p $REDIS_PORT get large | wc -c | tr -d ' '
        redis-cli -p $REDIS_PORT ping | head -1
        curl -sS http://localhost:$PORT/greeting -w '%{http_code}\n'"#;
    let expected = "OK\nhello 2\nhello 1.1\nok\n1000000\n1000001\n\
                    UNSUPPORTED this port requires TLS; use redis-cli --tls or a rediss:// URL\n\
                    this port requires TLS; use https:// instead of http://\n400\n";
    assert_eq!(Server::start().must_run(script), expected);
}
