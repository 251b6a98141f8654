//! Tests the Sentinel protocol, and the Redis port of a member without a leader.
//! `tests/compatibility/redis/failover` tests client libraries.

use std::io::{Read, Write};
use std::net::TcpStream;

use rustix::process::Signal;

use crate::harness::*;
use crate::redis_port::start;

/// A connection that shows replies as on the wire, with spaces for line breaks.
struct Wire(TcpStream);

impl Wire {
    fn send(port: u16, commands: &str) -> Self {
        let mut socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
        socket.set_read_timeout(Some(DEADLINE)).unwrap();
        socket.write_all(format!("{commands}\r\n").as_bytes()).unwrap();
        Wire(socket)
    }

    /// Reads up to the end of `expected`, and fails if it does not arrive.
    fn expect(&mut self, expected: &str) {
        let (mut text, mut byte) = (String::new(), [0]);
        while !text.replace("\r\n", " ").ends_with(expected) {
            self.0.read_exact(&mut byte).unwrap_or_else(|error| panic!("{error}: no {expected:?} in {text:?}"));
            text.push(byte[0].into());
        }
    }

    /// Reads until the member closes the connection.
    fn rest(self) -> String {
        std::io::read_to_string(self.0).unwrap().replace("\r\n", " ")
    }
}

fn ask(port: u16, commands: &str) -> String {
    Wire::send(port, &format!("{commands}\r\nQUIT")).rest().strip_suffix(" +OK ").unwrap().to_owned()
}

fn bulk(text: impl ToString) -> String {
    format!("${} {}", text.to_string().len(), text.to_string())
}

fn wait_named(sentinel: u16, host: &str, port: u16) {
    let expected = format!("*2 {} {}", bulk(host), bulk(port));
    wait_for(&expected, || (ask(sentinel, "SENTINEL get-master-addr-by-name orders") == expected).then_some(()));
}

#[test]
fn members_name_the_leader_and_announce_the_next() {
    let (mut cluster, ports) = start(3);
    let old = cluster.leader();
    ports.iter().for_each(|port| wait_named(*port, "127.0.0.1", ports[old]));
    let port = ports[(old + 1) % 3];
    wait_for("both other Sentinels", || ask(port, "SENTINEL SENTINELS orders").starts_with("*2 ").then_some(()));
    let master = format!("$4 name $8 mymaster $2 ip $9 127.0.0.1 $4 port {}", bulk(ports[old]));
    assert!(ask(port, "SENTINEL MASTERS").starts_with(&format!("*1 *18 {master}")));
    assert!(ask(port, "HELLO 3\r\nSENTINEL MASTER mymaster").contains(&format!("%9 {master}")));
    assert_eq!(ask(port, "SENTINEL REPLICAS orders"), "*0");
    assert!(ask(port, "ROLE").starts_with("*3 $6 master :"));
    assert!(ask(port, "INFO replication").contains("role:master"));

    let mut resp2 = Wire::send(port, "SUBSCRIBE +switch-master +sdown\r\nGET a\r\nPING");
    resp2.expect("*3 $9 subscribe $14 +switch-master :1 *3 $9 subscribe $6 +sdown :2 -ERR Can't execute 'get'");
    resp2.expect("*2 $4 pong $0  ");
    let mut resp3 = Wire::send(port, "HELLO 3\r\nPSUBSCRIBE *\r\nPING");
    resp3.expect(">3 $10 psubscribe $1 * :1 +PONG ");
    let node_redis = "PSUBSCRIBE switch-master [-+]sdown +slave +sentinel [-+]odown +slave-reconf-done";
    let mut node_redis = Wire::send(port, node_redis);
    node_redis.expect("+slave-reconf-done :6 ");
    assert_eq!(cluster.nodes[old].stop(), Some(0));
    let new = cluster.leader();
    let switch = |name| bulk(format!("{name} 127.0.0.1 {} 127.0.0.1 {}", ports[old], ports[new]));
    resp2.expect(&format!("*3 $7 message $14 +switch-master {}", switch("orders")));
    resp3.expect(&format!(">4 $8 pmessage $1 * $14 +switch-master {}", switch("mymaster")));
    let replica = format!("slave 127.0.0.1:{0} 127.0.0.1 {0} @ orders 127.0.0.1 {1}", ports[old], ports[new]);
    node_redis.expect(&format!("*4 $8 pmessage $6 +slave $6 +slave {}", bulk(replica)));
}

