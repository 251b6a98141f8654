//! Test doubles for the service.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use raftkv_log::channel::{Commit, RequestId, Writes};
use raftkv_log::replica::{Applier, Handle};
use tokio::sync::{mpsc, watch};

use crate::command::Command;
use crate::store::State;
use crate::{Caller, Leadership, Service, Session};

pub const CALLER: Caller =
    Caller { protocol: "no protocol", address: SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1) };

/// A member without a log. The test applies the entries.
pub struct Member {
    pub applier: Applier<State>,
    pub service: Service,
}

impl Member {
    pub fn start() -> Self {
        let applier = Applier::new(State::bootstrapped(1));
        let (proposals, _) = mpsc::channel(1);
        let (_, leads) = watch::channel(Leadership::default());
        let service = Service::new(1, Handle::new(proposals, leads, applier.view(), Vec::new()), 1);
        Member { applier, service }
    }

    pub fn session(&self) -> Session<'_> {
        self.service.by(&CALLER)
    }

    pub fn apply(&self, index: u64, command: Command<'_>) {
        let writes = Writes::one(
            RequestId { node: 1, boot: 1, counter: index },
            command.encode().expect("the command is small"),
        );
        self.applier
            .apply([Commit::Apply { index, term: 1, writes, replies: vec![None] }])
            .expect("the command is valid");
    }
}
