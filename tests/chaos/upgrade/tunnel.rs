//! Adds TLS to the connections of the chaos test's clients, as stunnel does.
//!
//! Their libraries are built without TLS, which keeps `cargo test` fast. A tunnel verifies the
//! member's certificate and has none itself, so each client must still authenticate.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use raftkv_client::ClientSettings;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::time::sleep;
use tokio_rustls::TlsConnector;

use crate::harness::free_port;
use crate::run::Endpoint;

const HOST: Ipv4Addr = Ipv4Addr::LOCALHOST;
/// The interval at which a tunnel checks whether its member is back.
const PROBE_PERIOD: Duration = Duration::from_millis(20);

pub struct Tunnels {
    tls: TlsConnector,
    runtime: Runtime,
}

impl Tunnels {
    pub fn new(settings: &ClientSettings) -> anyhow::Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        Ok(Tunnels { tls: Arc::new(settings.config()?).into(), runtime })
    }

    /// Returns plaintext ports that lead to the ports of a member.
    pub fn open(&self, member: Endpoint) -> Endpoint {
        let plain = Endpoint { id: member.id, port: free_port(), redis_port: free_port() };
        self.runtime.spawn(serve(self.tls.clone(), plain.port, member.port));
        self.runtime.spawn(serve(self.tls.clone(), plain.redis_port, member.redis_port));
        plain
    }
}

/// Listens only while the member does. A refused connection tells a client that its write was not
/// applied, whereas a closed one leaves the outcome unknown, which would weaken the history.
async fn serve(tls: TlsConnector, port: u16, member_port: u16) {
    loop {
        while TcpStream::connect((HOST, member_port)).await.is_err() {
            sleep(PROBE_PERIOD).await;
        }
        let listener = TcpListener::bind((HOST, port)).await.expect("bind the port of a tunnel");
        while let Ok((client, _)) = listener.accept().await
            && let Ok(member) = TcpStream::connect((HOST, member_port)).await
        {
            // An error closes the connection, which the client notices.
            tokio::spawn(forward(tls.clone(), client, member));
        }
    }
}

async fn forward(tls: TlsConnector, mut client: TcpStream, member: TcpStream) -> io::Result<()> {
    client.set_nodelay(true)?;
    member.set_nodelay(true)?;
    let mut member = tls.connect(HOST.into(), member).await?;
    copy_bidirectional(&mut client, &mut member).await?;
    Ok(())
}
