//! One member of the upgraded cluster, and what its status reports.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail};
use raftkv_client::Condition;
use raftkv_cluster::MemberId;
use serde_json::Value;

use super::uplink::Uplink;
use crate::cluster::TIMEOUT;
use crate::harness::{Node, block_on, free_port};
use crate::run::{Endpoint, poll, poll_every};

/// Each status request needs a TLS handshake, so faster polls would slow the clients down.
const STATUS_PERIOD: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Version {
    Old,
    New,
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Version::Old => "old",
            Version::New => "new",
        })
    }
}

/// How the start of a member has ended.
pub enum Startup {
    Ready,
    Exited { code: Option<i32>, last_line: String },
}

pub struct Member {
    pub node: Node,
    pub version: Version,
    pub redis_port: u16,
    pub uplink: Uplink,
}

impl Member {
    pub fn new(id: u64, home: &Path) -> Self {
        let mut node = Node::at(id, "", &home.join(format!("member-{id}")), &[]);
        node.secret = Some(home.join("secret"));
        Member { node, version: Version::Old, redis_port: free_port(), uplink: Uplink::open() }
    }

    pub fn peer_url(&self) -> String {
        format!("https://127.0.0.1:{}", self.uplink.port)
    }

    pub fn endpoint(&self) -> Endpoint {
        Endpoint { id: self.node.id, port: self.node.port, redis_port: self.redis_port }
    }

    pub fn last_line(&self) -> String {
        self.node.log().lines().last().unwrap_or_default().to_owned()
    }

    /// Returns how many snapshots this member has received from a leader, over all its starts.
    pub fn installed_snapshots(&self) -> usize {
        self.node.log().matches("snapshot installed").count()
    }

    pub fn wait_for_startup(&mut self) -> anyhow::Result<Startup> {
        let client = self.node.client();
        poll(&format!("member {} is ready or exits", self.node.id), TIMEOUT, || match self.node.take_exit() {
            Some(status) => Some(Startup::Exited { code: status.code(), last_line: self.last_line() }),
            None => block_on(client.ready(0)).is_ok().then_some(Startup::Ready),
        })
    }

    pub fn wait_ready(&mut self) -> anyhow::Result<()> {
        match self.wait_for_startup()? {
            Startup::Ready => Ok(()),
            Startup::Exited { code, last_line } => bail!("member {} exited with {code:?}: {last_line}", self.node.id),
        }
    }

    pub fn status(&self) -> anyhow::Result<Value> {
        self.node.status().with_context(|| format!("member {} does not respond: {}", self.node.id, self.last_line()))
    }

    /// Returns the number at a JSON pointer in the status, as soon as there is one.
    pub fn number(&self, pointer: &str) -> anyhow::Result<u64> {
        poll(&format!("{pointer} of member {}", self.node.id), TIMEOUT, || self.try_number(pointer))
    }

    /// Waits until the number at a JSON pointer in the status exceeds `limit`.
    pub fn wait_above(&self, pointer: &str, limit: u64) -> anyhow::Result<()> {
        let what = format!("{pointer} of member {} exceeds {limit}", self.node.id);
        poll_every(STATUS_PERIOD, &what, TIMEOUT, || (self.try_number(pointer)? > limit).then_some(()))
    }

    pub fn try_number(&self, pointer: &str) -> Option<u64> {
        self.node.status()?.pointer(pointer)?.as_u64()
    }

    pub fn command_format(&self) -> anyhow::Result<u64> {
        poll_every(STATUS_PERIOD, &format!("the command format of member {}", self.node.id), TIMEOUT, || {
            let status = self.node.status()?;
            let own = status["members"].as_array()?.iter().find(|member| member["id"] == self.node.id)?;
            own["command_format"].as_u64().filter(|format| *format > 0)
        })
    }

    /// Fills the log until this member has taken a snapshot, and has dropped all entries so far.
    pub fn roll_log_over(&self) -> anyhow::Result<()> {
        /// More entries than the clients have in flight.
        const UNCOMMITTED_MAX: u64 = 100;
        const FILLER_BYTES: usize = 1 << 20;
        let last_index = self.number("/commit")? + UNCOMMITTED_MAX;
        let client = self.node.client();
        poll(&format!("member {} compacts its log", self.node.id), TIMEOUT, || {
            // The condition fails, so this write grows the log, but not the store.
            block_on(client.put("missing", vec![0; FILLER_BYTES]).when(Condition::Exists)).ok();
            (self.try_number("/snapshot/log_from")? > last_index).then_some(())
        })
    }

    /// Transfers leadership to this member, and returns its term.
    pub fn lead(&self) -> anyhow::Result<u64> {
        poll(&format!("member {} leads", self.node.id), TIMEOUT, || {
            block_on(self.node.client().transfer_leadership(MemberId(self.node.id))).ok()?;
            let status = self.node.status()?;
            status["term"].as_u64().filter(|_| status["role"] == "leader")
        })
    }
}
