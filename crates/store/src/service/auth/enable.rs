//! Turns authentication on without an operator, for a member that has a secret.
//!
//! A new cluster starts with authentication on. A store that already has data gets it once, when it
//! is *being secured*: its directory has never recorded TLS, and now starts with a secret. A new
//! directory counts if a voter accepted plaintext when it joined. The member waits until no voter
//! accepts plaintext, because clients may have no credentials before that.
//!
//! For example, an operator restarts members 1, 2 and 3 without `--allow-plain`. Members 1 and 2
//! find that member 3 still accepts plaintext, and only watch. Member 3 finds no such voter, and
//! enables authentication before it serves its first request.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raftkv_base::Preemptible;
use raftkv_log::{Failure, Rejection};
use tokio::sync::Mutex;
use tokio::time::sleep;
use tracing::{debug, info, warn};

use crate::command::{AuthChange, Command, ROOT};
use crate::service::{Error, LoginPolicy, Service, wait_until};
use crate::settings::{SharedSettings, requires_tls};

const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// How a member starts out with authentication.
#[derive(Debug, Clone, Copy)]
pub struct AuthOptions {
    /// When the member turns authentication on.
    pub enable: EnableAuth,
    /// Whether the member has yet to receive the cluster's users. Authentication is off in the
    /// member's empty store, and may be off in the old states that the member replays. So clients
    /// must wait until the member has [caught up](Service::caught_up) once.
    pub lacks_users: bool,
    /// The rules for passwords and tokens.
    pub logins: LoginPolicy,
    /// Limits the memory of concurrent password hashing. Each hash takes up to 19 MiB. One hash can
    /// always run, even if it exceeds the limit.
    pub hashing_bytes_max: u64,
}

impl Default for AuthOptions {
    fn default() -> Self {
        let logins = LoginPolicy::default();
        AuthOptions { enable: EnableAuth::Never, lacks_users: false, logins, hashing_bytes_max: u64::MAX }
    }
}

/// When a member turns authentication on without an operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EnableAuth {
    /// Only an operator turns it on.
    Never,
    /// A new cluster starts with authentication on, and with `root` without a password.
    InNewCluster,
    /// An existing store also gets it, as soon as no other voter accepts plaintext. The caller must
    /// spawn [`Service::secure_store`].
    InExistingStore,
}

/// What a member that has started must still do, before it can tell what a client may do.
pub(crate) struct AuthStartup {
    /// Whether this member must still enable authentication if the cluster turns out to be new.
    may_bootstrap: AtomicBool,
    /// Whether it must still do so in an existing store. Requests wait here while one of them does.
    is_being_secured: Mutex<bool>,
    /// Whether this member is new, and has yet to catch up with its cluster.
    lacks_users: Preemptible<AtomicBool>,
}

impl AuthStartup {
    pub fn new(auth: &AuthOptions) -> Self {
        let is_being_secured = auth.enable == EnableAuth::InExistingStore;
        AuthStartup {
            may_bootstrap: (auth.enable != EnableAuth::Never).into(),
            is_being_secured: is_being_secured.into(),
            // While the store is being secured, even a stale read must wait for the decision.
            lacks_users: Preemptible::new((auth.lacks_users || is_being_secured).into()),
        }
    }

    /// See [`AuthOptions::lacks_users`].
    pub fn lacks_users(&self) -> bool {
        self.lacks_users.load(Ordering::Acquire)
    }

    /// Records that the member has caught up, and so has the cluster's users.
    pub fn on_caught_up(&self) {
        // Load before storing: every read runs this, and must not write to a shared cache line.
        if self.lacks_users() {
            self.lacks_users.store(false, Ordering::Release);
        }
    }
}

impl Service {
    /// Returns whether clients must log in, as far as this member has applied the log.
    pub fn is_auth_enabled(&self) -> bool {
        self.log.read_stale(|state| state.auth().is_enabled())
    }

