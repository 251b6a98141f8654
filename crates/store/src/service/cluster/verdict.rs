//! Serves the cluster's verdict, and adds the problems of the store to it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftkv_base::counted;
use raftkv_log::health::{Delays, HealthReports};
use raftkv_log::{Handle, MemberId, internal};
use tokio::time::{Instant, sleep};

use crate::command::ROOT;
use crate::service::limits::quota::{self, AlarmCause};
use crate::service::{Error, Hasher, Result, Service, Session};
use crate::settings::{QUOTA_BYTES, format_bytes, requires_tls};
use crate::state::{Requirement, State};
use crate::state_machine::Store;
use raftkv_diagnosis::{ClusterProblem, ProblemKind, Verdict, advise, judge};

/// The quota usage at which the verdict reports `StoreFilling`.
const FILLING_PERCENT: u64 = 90;

/// Maximum number of user names listed in one problem.
const NAMED_USERS_MAX: usize = 20;

/// The time that two followers get to connect, before their link counts as broken. A connection
/// attempt that began before a reboot can take 1 s to fail.
const CONNECT_GRACE: Duration = Duration::from_millis(1500);
const CONNECT_CHECK_INTERVAL: Duration = Duration::from_millis(300);

/// The problems found outside the node, keyed by the server component that reported them.
#[derive(Default)]
pub(crate) struct ServerProblems(Mutex<BTreeMap<&'static str, Vec<ClusterProblem>>>);

impl ServerProblems {
    /// Creates an empty list and registers it with the log. From then on, the health reports of
    /// member `id` list the node's own problems, followed by these.
    pub(crate) fn attach(id: MemberId, log: &Handle<Store>) -> Arc<Self> {
        let server_problems = Arc::<Self>::default();
        let shared = server_problems.clone();
        let all_problems = move |symptoms: Vec<_>| {
            let mut problems = Vec::from_iter(symptoms.into_iter().map(|symptom| advise(id, symptom)));
            problems.extend(shared.0.lock().values().flatten().cloned());
            problems
        };
        internal::set_advisor(log, Box::new(all_problems));
        server_problems
    }
}

impl Session<'_> {
    /// Returns the health of the cluster, as far as this member can see. It needs no quorum, and
    /// waits up to 2 s for members that do not respond. Only the role `root` sees user names in it.
    /// Also returns the reports from which it follows.
    pub async fn verdict(&self) -> Result<(Verdict, HealthReports)> {
        self.authorize(Requirement::User).await?;
        let shows_user_names = self.is_permitted(Requirement::Root);
        self.now(self.service.settled_verdict(shows_user_names).await).split()
    }
}

impl Service {
    /// Like [`Session::verdict`], without a permission check and without user names.
    pub async fn verdict(&self) -> std::result::Result<Verdict, Error> {
        self.settled_verdict(false).await.map(|(verdict, _)| verdict)
    }

    /// Computes the verdict, and retries for up to [`CONNECT_GRACE`] while it shows a broken link
    /// between followers.
    async fn settled_verdict(&self, shows_user_names: bool) -> std::result::Result<(Verdict, HealthReports), Error> {
        let grace_end = Instant::now() + CONNECT_GRACE;
        loop {
            let (verdict, reports) = self.current_verdict(shows_user_names).await?;
            let has_broken_link = verdict.members.iter().any(|member| !member.unreachable_followers.is_empty());
            if !has_broken_link || Instant::now() >= grace_end {
                return Ok((verdict, reports));
            }
            // A member that has just started may reach the leader before the other followers.
            sleep(CONNECT_CHECK_INTERVAL).await;
        }
    }

    /// Returns the report of each member that responds within 2 s, including this one.
    pub async fn health_reports(&self) -> std::result::Result<HealthReports, Error> {
        let log = self.log.clone();
        let reports = self.cluster.peer_reports.health.run(async move { internal::health_reports(&log).await }).await;
        reports.map_err(Error::NotApplied)
    }

    /// Returns how long this member's disk, process and links have recently made it wait.
    pub fn delays(&self) -> Delays {
        internal::delays(&self.log)
    }

    async fn current_verdict(&self, shows_user_names: bool) -> std::result::Result<(Verdict, HealthReports), Error> {
        let mut reports = self.health_reports().await?;
        let own = reports.get_mut(&self.id).expect("a member always has its own report");
        own.problems.extend(self.quota_problem());
        own.problems.extend(self.auth_problem());
        own.problems.extend(self.password_problem(shows_user_names));
        Ok((judge(self.id, &self.node_status().await?.members, &reports), reports))
    }

    /// Replaces the problems that `part` of the server contributes to the verdict.
    pub fn report_problems(&self, part: &'static str, problems: Vec<ClusterProblem>) {
        self.cluster.server_problems.0.lock().insert(part, problems);
    }

