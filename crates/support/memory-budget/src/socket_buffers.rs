//! Bounds and measures a socket's kernel buffers, which count toward a cgroup's memory limit.
//!
//! The kernel keeps the unsent bytes of a closed socket for minutes, where the process can neither
//! measure nor discard them. So the server keeps a socket open until those bytes are delivered.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::net::{Shutdown, shutdown, sockopt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};
use tracing::debug;

/// A socket with at most this many unsent bytes closes without waiting for their delivery. The
/// socket itself uses about as much kernel memory.
const NEGLIGIBLE_BYTES_MAX: usize = 4 << 10;

/// How often a closing socket checks its send buffer. It has to poll, because the kernel does not
/// signal that the buffer is empty.
const DELIVERY_INTERVAL: Duration = Duration::from_millis(100);

/// Lets any thread measure the socket of a connection.
#[derive(Debug, Default)]
pub struct SocketBuffers(Mutex<SocketState>);

#[derive(Debug, Default)]
enum SocketState {
    /// The owner of the descriptor leaves this state before it closes the descriptor.
    Open(RawFd),
    /// The protocol has finished, but the peer has not received everything.
    Closing { socket: OwnedFd, write_timeout: Duration },
    #[default]
    Closed,
}

impl SocketState {
    #[expect(
        unsafe_code,
        reason = "tokio cannot share a stream's descriptor, and a duplicate would halve the connection limit"
    )]
    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        match self {
            // SAFETY: The descriptor is open in this state, which cannot change while it is
            // borrowed.
            SocketState::Open(socket) => Some(unsafe { BorrowedFd::borrow_raw(*socket) }),
            SocketState::Closing { socket, .. } => Some(socket.as_fd()),
            SocketState::Closed => None,
        }
    }
}

impl SocketBuffers {
    /// Starts to measure `stream`. Call [`SocketBuffers::release`] before dropping it.
    pub fn track(&self, stream: &TcpStream) {
        *self.0.lock() = SocketState::Open(stream.as_raw_fd());
    }

    /// Returns the memory of the receive buffer and the send buffer.
    pub fn sizes(&self) -> Sizes {
        self.0.lock().descriptor().map(measure).unwrap_or_default()
    }

    /// Returns whether the peer has yet to receive more than a few bytes.
    pub fn has_unsent(&self) -> bool {
        self.sizes().send_bytes > NEGLIGIBLE_BYTES_MAX
    }

    /// Stops measuring `stream`. If the stream has unsent bytes and was not reset, a duplicate of
    /// its descriptor stays open, so that `deliver` can wait for them.
    pub fn release(&self, stream: &TcpStream, write_timeout: Duration) -> io::Result<()> {
        let has_unsent = self.has_unsent();
        *self.0.lock() = SocketState::Closed;
        // `SO_LINGER` is set if `reset` was called.
        if has_unsent && sockopt::socket_linger(stream)?.is_none() {
            let socket = stream.as_fd().try_clone_to_owned()?;
            shutdown(&socket, Shutdown::Write)?;
            *self.0.lock() = SocketState::Closing { socket, write_timeout };
        }
        Ok(())
    }

    /// Waits until a released socket has delivered its bytes. Discards them if the peer reads
    /// nothing for the write timeout. `on_progress` gets the size of each delivered part.
    pub async fn deliver(&self, on_progress: impl Fn(usize)) {
        let SocketState::Closing { write_timeout, .. } = *self.0.lock() else { return };
        let mut left_bytes = self.sizes().send_bytes;
        let mut last_progress = Instant::now();
        while self.has_unsent() {
            let send_bytes = self.sizes().send_bytes;
            if send_bytes < left_bytes {
                on_progress(left_bytes - send_bytes);
                left_bytes = send_bytes;
                last_progress = Instant::now();
            } else if last_progress.elapsed() >= write_timeout {
                self.discard();
                break;
            }
            sleep(DELIVERY_INTERVAL).await;
        }
        *self.0.lock() = SocketState::Closed;
    }

    /// Resets the connection and frees its buffers now. This does not wait for the connection's
    /// task, which may not run for seconds under overload.
    pub fn discard(&self) {
        if let Some(socket) = self.0.lock().descriptor() {
            disconnect(socket);
        }
    }
}

/// Makes closing the socket discard its buffers. The peer sees an error instead of EOF.
pub fn reset(socket: impl AsFd) {
    if let Err(error) = sockopt::set_socket_linger(socket, Some(Duration::ZERO)) {
        debug!(%error, "cannot reset a connection");
    }
}

/// The memory of a socket's buffers, including the kernel's overhead for each packet.
#[derive(Debug, Default, Clone, Copy)]
pub struct Sizes {
    pub receive_bytes: usize,
    pub send_bytes: usize,
}

#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "SO_MEMINFO has no safe interface")]
fn measure(socket: BorrowedFd<'_>) -> Sizes {
    let socket = socket.as_raw_fd();
    let mut values = [0_u32; libc::SK_MEMINFO_WMEM_QUEUED as usize + 1];
    let mut len = size_of_val(&values) as libc::socklen_t;
    // SAFETY: The kernel writes at most `len` bytes, which is the size of `values`.
    let status = unsafe {
        libc::getsockopt(socket, libc::SOL_SOCKET, libc::SO_MEMINFO, values.as_mut_ptr().cast(), &raw mut len)
    };
    if status != 0 {
        tracing::trace!(error = %io::Error::last_os_error(), "cannot measure a socket");
    }
    Sizes {
        receive_bytes: values[libc::SK_MEMINFO_RMEM_ALLOC as usize] as usize,
        send_bytes: values[libc::SK_MEMINFO_WMEM_QUEUED as usize] as usize,
    }
}

/// Other systems do not count sockets toward the memory of a process.
#[cfg(not(target_os = "linux"))]
fn measure(_: BorrowedFd<'_>) -> Sizes {
    Sizes::default()
}

#[cfg(target_os = "linux")]
fn disconnect(socket: BorrowedFd<'_>) {
    // Connecting to `AF_UNSPEC` aborts a TCP connection, but leaves its descriptor open.
    if let Err(error) = rustix::net::connect_unspec(socket) {
        debug!(%error, "cannot disconnect a socket");
        reset(socket);
    }
}

/// Other systems free the buffers only when the socket is closed.
#[cfg(not(target_os = "linux"))]
fn disconnect(socket: BorrowedFd<'_>) {
    reset(socket);
}
