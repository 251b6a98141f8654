//! Tests a member beside a peer whose protocol version it does not speak.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::{fs, thread};

use crate::harness::Cluster;
use crate::shell::Shell;

/// Responds to all requests with a report of protocol version 99, and returns the URL.
fn start_other_version() -> String {
    respond_with("HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n{\"peer_protocol\":99,\"report\":{}}")
}

fn respond_with(response: &'static str) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    thread::spawn(move || {
        for mut connection in listener.incoming().map(Result::unwrap) {
            BufReader::new(&connection).lines().map_while(Result::ok).find(String::is_empty);
            // The member may have stopped meanwhile.
            connection.write_all(response.as_bytes()).ok();
        }
    });
    url
}

fn complaint_about(url: &str) -> String {
    format!("{} speaks version 99", url.trim_start_matches("http://"))
}

pub fn take_backup() -> Vec<u8> {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    shell.must_run("backup old.backup");
    fs::read(shell.dir.join("old.backup")).unwrap()
}

#[test]
fn new_member_waits_beside_other_version() {
    let other = start_other_version();
    let complaint = complaint_about(&other);
    for (is_restored, joins) in [(false, false), (false, true), (true, false)] {
        let mut cluster = Cluster::new(1);
        if is_restored {
            fs::write(cluster.root.path().join("old.backup"), take_backup()).unwrap();
            Shell::new(&cluster).must_run("restore old.backup --data-dir raftkv-1");
        }
        let node = &mut cluster.nodes[0];
        if joins {
            node.add_flag(&format!("--join={other}"));
        } else {
            node.set_cluster(&format!("{},{other}", node.url()));
        }
        node.start();
        node.wait_logged(&complaint, 1);
        let log = node.log();
        let line = log.lines().find(|line| line.contains(&complaint)).unwrap();
        assert!(line.contains("waiting to start"), "{log}");
    }
}

#[test]
fn other_version_is_rejected_and_logged() {
    let other = start_other_version();
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let mut connection = TcpStream::connect(("127.0.0.1", node.peer_port)).unwrap();
    let request = format!(
        "GET /raft/stream/message HTTP/1.1\r\nhost: raft\r\nconnection: close\r\nx-raft-version: 99\r\n\
         x-raft-cluster-id: 0000000000000007\r\nx-raft-peer-urls: {other}\r\n\r\n"
    );
    connection.write_all(request.as_bytes()).unwrap();
    let response = std::io::read_to_string(connection).unwrap();
    assert!(response.starts_with("HTTP/1.1 412") && response.contains("x-raft-rejection: version"), "{response}");
    node.wait_logged(&complaint_about(&other), 1);
}
