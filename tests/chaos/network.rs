//! Proxies between the members. Each member is reached through a proxy, which delays, cuts or
//! breaks connections according to the fault on the link at that moment.
//!
//! The proxy learns the sender of a connection from the headers that every peer connection starts
//! with. Discovery and join requests name no sender, so only the isolation of their receiver
//! affects them. `network_faults` sets the faults.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use crate::random::Random;
use crate::tools::run_command;

/// The direction from one member to another, by member ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Link {
    pub from: u64,
    pub to: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkFault {
    /// Data waits until the link is repaired, as if TCP retransmitted it. Neither end gets an
    /// error.
    Cut,
    /// Each chunk of data is delayed by this time.
    Slow(Duration),
    /// Data passes in chunks of 64 bytes with this pause between them.
    Trickle(Duration),
    /// This number of bytes passes each second.
    Narrow(u64),
    /// Each chunk of data breaks the connection with a probability of 1 in this number.
    Lossy(u64),
    /// A chunk of data above the MTU waits until the link is repaired, and so does all after it.
    LosesLarge,
    /// The kernel drops this percentage of the packets.
    Packets(u8),
}

pub type LinkFaults = BTreeMap<Link, LinkFault>;

/// The current faults. Different threads set the fields.
#[derive(Default)]
struct Faults {
    links: LinkFaults,
    isolated: Option<u64>,
    /// The original ID of each member that has replaced itself. Its proxy and links keep that ID.
    original_ids: BTreeMap<u64, u64>,
}

impl Faults {
    fn original_id(&self, id: u64) -> u64 {
        self.original_ids.get(&id).copied().unwrap_or(id)
    }

    fn get(&self, link: Link) -> Option<LinkFault> {
        let is_cut = self.isolated.is_some_and(|id| id == link.from || id == link.to);
        if is_cut { Some(LinkFault::Cut) } else { self.links.get(&link).copied() }
    }
}

const HEAD_BYTES_MAX: usize = 16 << 10;
/// A peer sends its headers immediately. Other connections are closed after this time.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
const MTU_BYTES: usize = 1400;
const TRICKLE_BYTES: usize = 64;
const NARROW_BYTES: usize = 4 << 10;

pub struct Network {
    link_faults: watch::Sender<Faults>,
    runtime: Runtime,
    seed: u64,
    filters_packets: bool,
}

impl Network {
    /// Packet filters need a private network namespace.
    pub fn new(seed: u64, filters_packets: bool) -> anyhow::Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        Ok(Network { link_faults: watch::Sender::new(Faults::default()), runtime, seed, filters_packets })
    }

    /// Starts a proxy at `port` for member `id`. Returns the address at which the member must
    /// listen; its port is `listen`.
    pub fn add_proxy(&self, id: u64, port: u16, listen: u16) -> anyhow::Result<SocketAddr> {
        let address = (Ipv4Addr::LOCALHOST, port);
        let listener = self.runtime.block_on(TcpListener::bind(address)).context("bind the port of a proxy")?;
        let (link_faults, seed, filters_packets) = (self.link_faults.subscribe(), self.seed, self.filters_packets);
        let at = |id| if filters_packets { callee(id) } else { Ipv4Addr::LOCALHOST };
        let listens = SocketAddr::from((at(id), listen));
        self.runtime.spawn(async move {
            for connection in 0.. {
                let Ok((stream, _)) = listener.accept().await else { continue };
                let link_state =
                    LinkState { link_faults: link_faults.clone(), random: Random::new(seed, (id << 32) + connection) };
                tokio::spawn(async move {
                    // Broken connections are intended, and both ends notice them.
                    connect(stream, id, listens, filters_packets, link_state).await.ok();
                });
            }
        });
        Ok(listens)
    }

    pub fn set(&self, link_faults: LinkFaults) -> anyhow::Result<()> {
        let original = |id| self.link_faults.borrow().original_id(id);
        let link_faults = link_faults
            .into_iter()
            .map(|(Link { from, to }, fault)| (Link { from: original(from), to: original(to) }, fault))
            .collect();
        if self.filters_packets {
            filter(&link_faults)?;
        }
        self.link_faults.send_modify(|faults| faults.links = link_faults);
        Ok(())
    }

    /// Cuts all links of a member, in addition to the other faults. `None` ends the isolation.
    pub fn isolate(&self, id: Option<u64>) {
        self.link_faults.send_modify(|faults| faults.isolated = id.map(|id| faults.original_id(id)));
    }

    /// Records that member `new` takes over the proxy of member `old`.
    pub fn renumber(&self, old: u64, new: u64) {
        self.link_faults.send_modify(|faults| {
            faults.original_ids.insert(new, faults.original_id(old));
        });
    }
}

/// Returns the source address of connections from a member, so that a packet filter can match its
/// packets.
fn caller(id: u64) -> Ipv4Addr {
    Ipv4Addr::new(127, 1, (id >> 8) as u8, id as u8)
}

/// Returns the address at which a member listens.
fn callee(id: u64) -> Ipv4Addr {
    Ipv4Addr::new(127, 2, (id >> 8) as u8, id as u8)
}

