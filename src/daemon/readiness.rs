//! Tells the user that the member is ready, and what to type next.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use raftkv_base::message::quote;
use tokio::time::timeout;
use tracing::{info, warn};

use crate::{Config, Server};

/// The message that etcd logs when it is ready. Start scripts and test harnesses wait for this
/// exact text.
const READY: &str = "ready to serve client requests";

/// How long a member waits for its first leader before it explains the wait.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Logs a line once the member is ready. Before that, warns if the cluster is slow to elect a
/// leader.
pub async fn log(server: &Server, config: &Config) -> Infallible {
    let mut leadership = server.watch_leadership();
    if timeout(LEADER_TIMEOUT, leadership.wait_for(|leadership| leadership.leader.is_some())).await.is_err() {
        // A default directory may be left over from another command.
        let alternative = match config.data_dir {
            None => ", or add --data-dir with a new directory if that cluster is obsolete",
            Some(_) => "",
        };
        let data_dir = server.data_dir().display();
        warn!("not ready: the cluster in {data_dir} has no leader. Start its other members{alternative}");
    }

    if server.ready().await.is_ok() {
        let url = &server.addresses().client_url;
        match config.etcd.drop_in {
            Some(_) => info!("{READY}"),
            None => info!("{READY} and the web console at {url}; try: {}", first_command(server)),
        }
    }
    pending().await
}

/// Returns a command that works at this member without credentials.
fn first_command(server: &Server) -> String {
    let url = &server.addresses().client_url;
    let at = |path: &str| quote(format!("{url}/{path}"));
    if url.starts_with("https://") {
        format!("curl --insecure {}", at("readyz"))
    } else if server.is_auth_enabled() {
        format!("curl {}", at("readyz"))
    } else {
        format!("curl {} -XPUT -d hello", at("my-key"))
    }
}