/// Sends the handshake of StackExchange.Redis 2 for a Sentinel. `login` is `HELLO` or `AUTH`.
fn dotnet_sentinel(port: u16, login: &str) -> Wire {
    let mut wire = Wire::send(port, &format!("{login}\r\nSENTINEL MASTERS\r\nINFO replication\r\nINFO server\r\nPING"));
    wire.expect("redis_mode:sentinel ");
    wire.expect("+PONG ");
    wire
}

/// Sends the handshake of StackExchange.Redis 2 for a master, then `ROLE` and `INCR`.
fn dotnet_increment(port: u16, login: &str) -> Wire {
    let commands = "CLIENT SETNAME app; CLIENT SETINFO lib-name SE.Redis; CLIENT SETINFO lib-ver 2.8; CLIENT ID; \
        CONFIG GET replica-read-only; CONFIG GET databases; SENTINEL MASTERS; INFO replication; INFO server; \
        CLUSTER NODES; GET __Booksleeve_TieBreak; ECHO tracer; ROLE; INCR count";
    let mut wire = Wire::send(port, &format!("{login}; {commands}").replace("; ", "\r\n"));
    for reply in ["role:master ", "redis_mode:standalone ", "$6 tracer *3 $6 master :", "*0 "] {
        wire.expect(reply);
    }
    wire
}

/// Replays the commands that the client's source sends. It does not run the client itself.
#[test]
fn dotnet_commands_work_through_a_failover() {
    for login in ["AUTH password", "HELLO 3 AUTH default password SETNAME app\r\nAUTH password"] {
        let (mut cluster, ports) = start(3);
        let old = cluster.leader();
        ports.iter().for_each(|port| wait_named(*port, "127.0.0.1", ports[old]));
        let port = ports[(old + 1) % 3];
        let mut sentinel = dotnet_sentinel(port, login);
        let mut find_master = |master: u16| {
            sentinel.0.write_all(b"SENTINEL GET-MASTER-ADDR-BY-NAME orders\r\nSENTINEL REPLICAS orders\r\n").unwrap();
            sentinel.expect(&format!("*2 $9 127.0.0.1 {} *0 ", bulk(master)));
            sentinel.0.write_all(b"SENTINEL SENTINELS orders\r\nINFO server\r\n").unwrap();
            sentinel.expect("redis_mode:sentinel ");
        };
        let channels = ["__Booksleeve_MasterChanged", "+switch-master", "+sentinel"];
        let subscribe = channels.map(|channel| format!("\r\nSUBSCRIBE {channel}")).concat();
        let mut subscriber = Wire::send(port, &format!("{login}\r\nPING{subscribe}"));
        subscriber.expect("$9 +sentinel :3 ");
        find_master(ports[old]);
        dotnet_increment(ports[old], login).expect(":1 ");

        cluster.nodes[old].kill();
        let new = cluster.leader();
        // Another member is named first if the log does not have the new leader's address yet.
        subscriber.expect(&format!("orders 127.0.0.1 {} ", ports[old]));
        wait_named(port, "127.0.0.1", ports[new]);
        find_master(ports[new]);
        dotnet_increment(ports[new], login).expect(":2 ");
    }
}

