//! Keeps a member from serving without TLS by accident.
//!
//! A *protection* is TLS between members, TLS for clients, or a client CA. The file `secured` in
//! the data directory lists those that the member has used. If an operator later drops the secret
//! from a systemd unit, the member refuses to start instead of accepting unauthenticated clients.
//!
//! The file also tells when a store with data first gets a secret, and must enable authentication.
//! It then has an additional line until that is done, so that a crash in between loses nothing.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use raftkv_base::blocking;
use raftkv_config::Config;
use raftkv_data_dir::member_directory::SECURED;
use raftkv_log::internal::ApplicationFiles;
use raftkv_log::{DiskError, PeerUrl, Prepared};
use raftkv_net::{Port, Tls};
use raftkv_store::settings::ACCEPTS_PLAINTEXT;
use raftkv_store::{Service, Store};
use tokio::time::interval;
use tracing::{info, warn};

use super::error::Error;
use super::listen::Ports;

const AUTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The line that says that the member has yet to enable authentication.
const AUTH_PENDING: &str = "enable-auth\n";

/// The protections of this start, and those that the data directory records.
pub struct Protections {
    /// The content of the file: one line for each protection.
    recorded: String,
    /// The content that this start writes.
    next: String,
    /// Whether this start has a secret and rejects plaintext.
    wants_auth: bool,
}

/// The duty to enable authentication in a store that had no TLS before.
pub struct PendingAuth {
    files: ApplicationFiles,
    /// The content of the file afterwards.
    next: String,
}

impl PendingAuth {
    /// Enables authentication once no voter accepts plaintext.
    pub async fn run(self, service: Service) {
        let record = async move {
            if let Err(error) = self.files.write(SECURED, self.next.into_bytes()).await {
                warn!(%error, "cannot record that authentication was enabled, so the next start will enable it again");
            }
        };
        service.secure_store(record).await;
    }
}

impl Protections {
    /// Fails if the flags lack a protection that the member has had, unless they allow plain text.
    pub async fn check(config: &Config, store_dir: &Path, tls: &Tls) -> Result<Self, Error> {
        let path = store_dir.join(SECURED);
        let file = path.clone();
        let recorded = match blocking::run(move || fs::read_to_string(file)).await {
            // Nothing is recorded. If the path is not a directory, the log reports that later.
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                String::new()
            }
            read => read.map_err(|source| Error::RecordFile(DiskError { operation: "read", path, source }))?,
        };
        let mut next = String::new();
        for (token, name, is_on) in [
            ("peer-tls", "TLS between members", tls.secures(Port::Peer)),
            ("client-tls", "TLS for clients", tls.secures(Port::Client)),
            ("client-ca", "a CA for clients", config.has_client_ca()),
        ] {
            let was_on = recorded.lines().any(|line| line == token);
            if was_on && !is_on && !tls.allows_plain {
                return Err(Error::Usage(format!(
                    "the data directory {} was last used with {name}, which is now off; add --secret-file or the \
                     certificate flags again. To turn it off on purpose, start once with --allow-plain",
                    config.data_dir().display()
                )));
            }
            // With --allow-plain, a new protection is not recorded yet, so it can be rolled back.
            if is_on && (was_on || !tls.allows_plain) {
                next += &format!("{token}\n");
            }
        }
        Ok(Protections { recorded, next, wants_auth: wants_auth(config) })
    }

    /// Updates the file in the data directory that the `log` has opened.
    ///
    /// A member that joins or heals gets a [`PendingAuth`] only if a voter still accepts plaintext.
    /// A cluster that already requires TLS may have authentication off on purpose.
    pub async fn record(self, log: &mut Prepared<Store>) -> Result<Option<PendingAuth>, Error> {
        let gets_secret = self.recorded.is_empty() && self.wants_auth;
        let may_be_unsecured = log.has_resumed() || log.setting_before_join(ACCEPTS_PLAINTEXT) == Some(1);
        let is_pending = may_be_unsecured && (gets_secret || self.recorded.contains(AUTH_PENDING));
        let content = self.next.clone() + if is_pending { AUTH_PENDING } else { "" };
        if content != self.recorded {
            log.write_file(SECURED, content.into_bytes()).await.map_err(Error::RecordFile)?;
            info!(
                protections = ?Vec::from_iter(self.next.lines()),
                "recorded the TLS settings in the data directory; turning one off will require --allow-plain"
            );
        }
        Ok((is_pending && self.wants_auth).then(|| PendingAuth { files: log.files(), next: self.next }))
    }
}

