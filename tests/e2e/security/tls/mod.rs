//! TLS on all ports, with a cluster secret and with certificate files.

pub mod certificates;
pub mod client;
mod reload;
mod secret;
mod unauthenticated;

use std::path::PathBuf;

use raftkv_tls::{ClientSettings, Secret, Secrets};

use self::client::Https;
use crate::harness::{Cluster, Node, write_private};

/// Members that share a secret, each with a file of its own.
struct TlsCluster {
    cluster: Cluster,
    secret: Secret,
    root: Https,
}

impl TlsCluster {
    /// Returns members that are not started. Their `--cluster` has `https://` URLs.
    fn new(count: usize, flags: &[&str]) -> Self {
        let (mut cluster, secret) = (Cluster::new(count), Secret::generate().unwrap());
        let urls = peer_urls(&cluster).join(",");
        for node in &mut cluster.nodes {
            node.set_cluster(&urls);
            give_secret(node, &secret, flags);
        }
        TlsCluster { cluster, root: root(&[&secret]), secret }
    }

    fn start(count: usize, flags: &[&str]) -> Self {
        let mut secured = TlsCluster::new(count, flags);
        secured.cluster.nodes.iter_mut().for_each(Node::start);
        secured.cluster.nodes.iter().for_each(|node| secured.root.wait_ready(node));
        secured
    }
}

fn peer_urls(cluster: &Cluster) -> Vec<String> {
    cluster.nodes.iter().map(|node| node.url().replace("http:", "https:")).collect()
}

/// Returns a client that trusts all `secrets`, and logs in with the first.
fn root(secrets: &[&Secret]) -> Https {
    Https::new(ClientSettings { secrets: Some(Secrets::parse(&lines(secrets), "").unwrap()), ..Default::default() })
}

fn lines(secrets: &[&Secret]) -> String {
    secrets.iter().map(|secret| format!("{secret}\n")).collect()
}

fn secret_file(node: &Node) -> PathBuf {
    node.dir.with_extension("secret")
}

/// Sets the secret and the other flags for the next start.
fn give_secret(node: &mut Node, secret: &Secret, flags: &[&str]) {
    write_private(&secret_file(node), &lines(&[secret]));
    let flag = format!("--secret-file={}", secret_file(node).display());
    node.set_flags(&[&[&*flag], flags].concat());
}