/// Sets the packet filter for the faulty links. It covers connections in both directions.
fn filter(link_faults: &LinkFaults) -> anyhow::Result<()> {
    let mut rules = String::from("table ip chaos\ndelete table ip chaos\ntable ip chaos {\n");
    rules.push_str("chain input { type filter hook input priority 0;\n");
    for (Link { from, to }, link) in link_faults {
        if let LinkFault::Packets(percent) = link {
            // nft rejects a number that `numgen` cannot produce, so the comparison is `<=` and not
            // `<`.
            let last = percent - 1;
            for (from, to) in [(caller(*from), callee(*to)), (callee(*from), caller(*to))] {
                let rule = format!("ip saddr {from} ip daddr {to} numgen random mod 100 <= {last} drop\n");
                rules.push_str(&rule);
            }
        }
    }
    rules.push_str("}\n}\n");
    run_command(Command::new("nft").arg(rules))
}

/// On a slow link, data passes in chunks with a pause after each.
struct Pace {
    bytes: usize,
    pause: Duration,
}

#[derive(Clone)]
struct LinkState {
    link_faults: watch::Receiver<Faults>,
    random: Random,
}

async fn connect(
    mut outer: TcpStream,
    to: u64,
    listens: SocketAddr,
    filters_packets: bool,
    link_state: LinkState,
) -> io::Result<()> {
    let (head, from) = timeout(HEAD_TIMEOUT, read_head(&mut outer)).await??;
    let from = link_state.link_faults.borrow().original_id(from);
    let mut outward = link_state.clone();
    // The fault also affects the connection attempt.
    outward.pass(Link { from, to }, 0).await?;
    let socket = TcpSocket::new_v4()?;
    if filters_packets {
        socket.bind((caller(from), 0).into())?;
    }
    let mut inner = socket.connect(listens).await?;
    inner.set_nodelay(true)?;
    outer.set_nodelay(true)?;
    inner.write_all(&head).await?;
    let (outer_reads, outer_writes) = outer.into_split();
    let (inner_reads, inner_writes) = inner.into_split();
    tokio::try_join!(
        pump(outer_reads, inner_writes, Link { from, to }, outward),
        pump(inner_reads, outer_writes, Link { from: to, to: from }, link_state),
    )?;
    Ok(())
}

/// Reads the headers of a connection. Returns them with the ID of the sender, or 0 if they name
/// none.
async fn read_head(outer: &mut TcpStream) -> io::Result<(Vec<u8>, u64)> {
    let mut head = Vec::new();
    while !head.windows(4).any(|end| end == b"\r\n\r\n") && head.len() < HEAD_BYTES_MAX {
        if outer.read_buf(&mut head).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    let text = String::from_utf8_lossy(&head).to_ascii_lowercase();
    let from = text.lines().find_map(|line| line.strip_prefix("x-raft-from:")?.trim().parse().ok());
    Ok((head, from.unwrap_or(0)))
}

async fn pump(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    link: Link,
    mut link_state: LinkState,
) -> io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        // A cut link also holds back the end of a connection, so the other side does not notice it.
        let read = from.read(&mut buffer).await;
        let pace = link_state.pass(link, *read.as_ref().unwrap_or(&0)).await?;
        let bytes = &buffer[..read?];
        if bytes.is_empty() {
            return to.shutdown().await;
        }
        match pace {
            None => to.write_all(bytes).await?,
            Some(pace) => {
                for chunk in bytes.chunks(pace.bytes) {
                    to.write_all(chunk).await?;
                    if link_state.pass(link, 0).await?.is_some() {
                        sleep_until(Instant::now() + pace.pause).await;
                    }
                }
            }
        }
    }
}

impl LinkState {
    /// Waits until this many bytes may pass. Returns the pace of a slow link, or an error if the
    /// connection breaks.
    async fn pass(&mut self, link: Link, bytes: usize) -> io::Result<Option<Pace>> {
        loop {
            let now = self.link_faults.borrow_and_update().get(link);
            match now {
                None | Some(LinkFault::Packets(_)) => return Ok(None),
                Some(LinkFault::Slow(delay)) => {
                    sleep_until(Instant::now() + delay).await;
                    return Ok(None);
                }
                Some(LinkFault::Trickle(pause)) => return Ok(Some(Pace { bytes: TRICKLE_BYTES, pause })),
                Some(LinkFault::Narrow(bytes_per_second)) => {
                    let pause = Duration::from_secs(NARROW_BYTES as u64) / bytes_per_second as u32;
                    return Ok(Some(Pace { bytes: NARROW_BYTES, pause }));
                }
                Some(LinkFault::Lossy(of)) if self.random.next().is_multiple_of(of) => {
                    return Err(io::ErrorKind::ConnectionReset.into());
                }
                Some(LinkFault::Lossy(_)) => return Ok(None),
                Some(LinkFault::LosesLarge) if bytes <= MTU_BYTES => return Ok(None),
                Some(LinkFault::Cut | LinkFault::LosesLarge) => {
                    self.link_faults.changed().await.map_err(|_| io::ErrorKind::ConnectionAborted)?;
                }
            }
        }
    }
}