/// Returns whether the member enables authentication by itself. With `--allow-plain`, the operator is
/// securing a running cluster, whose clients have no credentials yet.
pub fn wants_auth(config: &Config) -> bool {
    config.has_secret() && config.requires_certificate()
}

/// Tells the operator who can reach this member, and warns about each protection that is missing.
pub fn warn_about_exposure(
    config: &Config,
    tls: &Tls,
    ports: &Ports,
    own_urls: &[PeerUrl],
    service: &Service,
) -> io::Result<()> {
    // The client port may get its address on the network later.
    let follows_peer_url = config.listen.is_none() && !own_urls.iter().all(PeerUrl::is_loopback);
    let is_client_local = is_local(&ports.addresses()?) && !follows_peer_url;
    warn_if_plain(config, tls, is_client_local, own_urls);
    let http = ports.http_addresses()?;
    if config.listen.is_none() && is_local(&http) && !follows_peer_url && !config.temporary {
        let port = http[0].port();
        info!("serving clients on this machine only; use --listen 0.0.0.0:{port} for remote clients or in a container");
    }
    let is_plain_local = is_local(&ports.plain_addresses()?);
    if !is_plain_local {
        warn!("--listen-plain lets anyone on its network connect without TLS or a certificate");
    }
    // Only authentication protects a port that other machines can use without a certificate.
    if !is_plain_local || (!is_client_local && !config.requires_certificate()) {
        tokio::spawn(warn_while_open(service.clone()));
    }
    Ok(())
}

/// Returns whether only this machine can reach these addresses.
fn is_local(addresses: &[SocketAddr]) -> bool {
    addresses.iter().all(|address| address.ip().to_canonical().is_loopback())
}

/// Warns at the start if authentication is off, and each time that it is turned off.
async fn warn_while_open(service: Service) {
    let mut checks = interval(AUTH_CHECK_INTERVAL);
    // The log that this member replays may begin with authentication off.
    while service.caught_up().await.is_err() {
        checks.tick().await;
    }
    let mut was_enabled = true;
    loop {
        let is_enabled = service.is_auth_enabled();
        if was_enabled && !is_enabled {
            warn!(
                "authentication is off, so anyone on the network can read and write all keys; run `raftkv auth \
                 enable`, or see --secret-file"
            );
        }
        was_enabled = is_enabled;
        checks.tick().await;
    }
}

/// Warns if other machines can reach a port that takes plain text.
fn warn_if_plain(config: &Config, tls: &Tls, is_client_local: bool, own_urls: &[PeerUrl]) {
    // Only the host matters. The port may be 0, which no URL has.
    let is_loopback =
        |(host, _): (&str, &str)| PeerUrl::parse(&format!("http://{host}:1")).is_ok_and(|url| url.is_loopback());
    let is_peer_local = match &config.listen_peer {
        Some(addresses) => addresses.iter().all(|address| address.rsplit_once(':').is_some_and(is_loopback)),
        None => own_urls.iter().all(PeerUrl::is_loopback),
    };
    if tls.allows_plain {
        warn!("--allow-plain lets anyone connect without TLS; remove it once all members and clients use TLS");
    }
    for (port, is_local, name, risk) in [
        (Port::Peer, is_peer_local, "peer", "can take over the cluster"),
        (Port::Client, is_client_local, "client", "can read and alter the traffic"),
    ] {
        if !is_local && !tls.secures(port) {
            warn!("the {name} port has no TLS, so anyone on its network {risk}; see --secret-file");
        }
    }
}
