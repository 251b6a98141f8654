//! The client that has sent a request.
//!
//! A front end builds a [`Caller`] from the connection and its credentials, and passes it to
//! `Service::session`. The store checks permissions against its [`Identity`].

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use raftkv_memory_budget::Account;

use crate::clocks::StoreInstant;
use crate::command::{Identity, Proof, ROOT, TokenHash, is_valid_name};
use crate::state::{Auth, Denial, Leases, Requirement, State};
use crate::state_machine::{Loading, Store};

/// The client of a request, as a front end has identified it.
#[derive(Debug, Clone)]
pub struct Caller {
    /// The client's protocol, for log messages.
    pub protocol: &'static str,
    /// The client's IP address and port.
    pub address: SocketAddr,
    /// The memory of its connection.
    pub account: Account,
    /// `None` if the client has sent neither credentials nor a certificate.
    pub login: Option<Arc<Login>>,
    /// Whether the client may do everything while authentication is off.
    pub has_open_access: bool,
}

/// The user that a client claims to be, and the evidence for it.
#[derive(Debug)]
pub struct Login {
    /// A valid name, or empty.
    pub(super) user: String,
    pub(super) proof: Proof,
    /// The token that the client has sent, if it is valid.
    pub(super) token: Option<TokenHash>,
    /// When that token stops working for new requests.
    pub(super) deadline: Option<StoreInstant>,
}

impl Login {
    /// Returns the login of a client whose credentials name no user.
    pub fn invalid() -> Arc<Self> {
        Arc::new(Login { user: String::new(), proof: Proof::Invalid, token: None, deadline: None })
    }

    /// Returns the login of a client whose verified certificate has this common name.
    pub fn certificate(name: &str) -> Arc<Self> {
        let user = if is_valid_name(name) { name.to_owned() } else { String::new() };
        Arc::new(Login { user, proof: Proof::Certificate, token: None, deadline: None })
    }
}

impl Caller {
    /// Returns the claimed user and its proof, as an envelope carries them through the log.
    pub(super) fn identity(&self) -> Identity<'_> {
        let (user, proof) = self.login.as_ref().map_or(("", Proof::None), |login| (&login.user, login.proof));
        Identity { user, proof, has_open_access: self.has_open_access }
    }

    /// Checks that the client may do something in `state`.
    pub(super) fn authorize(&self, state: &State, requirement: Requirement<'_>) -> Result<(), Denial> {
        self.authorize_with(state.auth(), state.leases(), requirement)
    }

    /// Like [`Caller::authorize`], but it also works while a snapshot loads. The leases are unknown
    /// then. That is safe, because each read or command is checked again on the state that it uses.
    pub(super) fn authorize_at(&self, store: &Store, requirement: Requirement<'_>) -> Result<(), Denial> {
        match store.loaded() {
            Ok(state) => self.authorize(state, requirement),
            Err(Loading) => self.authorize_with(store.auth(), &Leases::default(), requirement),
        }
    }

    /// Checks a requirement against `auth`. A token that no longer exists there is treated as
    /// invalid.
    fn authorize_with(&self, auth: &Auth, leases: &Leases, requirement: Requirement<'_>) -> Result<(), Denial> {
        let mut identity = self.identity();
        let token = self.login.as_ref().and_then(|login| login.token.as_ref());
        if token.is_some_and(|token| auth.tokens().get(token).is_none()) {
            identity.proof = Proof::Invalid;
        }
        auth.authorize(leases, identity, requirement)
    }

    /// Returns whether the client has a certificate for `root`, as a holder of the secret does. It
    /// may do everything in any state: while authentication is on, that user has the role `root`.
    pub(super) fn has_root_certificate(&self) -> bool {
        matches!(self.identity(), Identity { user: ROOT, proof: Proof::Certificate, .. })
    }

    /// Returns the user that the client has proven to be.
    pub(super) fn user(&self) -> Option<&str> {
        let Identity { user, proof, .. } = self.identity();
        matches!(proof, Proof::Certificate | Proof::Login { .. }).then_some(user)
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(user) = self.user() {
            write!(f, "user {user:?} at ")?;
        }
        write!(f, "{} over {}", self.address, self.protocol)
    }
}