#[test]
fn only_sentinel_clients_can_subscribe() {
    let (_cluster, ports) = start(1);
    for command in
        ["SUBSCRIBE news", "SUBSCRIBE monitor", "PSUBSCRIBE news.*", "PSUBSCRIBE config*", "PUBLISH +sdown a"]
    {
        let reply = ask(ports[0], command);
        assert!(reply.starts_with("-UNSUPPORTED") && reply.contains("channels"), "{command}: {reply}");
    }
    let replies = ask(ports[0], "SUBSCRIBE failover-end no-good-slave\r\nSUBSCRIBE __sentinel__:hello");
    assert!(replies.ends_with("no-good-slave :2 *3 $9 subscribe $18 __sentinel__:hello :3"), "{replies}");
    let pongs = ask(ports[0], "SUBSCRIBE +sdown\r\nPING a\r\nPING a b");
    assert!(pongs.ends_with("*2 $4 pong $1 a -ERR wrong number of arguments for 'ping' command"), "{pongs}");
    let replies = ask(ports[0], "SUBSCRIBE +sdown\r\nUNSUBSCRIBE\r\nUNSUBSCRIBE\r\nGET a");
    assert!(replies.ends_with("*3 $11 unsubscribe $6 +sdown :0 *3 $11 unsubscribe $-1 :0 $-1"), "{replies}");
}

#[test]
fn leader_without_redis_port_is_not_named() {
    let mut cluster = Cluster::start(3);
    let (follower, port) = (cluster.follower(), free_port());
    let node = &mut cluster.nodes[follower];
    node.stop();
    node.set_flags(&[&format!("--listen-redis=127.0.0.1:{port}"), "--advertise-redis=[2001:db8::1]:7000"]);
    node.start();
    node.wait_ready();
    wait_named(port, "2001:db8::1", 7000);
}

#[test]
fn learner_that_hears_no_leader_fails_checks() {
    let mut cluster = Cluster::start(1);
    let (learner, port) = (cluster.new_member(2), free_port());
    let url = cluster.nodes[learner].url();
    must_run(&["member", "add", "--learner", &url, "--endpoints", &cluster.nodes[0].endpoint()]);
    cluster.nodes[learner].set_flags(&["--join", &format!("--listen-redis=127.0.0.1:{port}")]);
    cluster.nodes[learner].start();
    cluster.nodes[learner].wait_ready();
    let mut client = Wire::send(port, "PING");
    client.expect("+PONG ");
    cluster.nodes[0].signal(Signal::STOP);
    assert_eq!(client.rest(), "");
    assert!(Wire::send(port, "PING").rest().starts_with("-TRYAGAIN "));
}

#[test]
fn cut_off_leader_fails_checks_and_closes_clients() {
    let (mut cluster, ports) = start(3);
    let leader = cluster.leader();
    let port = ports[leader];
    let (mut idle, mut writer) = (Wire::send(port, "PING"), Wire::send(port, "SET a 1"));
    idle.expect("+PONG ");
    writer.expect("+OK ");
    let followers = [1, 2].map(|offset| &cluster.nodes[(leader + offset) % 3]);
    followers.iter().for_each(|node| node.signal(Signal::STOP));
    // A follower may acknowledge a write until the signal has stopped it.
    let replies = loop {
        writer.0.write_all(b"SET a 2\r\n").unwrap();
        let mut first = [0; 5];
        writer.0.read_exact(&mut first).unwrap();
        if first != *b"+OK\r\n" {
            break String::from_utf8_lossy(&first).into_owned() + &writer.rest();
        }
    };
    assert!(replies.starts_with("-UNKNOWN ") || replies.starts_with("-TRYAGAIN "), "{replies}");
    assert_eq!(idle.rest(), "");

    for command in ["PING", "ROLE", "GET a", "SET a 3"] {
        assert!(Wire::send(port, command).rest().starts_with("-TRYAGAIN not applied: this member has no leader"));
    }
    assert!(ask(port, "INFO replication").contains("role:slave master_link_status:down"));
    assert_eq!(ask(port, "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster\r\nSENTINEL MASTERS"), "*-1 *0");

    followers.iter().for_each(|node| node.signal(Signal::CONT));
    wait_for("PONG", || Wire::send(port, "PING\r\nQUIT").rest().starts_with("+PONG").then_some(()));
}