    /// Returns once this member has seen authentication on, and enables it if its turn comes.
    ///
    /// `on_announced` runs as soon as a restart may forget this task: authentication is on, or the
    /// log shows that this member requires TLS, so that the last of the other voters will enable it.
    pub async fn secure_store(&self, on_announced: impl Future<Output = ()>) {
        let mut on_announced = Some(on_announced);
        let mut settings = self.log.watch_settings();
        loop {
            let is_announced = settings.borrow_and_update().voters.get(&self.id).is_none_or(requires_tls);
            let mut outcome = self.caught_up().await;
            if outcome.is_ok() {
                outcome = self.enable_auth_if_due().await;
            }
            if let Err(error) = outcome {
                debug!(%error, "cannot enable authentication yet; retrying");
                sleep(RETRY_INTERVAL).await;
                continue;
            }

            let is_done = !*self.auth_startup.is_being_secured.lock().await;
            if let Some(on_announced) = on_announced.take_if(|_| is_announced || is_done) {
                on_announced.await;
            }
            if is_done {
                return;
            }
            warn!(
                "authentication stays off until every voter runs with the secret and without --allow-plain; to \
                 enable it now, {}",
                self.steps_to_enable_auth()
            );
            tokio::select! {
                biased;
                () = wait_until(&self.log, |store| store.auth().is_enabled()) => {
                    *self.auth_startup.is_being_secured.lock().await = false;
                }
                Ok(()) = settings.changed() => {}
            }
        }
    }

    /// Returns the commands with which an operator enables authentication, as advice.
    pub(crate) fn steps_to_enable_auth(&self) -> &'static str {
        match self.log.read_stale(|store| store.auth().user(ROOT).map(|root| root.roles.contains(ROOT))) {
            None => "run `raftkv user add root`, `raftkv user grant root root` and `raftkv auth enable`",
            Some(false) => "run `raftkv user grant root root` and `raftkv auth enable`",
            Some(true) => "run `raftkv auth enable`",
        }
    }

    /// Enables authentication, if this member is configured to do so.
    ///
    /// This precedes the first write and the first linearizable read, so no client sees the cluster
    /// without authentication.
    pub(crate) async fn bootstrap_auth(&self) -> Result<(), Error> {
        if !self.auth_startup.may_bootstrap.load(Ordering::Acquire) {
            return Ok(());
        }
        // Boxed, so that these rare steps do not enlarge every request's future.
        if self.log.read_stale(|store| store.summary().is_new) {
            Box::pin(self.propose_auth(AuthChange::Bootstrap)).await?;
        }
        Box::pin(self.enable_auth_if_due()).await?;
        self.auth_startup.may_bootstrap.store(false, Ordering::Release);
        Ok(())
    }

    /// Enables authentication if the store is being secured, and no other voter accepts plaintext.
    /// Existing users keep their passwords.
    async fn enable_auth_if_due(&self) -> Result<(), Error> {
        if !*self.auth_startup.is_being_secured.lock().await {
            return Ok(());
        }
        self.log.barrier().await.map_err(Error::NotApplied)?;
        // Concurrent requests take turns, so that none proposes a change after `auth disable`.
        let mut is_being_secured = self.auth_startup.is_being_secured.lock().await;
        if !*is_being_secured {
            return Ok(());
        }
        let others_require_tls = |settings: &SharedSettings| {
            settings.voters.iter().all(|(id, announced)| *id == self.id || requires_tls(announced))
        };
        // A learner waits too, because it may be promoted and outlast the voters of today.
        if !self.is_auth_enabled() && !self.log.read_settings(others_require_tls) {
            return Ok(());
        }
        // A learner may restart long after the voters, and after an operator's `auth disable`.
        let is_voter = self.log.read_settings(|settings| settings.voters.contains_key(&self.id));
        if is_voter && !self.is_auth_enabled() {
            let root = || ROOT.to_owned();
            self.propose_auth(AuthChange::AddUser { user: root(), password: None }).await?;
            self.propose_auth(AuthChange::GrantRole { user: root(), role: root() }).await?;
            self.propose_auth(AuthChange::Enable).await?;
            // A client may have deleted `root` in between.
            if !self.is_auth_enabled() {
                return Err(Error::NotApplied(Rejection::Busy));
            }
            info!(
                target: "audit",
                event = "auth",
                outcome = "ok",
                "enable authentication, because the cluster now has a secret, and no voter accepts plaintext"
            );
        }
        *is_being_secured = false;
        Ok(())
    }

    /// Proposes a change, and waits until it is applied. The store rejects it if it is no longer
    /// necessary, for example because another member has been first.
    async fn propose_auth(&self, change: AuthChange) -> Result<(), Error> {
        let command = Command::Auth(change.into()).encode().expect("the command is small");
        match self.log.write(command).await {
            Ok(_) => Ok(()),
            Err(Failure::Rejected(rejection)) => Err(Error::NotApplied(rejection)),
            // The client's own request has not been proposed yet, so it is still "not applied".
            Err(Failure::Unknown) => Err(Error::NotApplied(Rejection::NoLeader)),
        }
    }
}
