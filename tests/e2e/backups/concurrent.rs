//! Tests backups that overlap.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::thread;

use super::archive::schedule;
use super::wait_backup;
use crate::harness::Cluster;
use crate::shell::Shell;

#[test]
#[ignore = "slow"]
fn stalled_download_delays_only_other_downloads() {
    let mut cluster = Cluster::start(1);
    // The backup must not fit into the buffers of the member and the sockets.
    (0..16).for_each(|key| cluster.nodes[0].must_put(&format!("key-{key}"), vec![key; 1 << 20]));
    schedule(&mut cluster, &["--backup-interval=1s"]);
    let (shell, node) = (&Shell::new(&cluster), &cluster.nodes[0]);
    let mut stalled = TcpStream::connect(node.address()).unwrap();
    stalled.write_all(b"GET /v1/backup HTTP/1.1\r\nhost: localhost\r\n\r\n").unwrap();
    stalled.read_exact(&mut [0]).unwrap();

    thread::scope(|scope| {
        let commands = ["backup one", "backup other"].map(|line| scope.spawn(move || shell.must_run(line)));
        // The member would disconnect the stalled client only after 30 s.
        for value in ["first", "second"] {
            node.must_put("later", value);
            wait_backup(node);
        }
        assert!(commands.iter().all(|command| !command.is_finished()));
        drop(stalled);
    });
    assert!(!node.log().contains("scheduled backup failed"), "{}", node.log());
}
