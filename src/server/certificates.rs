//! Loads the secret and the certificates, and keeps them current while the server runs.
//!
//! A *derived* certificate is one that the member issues to itself from the cluster secret. It is
//! renewed daily. To *publish* credentials is to pass them to the ports of this member.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use raftkv_base::blocking;
use raftkv_config::Config;
use raftkv_front_end::metrics::Metrics;
use raftkv_net::Tls;
use raftkv_store::Service;
use raftkv_store::verdict::ProblemKind;
use raftkv_tls::{Expiry, Keyring, MemberCredentials, PeerNames, Trigger};
use tokio::sync::watch;
use tracing::{error, info, warn};

use super::advertise;
use super::error::Error;

/// How often the files are read. Polling also works on network file systems and with symlinks. A
/// changed file takes effect at the second poll.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

const RENEWAL_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// Each renewal warns about a certificate that ends within this time.
const WARNING_PERIOD: Duration = RENEWAL_INTERVAL.saturating_mul(14);

/// The source of a server's [`Tls`]. Clones share the state.
#[derive(Clone)]
pub struct Reloader(Arc<Mutex<Publisher>>);

impl Reloader {
    /// Reads the files in the flags.
    pub async fn load(config: &Config, metrics: Arc<Metrics>) -> Result<(Self, Tls), Error> {
        let config = config.clone();
        blocking::run(move || Reloader::read(&config, metrics)).await
    }

    fn read(config: &Config, metrics: Arc<Metrics>) -> Result<(Self, Tls), Error> {
        let sources = config.tls.sources();
        let warning = sources.secret.as_ref().and_then(|secret| secret.warning());
        let peer_names = Arc::new(PeerNames::new(config.tls.peer_tls_name.clone().unwrap_or_default()));
        let drop_in = config.etcd.drop_in;
        let keyring =
            Keyring::load(sources, peer_names.clone())?.with_policy(config.tls.client_policy(drop_in.is_some()));
        if let Some(warning) = warning {
            warn!("{warning}");
        }
        let (sender, credentials) = watch::channel(Arc::default());
        let allows_plain = config.tls.allow_plain;
        let plain = metrics.plain_connections.clone();
        let hosts = advertise::hosts(config);
        let mut publisher = Publisher { keyring, hosts, sender, metrics, published_at: UNIX_EPOCH };
        publisher.publish()?;
        publisher.warn_about_expiry();

        let reloader = Reloader(Arc::new(Mutex::new(publisher)));
        let verifies_peer_address = drop_in.is_some_and(|drop_in| drop_in.verifies_peer_address);
        let peer_source = drop_in.and_then(|drop_in| drop_in.peer_source);
        Ok((reloader, Tls { credentials, allows_plain, peer_names, verifies_peer_address, peer_source, plain }))
    }

    /// Adds hosts to the derived certificate. A member knows its own URLs only after startup.
    pub async fn add_hosts(&self, hosts: BTreeSet<String>) -> Result<(), Error> {
        let add = move |publisher: &mut Publisher| {
            if hosts.is_subset(&publisher.hosts) {
                return Ok(());
            }
            publisher.hosts.extend(hosts);
            publisher.publish()
        };
        Ok(self.with(add).await?)
    }

    /// Looks for changed files every second.
    pub async fn keep_current(self) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            self.with(|publisher| publisher.refresh(Trigger::Poll)).await;
        }
    }

    /// Reads the files now.
    pub async fn reload(self) {
        self.with(|publisher| publisher.refresh(Trigger::Signal)).await;
    }

    /// Runs `work` on another thread, because a file system may hang.
    async fn with<T: Send + 'static>(&self, work: impl FnOnce(&mut Publisher) -> T + Send + 'static) -> T {
        let publisher = self.0.clone();
        blocking::run(move || work(&mut publisher.lock())).await
    }
}

