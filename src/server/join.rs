//! Finds the cluster that `--join URL` names, and this machine's address in it.

use std::net::{IpAddr, TcpListener};
use std::time::{Duration, Instant};

use raftkv_client::Client;
use raftkv_log::cluster::PeerUrl;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::describe::host;
use crate::config::PEER_PORT_DEFAULT;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time between two attempts, and between two log lines about them.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// How this machine and the cluster reach each other.
pub struct Found {
    /// The peer URLs of the members.
    pub others: Vec<PeerUrl>,
    pub own_urls: Vec<PeerUrl>,
}

/// Asks the member whose client port is at `url` for the others, until it answers.
///
/// This machine's URL has the address from which it has reached that member, unless the operator
/// advertises another one.
pub async fn find(url: &PeerUrl, advertised: Option<Vec<PeerUrl>>) -> Found {
    let mut logged: Option<Instant> = None;
    loop {
        match ask(url, advertised.clone()).await {
            Ok(found) => {
                info!(%url, own = %found.own_urls[0], "joining the cluster");
                return found;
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

async fn ask(url: &PeerUrl, advertised: Option<Vec<PeerUrl>>) -> Result<Found, String> {
    let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(url.authority())).await;
    let connection = connected.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()));
    let connection = connection.map_err(|error| {
        format!(
            "{url} does not answer ({error}). If raftkv runs there, it may serve its own machine only: start it again \
             with {}, which also works with the data that it has",
            remedy(url)
        )
    })?;
    let local = connection.local_addr().map_err(|error| error.to_string())?.ip();
    drop(connection);
    let client = Client::new(&url.to_string()).map_err(|error| error.to_string())?;
    let members = client.timeout(CONNECT_TIMEOUT).members_stale().await.map_err(|error| {
        format!("{url} answers: {error}; --join takes the URL for clients of a member, with port 9121 by default")
    })?;
    let others = members.iter().flat_map(|member| &member.urls).filter_map(|url| PeerUrl::parse(url).ok());
    let others: Vec<PeerUrl> = others.collect();
    if !local.is_loopback() && others.iter().all(PeerUrl::is_loopback) {
        return Err(format!(
            "the members of {url} have only URLs on loopback, which other machines do not reach: start the member \
             there again with {}, which also works with the data that it has",
            remedy(url)
        ));
    }
    let own_urls = advertised.unwrap_or_else(|| vec![own_url(local)]);
    Ok(Found { others, own_urls })
}

/// Returns the flag with which other machines reach the member at `url`.
fn remedy(url: &PeerUrl) -> String {
    format!("--advertise-peer http://{}:{PEER_PORT_DEFAULT}", url.host())
}

/// Returns this machine's URL. Members that share a machine need a port each.
fn own_url(local: IpAddr) -> PeerUrl {
    let is_free = |port: &u16| !local.is_loopback() || TcpListener::bind((local, *port)).is_ok();
    let port = (PEER_PORT_DEFAULT..PEER_PORT_DEFAULT + 100).find(is_free).unwrap_or(PEER_PORT_DEFAULT);
    PeerUrl::parse(&format!("http://{}:{port}", host(local))).expect("a host and a port make a URL")
}