    /// Reports the users whose passwords an etcd-format snapshot would omit. This applies only to a
    /// member that hashes with bcrypt, which it does to keep those snapshots complete.
    fn password_problem(&self, shows_user_names: bool) -> Option<ClusterProblem> {
        if self.logins.passwords.hasher == Hasher::Argon2id {
            return None;
        }
        let auth = self.log.read_stale(|store| store.auth().clone());
        let mut users = auth.users_without_bcrypt().map(|name| format!("{name:?}"));
        let mut names = Vec::from_iter(users.by_ref().take(NAMED_USERS_MAX)).join(", ");
        if names.is_empty() {
            return None;
        }
        if let more @ 1.. = users.count() {
            names += &format!(" and {more} more");
        }
        let affected = if shows_user_names {
            &format!("these users: {names}")
        } else {
            "some users, whose names only root can see"
        };
        let cause = format!("`etcdctl snapshot save` leaves out the passwords of {affected}");
        let action = "set each password again with `etcdctl user passwd`, which hashes it as etcd does";
        Some(ProblemKind::BackupLacksPasswords.problem(None, cause, action))
    }

    /// Reports users whose permissions have no effect, although a voter requires TLS. `root` does
    /// not count, because a cluster with a secret always has it.
    fn auth_problem(&self) -> Option<ClusterProblem> {
        let is_secured = self.log.read_settings(|settings| settings.voters.values().any(requires_tls));
        let has_unchecked_users =
            |store: &Store| !store.auth().is_enabled() && store.auth().users().any(|(name, _)| name != ROOT);
        (is_secured && self.log.read_stale(has_unchecked_users)).then(|| {
            ProblemKind::AuthenticationOff.problem(
                None,
                "the cluster has users, but authentication is off, so every client that can connect may do everything",
                format!("{}, or delete the users if their permissions should not apply", self.steps_to_enable_auth()),
            )
        })
    }

    fn quota_problem(&self) -> Option<ClusterProblem> {
        let alarm = quota::alarm_cause(&self.log);
        if let Some(AlarmCause::Operator { member }) = alarm {
            let cause = "an operator has raised the NOSPACE alarm, so the store rejects new values";
            return Some(ProblemKind::StoreFull.problem(Some(member), cause, "run `etcdctl alarm disarm`"));
        }

        let bytes = self.quota_bytes();
        let capped_by = self.quota_capped_by();
        let is_at_cap = self.log.read_settings(|settings| settings.lowest_cap(QUOTA_BYTES)) == Some(bytes);
        let (quota, remedy) = match capped_by {
            Some(id) => (
                format!("its quota of {}, which is limited by the memory of member {id}", format_bytes(bytes)),
                "give that member more memory",
            ),
            None if is_at_cap => (format!("its quota of {}", format_bytes(bytes)), "give the members more memory"),
            None => (format!("its quota of {}", format_bytes(bytes)), "raise --quota-bytes"),
        };
        let usage = self.log.read_stale(|store| store.loaded().ok().map(describe_usage));
        let (contents, cleanup) = usage.unwrap_or((String::new(), "delete keys"));
        let action = format!("{cleanup}, or {remedy}");
        let percent = self.size_bytes().saturating_mul(100) / bytes.max(1);
        if alarm == Some(AlarmCause::Quota) {
            let cause = format!("the store is full, and rejects new values: it has reached {quota}{contents}");
            Some(ProblemKind::StoreFull.problem(capped_by, cause, action))
        } else if percent >= FILLING_PERCENT {
            let cause = format!("the store uses {percent}% of {quota}{contents}");
            Some(ProblemKind::StoreFilling.problem(capped_by, cause, action))
        } else {
            None
        }
    }
}

/// Returns a sentence about what fills the store, to append to a cause, and how to free the most.
fn describe_usage(state: &State) -> (String, &'static str) {
    let total_bytes = state.size_bytes();
    let value_bytes = state.value_bytes();
    let lease_bytes = state.leases().size_bytes();
    let key_bytes = total_bytes - value_bytes - lease_bytes;
    let percent = |bytes: u64| (bytes * 100 + total_bytes / 2) / total_bytes.max(1);
    let contents = format!(
        ". Values take {}% of it, the names and metadata of {} take {}%, and {} take {}%",
        percent(value_bytes),
        counted(state.len(), "key"),
        percent(key_bytes),
        counted(state.leases().len(), "lease"),
        percent(lease_bytes)
    );
    // A key with its own TTL has a lease, too, which only the key's deletion frees.
    let has_mostly_leases = lease_bytes > total_bytes / 2 && state.leases().len() > state.len();
    (contents, if has_mostly_leases { "stop the client that leaks leases and revoke them" } else { "delete keys" })
}
