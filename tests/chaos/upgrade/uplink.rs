//! A proxy in front of a member's peer port, which can slow down what the member sends.
//!
//! A member's messages are the responses to its peers' requests, so they all pass its own proxy.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use crate::harness::free_port;

const HOST: Ipv4Addr = Ipv4Addr::LOCALHOST;
/// The bandwidth of each connection while the link is narrow.
const NARROW_BYTES_PER_SECOND: f64 = 1e6;

pub struct Uplink {
    /// The port in the member's peer URL.
    pub port: u16,
    /// The port on which the member listens.
    pub member_port: u16,
    is_narrow: Arc<AtomicBool>,
}

impl Uplink {
    pub fn open() -> Self {
        let (port, member_port) = (free_port(), free_port());
        let uplink = Uplink { port, member_port, is_narrow: Arc::default() };
        let is_narrow = uplink.is_narrow.clone();
        let listener = TcpListener::bind((HOST, port)).expect("bind the port of an uplink");
        thread::spawn(move || {
            for peer in listener.incoming().flatten() {
                let is_narrow = is_narrow.clone();
                // An error closes the connection, which the peer notices.
                thread::spawn(move || forward(&peer, member_port, &is_narrow));
            }
        });
        uplink
    }

    pub fn set_narrow(&self, is_narrow: bool) {
        self.is_narrow.store(is_narrow, Ordering::Relaxed);
    }
}

fn forward(peer: &TcpStream, member_port: u16, is_narrow: &AtomicBool) -> io::Result<()> {
    let member = &TcpStream::connect((HOST, member_port))?;
    peer.set_nodelay(true)?;
    member.set_nodelay(true)?;
    thread::scope(|scope| {
        scope.spawn(|| copy(peer, member, &AtomicBool::new(false)));
        copy(member, peer, is_narrow)
    })
}

/// Copies until either end fails or closes. Closing `to` then ends the other direction.
fn copy(mut from: &TcpStream, mut to: &TcpStream, is_narrow: &AtomicBool) -> io::Result<()> {
    let mut buffer = [0; 16 << 10];
    while let Ok(bytes @ 1..) = from.read(&mut buffer)
        && to.write_all(&buffer[..bytes]).is_ok()
    {
        if is_narrow.load(Ordering::Relaxed) {
            thread::sleep(Duration::from_secs_f64(bytes as f64 / NARROW_BYTES_PER_SECOND));
        }
    }
    to.shutdown(Shutdown::Both)
}
