//! `raftkv health`.

use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use raftkv_client::Client;
use raftkv_config::etcd::container::{EtcdProcess, HealthPort};
use raftkv_tls::ClientSettings;
use serde_json::json;

use super::{ClientCommand, CommandError, Printer, Result};
use crate::client::DEFAULT_ENDPOINT;
use crate::error::probe_failure;
use crate::security::read_secrets;

/// The timeout without `--timeout`. It is short, because a running member responds within 1 s, even
/// if it is not ready.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(3);

/// Check that each endpoint is ready to serve requests
///
/// Exits with 1 unless /readyz succeeds on all endpoints. Unlike `status`, it ignores other
/// members while a quorum remains, so it suits the health check of a container. Without --timeout, it
/// waits only 3s.
#[derive(Debug, Args)]
pub struct Health {
    /// Act as the health check of a container: if its member runs as etcd, check that member
    ///
    /// The check then uses the member's first http:// client URL, or else its metrics URL. Without
    /// either, it connects with TLS and the member's own certificate. The flag has no effect with
    /// other endpoints than the default.
    #[arg(long)]
    container: bool,

    #[arg(skip)]
    has_set_timeout: bool,
}

impl ClientCommand for Health {
    fn honor_timeout(&mut self) {
        self.has_set_timeout = true;
    }

    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let mut client = client.clone();
        if self.container
            && matches!(client.endpoints(), [only] if only.ends_with(DEFAULT_ENDPOINT))
            && let Some(member) = EtcdProcess::in_this_container()
        {
            client = client_for(&member)?;
        }
        if !self.has_set_timeout {
            client = client.timeout(TIMEOUT_DEFAULT);
        }
        let outcomes = join_all((0..client.endpoints().len()).map(|index| client.ready(index))).await;
        let mut problems = Vec::new();
        for (endpoint, outcome) in client.endpoints().iter().zip(outcomes) {
            let error = outcome.err().map(|error| probe_failure(&error));
            let row = json!({ "endpoint": endpoint, "ready": error.is_none(), "error": error });
            let plain = format!("{endpoint}\t{}", error.as_deref().unwrap_or("ready"));
            out.row(&row, &["endpoint", "ready", "error"], &plain)?;
            if error.is_some() {
                problems.push(format!("{endpoint} is not ready"));
            }
        }
        if problems.is_empty() { Ok(()) } else { Err(CommandError::Unhealthy(problems)) }
    }
}

/// Returns a client for the `/readyz` of a member that runs as etcd.
fn client_for(member: &EtcdProcess) -> Result<Client> {
    let secrets = read_secrets(member.secret_file().as_deref())?;
    let client = match member.health_port(secrets.is_some()).map_err(CommandError::Usage)? {
        HealthPort::Plain { address } => Client::new(&address)?,
        HealthPort::Tls { address, identity } => {
            Client::for_health_check(&address, &ClientSettings { secrets, identity, ca: None })?
        }
    };
    Ok(client)
}
