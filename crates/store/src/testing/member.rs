//! A member without a log, for tests of the service and the front ends.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use bytes::Bytes;
use raftkv_channels::clock::Stamp;
use raftkv_channels::{Commit, Payload, Request, RequestId, WriteReply};
use raftkv_log::testing::Applier;
use raftkv_log::{Handle, LogPosition, MemberId, Timestamp};
use raftkv_memory_budget::Budget;
use tokio::sync::{mpsc, watch};

use crate::command::Envelope;
use crate::settings::SharedSettings;
use crate::state::{Results, State};
use crate::state_machine::Store;
use crate::{AuthOptions, Caller, EnableAuth, Leadership, Membership, Service, Session};

/// Returns a caller with a memory budget of its own.
pub fn caller() -> Caller {
    let address = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1);
    Caller {
        protocol: "simulation",
        address,
        account: Budget::new(256 << 20).open(),
        login: None,
        has_open_access: true,
    }
}

/// Returns the writes of an entry with one envelope.
pub fn payload(counter: u64, time: Timestamp, envelope: &Envelope<'_>) -> Payload {
    let write = (RequestId { node: MemberId(1), boot: 1, counter }, envelope.encode().expect("the envelope is valid"));
    Payload::pack(Stamp { time, is_transferred: false }, &[write]).remove(0)
}

/// A member for which the test plays the role of the log. Its maximum value size is one byte.
pub struct Member {
    /// Applies the commits that the test makes up.
    pub applier: Applier<Store>,
    /// The service under test.
    pub service: Service,
    caller: Caller,
    requests: mpsc::Receiver<Request<Results>>,
}

impl Member {
    /// Returns a member with an empty store.
    pub fn start() -> Self {
        Member::start_with(AuthOptions::default())
    }

    /// Returns a member that enables authentication before it serves its first request.
    pub fn start_with_auth() -> Self {
        Member::start_with(AuthOptions { enable: EnableAuth::InNewCluster, ..AuthOptions::default() })
    }

    /// Returns a member that has yet to receive the users of its cluster.
    pub fn start_without_users() -> Self {
        Member::start_with(AuthOptions { lacks_users: true, ..AuthOptions::default() })
    }

    /// Returns a member with an empty store and these options.
    pub fn start_with(auth: AuthOptions) -> Self {
        Member::start_with_settings(auth, watch::channel(SharedSettings::default()).1)
    }

    /// Returns a member whose log has these shared settings.
    pub fn start_with_settings(auth: AuthOptions, settings: watch::Receiver<SharedSettings>) -> Self {
        let applier = Applier::new(Store::from(State::bootstrapped(1)));
        let (sender, requests) = mpsc::channel(16);
        let (_, leadership) = watch::channel(Leadership::default());
        let log = Handle::new(sender, leadership, applier.view(), Vec::new()).with_settings(settings);
        let service = Service::with_auth(MemberId(1), log, 1, auth);
        Member { applier, service, caller: caller(), requests }
    }

    /// Returns the session of an anonymous client.
    pub fn session(&self) -> Session<'_> {
        self.service.session(&self.caller)
    }

    /// Applies a command that another member proposed.
    pub fn apply<'a>(&self, index: u64, envelope: impl Into<Envelope<'a>>) {
        self.apply_encoded(index, envelope.into().encode().expect("the command is small"), None);
    }

    /// Runs the service until `client` returns, and passes each request to `log`.
    pub async fn serve<T>(
        &mut self,
        client: impl Future<Output = T>,
        mut log: impl FnMut(&Member, Request<Results>),
    ) -> T {
        let service = self.service.clone();
        let node = async {
            while let Some(request) = self.requests.recv().await {
                log(self, request);
            }
        };
        tokio::select! {
            biased;
            output = client => output,
            () = service.run() => unreachable!("the service runs while the applier exists"),
            () = node => unreachable!("the service keeps the channel open"),
        }
    }

    /// Handles a write or a read barrier as a healthy cluster does.
    pub fn commit(&self, request: Request<Results>) {
        match request {
            Request::Write { command, reply, .. } => {
                self.apply_encoded(self.service.position().index + 1, command, Some(reply));
            }
            Request::Read { reply } => raftkv_channels::respond(reply, Ok(())),
            other => panic!("unexpected request: {other:?}"),
        }
    }

    /// Rejects a write, as a member with a full disk does.
    pub fn reject_for_full_disk(&self, request: Request<Results>) {
        let Request::Write { reply, .. } = request else { panic!("unexpected request: {request:?}") };
        drop(reply.send(Err(raftkv_log::Failure::Rejected(raftkv_log::Rejection::DiskFull { member: MemberId(1) }))));
    }

    fn apply_encoded(&self, index: u64, command: Bytes, reply: Option<WriteReply<Results>>) {
        let payload = Payload::one(RequestId { node: MemberId(1), boot: 1, counter: index }, command);
        let commit = Commit::Apply { position: LogPosition { index, term: 1 }, payload, replies: vec![reply] };
        self.applier.apply([commit]).expect("the command is valid");
    }
}

impl Service {
    /// Returns a copy of the local state, unless the member is loading a snapshot.
    pub fn state(&self) -> Option<State> {
        self.log.read_stale(|store| store.loaded().ok().cloned())
    }
}

impl<'a> Session<'a> {
    /// Like [`Session::membership`], without the read barrier, so that a change can arrive at any time.
    pub fn membership_unchecked(self) -> Membership<'a> {
        Membership(self)
    }
}
