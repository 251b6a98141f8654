//! Loads the secret and the certificates, and keeps them current while the server runs.
//!
//! A *derived* certificate is one that the member issues to itself from the cluster secret. It is
//! renewed daily. To *publish* credentials is to pass them to the ports of this member.

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use raftkv_base::blocking;
use raftkv_config::Config;
use raftkv_diagnosis::{ClusterProblem, ProblemKind};
use raftkv_front_end::metrics::Metrics;
use raftkv_log::MemberId;
use raftkv_net::Tls;
use raftkv_store::Service;
use raftkv_tls::{CertificateExpiry, Keyring, MemberCredentials, PeerNames, Trigger};
use tokio::sync::watch;
use tracing::{error, info, warn};

use super::advertise;
use super::error::Error;

/// How often the files are read. Polling also works on network file systems and with symlinks. A
/// changed file takes effect at the second poll.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

const RENEWAL_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// Each renewal warns about a certificate that expires within this time.
const WARNING_PERIOD: Duration = RENEWAL_INTERVAL.saturating_mul(14);

/// A short-lived certificate is a problem only in the last sixth of its lifetime. Tools such as
/// cert-manager renew it when a third is left.
const LIFETIME_DIVISOR: u64 = 6;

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
        let mut publisher = Publisher {
            keyring,
            hosts,
            sender,
            metrics,
            published_at: UNIX_EPOCH,
            failures: Vec::new(),
            service: None,
        };
        publisher.publish()?;
        publisher.warn_about_expiry();

        let reloader = Reloader(Arc::new(Mutex::new(publisher)));
        let verifies_peer_address = drop_in.is_some_and(|drop_in| drop_in.verifies_peer_address);
        let peer_source = drop_in.and_then(|drop_in| drop_in.peer_source);
        let tls =
            Tls { credentials, allows_plain, peer_names, verifies_peer_address, peer_source, plain, ..Tls::default() };
        Ok((reloader, tls))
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

    /// Looks for changed files and for problems every second.
    pub async fn keep_current(self) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            self.with(|publisher| {
                publisher.refresh(Trigger::Poll);
                publisher.report_problems();
            })
            .await;
        }
    }

    /// Starts to report certificate problems to `service`, so that `raftkv status` shows them. Open
    /// connections keep working after a certificate expires or its file breaks, so the fault would
    /// otherwise stay hidden until the next restart.
    pub async fn report_to(self, service: Service) {
        self.with(|publisher| {
            publisher.service = Some(service);
            publisher.report_problems();
        })
        .await;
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

/// Returns a problem if this certificate of member `id` has expired or expires soon.
fn expiry_problem(id: MemberId, expiry: &CertificateExpiry, now: SystemTime) -> Option<ClusterProblem> {
    // An expired CA still verifies, and may be left over in a bundle.
    if expiry.certificate.ends_with("-ca") {
        return None;
    }
    let period = WARNING_PERIOD.min(Duration::from_secs(expiry.lifetime_seconds / LIFETIME_DIVISOR));
    let (kind, verb) = match expires_at(expiry).duration_since(now) {
        Ok(left) if left > period => return None,
        Ok(_) => (ProblemKind::CertificateExpiring, "expires"),
        Err(_) => (ProblemKind::CertificateExpired, "expired"),
    };
    let end = humantime::format_rfc3339_seconds(expires_at(expiry));
    let cause = format!("the {} certificate of member {id} {verb} at {end}", expiry.certificate);
    Some(kind.problem(Some(id), cause, "replace its file now. The member needs no restart"))
}

fn expires_at(expiry: &CertificateExpiry) -> SystemTime {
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
    /// The errors of the last refresh.
    failures: Vec<String>,
    /// Receives the problems, once the store has started.
    service: Option<Service>,
}

impl Publisher {
    /// Reads the files again. Publishes new credentials if one has changed, or if the renewal is
    /// due.
    fn refresh(&mut self, trigger: Trigger) {
        let reload = self.keyring.reload(trigger);
        let known_failures = mem::replace(&mut self.failures, reload.failures);
        for error in reload.new_errors {
            warn!("{error}; still using the previously loaded version");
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
            Err(error) => {
                if !known_failures.contains(&error.to_string()) {
                    error!(%error, "cannot renew the certificates; retrying, and the previous ones stay in use");
                }
                self.failures.push(error.to_string());
                // The renewal stays due until it succeeds.
                self.published_at = UNIX_EPOCH;
                return;
            }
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

    fn report_problems(&self) {
        let Some(service) = &self.service else { return };
        let id = service.id();
        let expiries = &self.sender.borrow().expiries;
        let mut problems =
            Vec::from_iter(expiries.iter().filter_map(|expiry| expiry_problem(id, expiry, SystemTime::now())));
        if !self.failures.is_empty() {
            let cause = format!("member {id} cannot reload its secret or certificates: {}", self.failures.join("; "));
            let action = "correct the file's content, owner or mode. Until then, do not restart the member";
            problems.push(ProblemKind::TlsReloadFailing.problem(Some(id), cause, action));
        }
        service.report_problems("certificates", problems);
    }

    fn warn_about_expiry(&self) {
        for expiry in &self.sender.borrow().expiries {
            let end = expires_at(expiry);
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
    use raftkv_tls::{Secret, SecretSource, TlsSources};

    use super::*;

    #[test]
    fn expiry_is_a_problem_once_renewal_is_overdue() {
        const DAY: u64 = 24 * 3600;
        for (certificate, lifetime_days, day, expected) in [
            ("peer", 365, 350, None),
            ("peer", 365, 352, Some("CertificateExpiring")),
            ("peer", 365, 366, Some("CertificateExpired")),
            ("peer", 12, 9, None),
            ("peer", 12, 11, Some("CertificateExpiring")),
            ("peer-ca", 365, 366, None),
        ] {
            let lifetime_seconds = lifetime_days * DAY;
            let expiry = CertificateExpiry { certificate, unix_seconds: lifetime_seconds as i64, lifetime_seconds };
            let problem = expiry_problem(MemberId(1), &expiry, UNIX_EPOCH + Duration::from_secs(day * DAY));
            assert_eq!(problem.map(|problem| problem.name).as_deref(), expected, "day {day} of {lifetime_days}");
        }
    }

    #[test]
    fn certificate_is_renewed_when_its_day_is_over() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, Secret::generate().unwrap().to_string()).unwrap();
        let sources = TlsSources { secret: Some(SecretSource::File(file.path().into())), ..TlsSources::default() };
        let keyring = Keyring::load(sources, Arc::default()).unwrap();
        let (sender, mut credentials) = watch::channel(Arc::default());
        let now = SystemTime::now();
        let mut publisher = Publisher {
            keyring,
            hosts: BTreeSet::new(),
            sender,
            metrics: Arc::default(),
            published_at: now,
            failures: Vec::new(),
            service: None,
        };
        for (published_at, is_renewed) in
            [(now - RENEWAL_INTERVAL / 2, false), (now - RENEWAL_INTERVAL, true), (now + RENEWAL_INTERVAL, true)]
        {
            publisher.published_at = published_at;
            publisher.refresh(Trigger::Poll);
            assert_eq!(credentials.borrow_and_update().has_changed(), is_renewed, "{published_at:?}");
        }
    }
}
