//! The addresses of the members, and the proxies through which they reach each other.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raftkv_client::{Client, Position};
use tokio::io::{AsyncBufReadExt, BufReader, copy, sink};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::IDS;
use super::faults::InjectedFaults;
use crate::language::ProcessState;

/// The sender ID for a request that does not name its sender, such as a discovery request. No
/// member has this ID, so no fault is injected for it.
const ANONYMOUS: u64 = 0;

/// How long a member may take to accept a connection, or to report its status.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A listening port, which closes when this is dropped.
pub type OpenPort = AbortOnDropHandle<()>;

pub struct Network {
    /// The address of the demo's web console.
    pub console: SocketAddr,
    addresses: Vec<DemoAddresses>,
    faults: watch::Sender<InjectedFaults>,
}

pub struct DemoAddresses {
    pub client: SocketAddr,
    pub redis: SocketAddr,
    /// The address in `--cluster`. The demo listens there, and relays to `peer`.
    pub proxy: SocketAddr,
    pub peer: SocketAddr,
}

impl Network {
    /// Chooses the ports. Member 1 gets the defaults of `raftkv` and `redis-cli` if they are free.
    pub fn new() -> io::Result<Self> {
        // The listeners stay open until all ports are chosen, so that they differ.
        let mut listeners = Vec::new();
        let mut choose = |port: u64| {
            let listener =
                TcpListener::bind(format!("127.0.0.1:{port}")).or_else(|_| TcpListener::bind("127.0.0.1:0"))?;
            let address = listener.local_addr();
            listeners.push(listener);
            address
        };
        let mut addresses = Vec::new();
        for id in IDS {
            addresses.push(DemoAddresses {
                client: choose(9120 + id)?,
                redis: choose(6378 + id)?,
                proxy: choose(9130 + id)?,
                peer: choose(9140 + id)?,
            });
        }
        Ok(Network { console: choose(9120)?, addresses, faults: watch::Sender::default() })
    }

    pub fn addresses(&self, id: u64) -> &DemoAddresses {
        &self.addresses[id as usize - 1]
    }

    pub fn url(&self, id: u64) -> String {
        format!("http://{}", self.addresses(id).client)
    }

    pub fn faults(&self) -> InjectedFaults {
        self.faults.borrow().clone()
    }

    pub fn change(&self, change: impl FnOnce(&mut InjectedFaults)) {
        self.faults.send_modify(change);
    }

    /// Waits until a condition on the faults holds.
    pub async fn until(&self, condition: impl Fn() -> bool) {
        let mut changes = self.faults.subscribe();
        while !condition() {
            changes.changed().await.expect("this network holds the sender");
        }
    }

    /// Returns the IDs of the members that can respond to clients.
    pub fn running(&self) -> impl Iterator<Item = u64> {
        IDS.into_iter().filter(|id| self.faults().process(*id) == ProcessState::Running)
    }

    /// Returns the role, the term and the log position of each running member. It asks on the
    /// client port, which no partition affects.
    pub async fn positions(&self) -> BTreeMap<u64, Position> {
        let requests = self.running().map(|id| async move {
            let client = Client::new(&self.url(id)).ok()?.timeout(TIMEOUT);
            let status = tokio::select! {
                // The index 0 selects this client's only endpoint.
                status = client.status_at(0) => status.ok()?,
                () = self.until(|| self.faults().process(id) != ProcessState::Running) => return None,
            };
            Some((id, status.node.position))
        });
        join_all(requests).await.into_iter().flatten().collect()
    }

    /// Relays a connection to the peer port of the member `to`, unless a partition is in the way.
    pub async fn relay(self: Arc<Self>, inbound: TcpStream, to: u64) -> io::Result<()> {
        let (requests, mut client) = inbound.into_split();
        let mut requests = BufReader::new(requests);
        // A member sends the HTTP head in one write, so the first read has the sender's ID.
        let head = String::from_utf8_lossy(requests.fill_buf().await?);
        let from = head.lines().find_map(|line| line.strip_prefix("x-raft-from: ")?.parse().ok()).unwrap_or(ANONYMOUS);
        let is_blocked = || self.faults().partitions.blocks(from, to);

        let outbound = timeout(TIMEOUT, TcpStream::connect(self.addresses(to).peer)).await??;
        outbound.set_nodelay(true)?;
        let (mut responses, mut server) = outbound.into_split();
        // When one side closes, close the other, too. A frozen member would never close its side.
        tokio::select! {
            biased;
            () = self.until(is_blocked) => {}
            copied = copy(&mut responses, &mut client) => return copied.map(drop),
            copied = copy(&mut requests, &mut server) => return copied.map(drop),
        }
        // A partition is silent: both sockets stay open, and nothing arrives. The connection has
        // lost data, so it closes when the partition ends.
        tokio::select! {
            () = self.until(|| !is_blocked()) => Ok(()),
            discarded = async { copy(&mut requests, &mut sink()).await } => discarded.map(drop),
        }
    }
}

/// Serves each connection in a task of its own. An error closes only that connection.
pub async fn listen<F>(address: SocketAddr, serve: impl Fn(TcpStream) -> F + Send + 'static) -> io::Result<OpenPort>
where
    F: Future<Output: Send> + Send + 'static,
{
    let listener = raftkv_net::bind(&address.to_string()).await?;
    Ok(AbortOnDropHandle::new(tokio::spawn(async move {
        loop {
            match accept(&listener).await {
                Ok(socket) => drop(tokio::spawn(serve(socket))),
                // For example, the process has no free file descriptor until a connection closes.
                Err(_) => sleep(raftkv_net::RETRY_INTERVAL).await,
            }
        }
    })))
}

async fn accept(listener: &tokio::net::TcpListener) -> io::Result<TcpStream> {
    let (socket, _) = listener.accept().await?;
    socket.set_nodelay(true)?;
    Ok(socket)
}