/// Reports this member's expired certificates in the verdict. Open connections outlast a certificate,
/// so nothing else would show the fault before the next one breaks.
pub async fn report_expired(tls: Tls, service: Service) {
    let id = service.id();
    let problem = |expiry: &Expiry| {
        // An expired CA still verifies, and may be left over in a bundle.
        if expiry.certificate.ends_with("-ca") || SystemTime::now() < end_of(expiry) {
            return None;
        }
        let end = humantime::format_rfc3339_seconds(end_of(expiry));
        let cause = format!("the {} certificate of member {id} expired at {end}", expiry.certificate);
        let action = "replace its file before a connection breaks. The member needs no restart";
        Some(ProblemKind::CertificateExpired.problem(Some(id), cause, action))
    };
    loop {
        let problems = tls.credentials.borrow().expiries.iter().filter_map(problem).collect();
        service.report_problems("certificates", problems);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn end_of(expiry: &Expiry) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(expiry.unix_seconds.try_into().unwrap_or(0))
}

/// Builds credentials, and passes them to the ports.
struct Publisher {
    keyring: Keyring,
    /// The hosts that the derived certificate names.
    hosts: BTreeSet<String>,
    sender: watch::Sender<Arc<MemberCredentials>>,
    metrics: Arc<Metrics>,
    published_at: SystemTime,
}

impl Publisher {
    /// Reads the files again. Publishes new credentials if one has changed, or if the renewal is
    /// due.
    fn refresh(&mut self, trigger: Trigger) {
        let reload = self.keyring.reload(trigger);
        for error in reload.new_errors {
            warn!("{error}; the previous content stays in use");
        }
        let is_due = match self.published_at.elapsed() {
            Ok(age) => age >= RENEWAL_INTERVAL,
            // The wall clock was set back, so the derived certificates may not be valid yet.
            Err(_) => true,
        };
        if !reload.has_changed && !is_due {
            return;
        }
        match self.publish() {
            Ok(()) if reload.has_changed => {
                info!(secrets = ?self.sender.borrow().fingerprints, "reloaded the secret and the certificates");
            }
            Ok(()) => info!("refreshed the certificates"),
            Err(error) => error!(%error, "cannot renew the certificates; the previous ones stay in use"),
        }
        self.warn_about_expiry();
    }

    fn publish(&mut self) -> Result<(), raftkv_tls::Error> {
        let credentials = self.keyring.credentials(&self.hosts)?;
        for expiry in &credentials.expiries {
            self.metrics.record_expiry(expiry.certificate, expiry.unix_seconds);
        }
        self.sender.send_replace(Arc::new(credentials));
        self.published_at = SystemTime::now();
        Ok(())
    }

    fn warn_about_expiry(&self) {
        for expiry in &self.sender.borrow().expiries {
            let end = end_of(expiry);
            let verb = match end.duration_since(SystemTime::now()) {
                Ok(left) if left > WARNING_PERIOD => continue,
                Ok(_) => "expires",
                Err(_) => "expired",
            };
            let end = humantime::format_rfc3339_seconds(end);
            warn!("the {} certificate {verb} at {end}; replace its file", expiry.certificate);
        }
    }
}

#[cfg(test)]
mod tests {
    use raftkv_tls::{Secret, SecretSource, Sources};

    use super::*;

    #[test]
    fn certificate_is_renewed_when_its_day_is_over() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, Secret::generate().unwrap().to_string()).unwrap();
        let sources = Sources { secret: Some(SecretSource::File(file.path().into())), ..Sources::default() };
        let keyring = Keyring::load(sources, Arc::default()).unwrap();
        let (sender, mut credentials) = watch::channel(Arc::default());
        let now = SystemTime::now();
        let mut publisher =
            Publisher { keyring, hosts: BTreeSet::new(), sender, metrics: Arc::default(), published_at: now };
        for (published_at, is_renewed) in
            [(now - RENEWAL_INTERVAL / 2, false), (now - RENEWAL_INTERVAL, true), (now + RENEWAL_INTERVAL, true)]
        {
            publisher.published_at = published_at;
            publisher.refresh(Trigger::Poll);
            assert_eq!(credentials.borrow_and_update().has_changed(), is_renewed, "{published_at:?}");
        }
    }
}
