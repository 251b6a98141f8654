//! Discovers the cluster behind `--join URL`, and this machine's peer URL in it.

use std::net::{IpAddr, TcpListener};
use std::time::{Duration, Instant};

use raftkv_client::Client;
use raftkv_log::PeerUrl;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::advertise::host;
use crate::config::PEER_PORT_DEFAULT;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// How this machine and the cluster reach each other.
pub struct Discovered {
    /// The peer URLs of the members.
    pub others: Vec<PeerUrl>,
    pub own_urls: Vec<PeerUrl>,
}

/// Fetches the member list from the client URL `url`, and retries until it succeeds.
///
/// Unless it is `advertised`, this machine's peer URL uses the local address of that connection.
pub async fn discover(url: &PeerUrl, advertised: Option<Vec<PeerUrl>>) -> Discovered {
    let mut logged: Option<Instant> = None;
    loop {
        match try_discover(url, advertised.clone()).await {
            Ok(discovered) => {
                info!(%url, own = %discovered.own_urls[0], "joining the cluster");
                return discovered;
            }
            Err(why) => {
                if logged.is_none_or(|last| last.elapsed() >= LOG_INTERVAL) {
                    warn!("cannot join yet: {why}");
                    logged = Some(Instant::now());
                }
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

async fn try_discover(url: &PeerUrl, advertised: Option<Vec<PeerUrl>>) -> Result<Discovered, String> {
    let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(url.authority())).await;
    let connection = connected.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()));
    let connection = connection.map_err(|error| {
        format!(
            "cannot connect to {url} ({error}). If raftkv is running there, it may be listening on loopback only: restart \
             it with {}, which keeps its data",
            advertise_flag(url)
        )
    })?;
    let local = connection.local_addr().map_err(|error| error.to_string())?.ip();
    drop(connection);
    let client = Client::new(&url.to_string()).map_err(|error| error.to_string())?;
    let members = client.timeout(CONNECT_TIMEOUT).members_stale().await.map_err(|error| {
        format!("request to {url} failed: {error}; --join expects a member's client URL, with port 9121 by default")
    })?;
    let others = members.iter().flat_map(|member| &member.urls).filter_map(|url| PeerUrl::parse(url).ok());
    let others: Vec<PeerUrl> = others.collect();
    if !local.is_loopback() && others.iter().all(PeerUrl::is_loopback) {
        return Err(format!(
            "the cluster at {url} has only loopback peer URLs, which other machines cannot reach: restart that member \
             with {}, which keeps its data",
            advertise_flag(url)
        ));
    }
    let own_urls = advertised.unwrap_or_else(|| vec![own_url(local)]);
    Ok(Discovered { others, own_urls })
}

/// Returns the flag that makes the member at `url` reachable from other machines.
fn advertise_flag(url: &PeerUrl) -> String {
    format!("--advertise-peer http://{}:{PEER_PORT_DEFAULT}", url.host())
}

/// Returns this machine's URL. Members that share a machine need a port each.
fn own_url(local: IpAddr) -> PeerUrl {
    let is_free = |port: &u16| !local.is_loopback() || TcpListener::bind((local, *port)).is_ok();
    let port = (PEER_PORT_DEFAULT..PEER_PORT_DEFAULT + 100).find(is_free).unwrap_or(PEER_PORT_DEFAULT);
    PeerUrl::parse(&format!("http://{}:{port}", host(local))).expect("a host and a port make a URL")
}
