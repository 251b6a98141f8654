//! Three secured members, each of which runs the old or the new binary.
//!
//! They connect to each other directly, because the proxies in `network` cannot read TLS.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use raftkv_client::{Condition, Error};
use serde_json::{Value, json};

use crate::cluster::TIMEOUT;
use crate::harness::{Node, block_on, command, free_port, write_private};
use crate::run::{Endpoint, poll, poll_every};
use crate::tools::stdout_of;

pub const IDS: [u64; 3] = [1, 2, 3];
/// The `--backup-to` of all members, in the directory of the run.
pub const BACKUP_TARGET: &str = "backups";
/// Snapshots and backups are frequent. The election timing is the default, so that the pauses are
/// those that users see.
const FLAGS: &[&str] = &["--snapshot-count=500", "--snapshot-log-bytes=8MiB", "--backup-interval=7s"];
/// A transaction that puts this key needs the test format. The client library sends each put as one.
const TEST_FORMAT_KEY: &str = "next-format";
/// The client library repeats a rejected write for this long.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(1);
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

pub struct Cluster {
    pub members: Vec<Member>,
    pub home: PathBuf,
    old_binary: PathBuf,
    new_binary: PathBuf,
    /// The newest command format that the old binary can apply.
    old_format: u64,
    /// Whether the new binary acts as a later version. See `crates/store/src/command/format.rs`.
    has_test_format: bool,
}

impl Cluster {
    /// Starts a cluster of the old version.
    pub fn start(home: &Path, old_binary: &str, new_binary: &str, has_test_format: bool) -> anyhow::Result<Self> {
        let find = |binary: &str| Path::new(binary).canonicalize().with_context(|| format!("cannot find {binary}"));
        let peer_urls = IDS.map(|_| format!("https://127.0.0.1:{}", free_port())).join(",");
        let mut cluster = Cluster {
            members: IDS.map(|id| Member::new(id, &peer_urls, home)).into(),
            home: home.to_owned(),
            old_binary: find(old_binary)?,
            new_binary: find(new_binary)?,
            old_format: 0,
            has_test_format,
        };
        write_private(&home.join("secret"), &cluster.cli(Version::Old, "secret new")?);
        for id in IDS {
            cluster.spawn(id, Version::Old);
        }
        for member in &mut cluster.members {
            member.wait_ready()?;
        }
        cluster.old_format = cluster.member(1).command_format()?;
        Ok(cluster)
    }

    pub fn member(&self, id: u64) -> &Member {
        &self.members[id as usize - 1]
    }

    fn member_mut(&mut self, id: u64) -> &mut Member {
        &mut self.members[id as usize - 1]
    }

    /// Returns the members that run this version.
    pub fn ids(&self, version: Version) -> Vec<u64> {
        IDS.into_iter().filter(|id| self.member(*id).version == version).collect()
    }

    /// Returns the client URLs, separated by commas.
    pub fn urls(&self) -> String {
        IDS.map(|id| self.member(id).node.endpoint()).join(",")
    }

    pub fn logs(&self) -> Vec<PathBuf> {
        self.members.iter().map(|member| member.node.log.clone()).collect()
    }

    fn binary(&self, version: Version) -> String {
        match version {
            Version::Old => self.old_binary.display().to_string(),
            Version::New => self.new_binary.display().to_string(),
        }
    }

    /// Returns the `env` command that runs the binary of this version.
    fn launcher(&self, version: Version) -> Vec<String> {
        let mut words = vec!["env".to_owned()];
        if self.has_test_format && version == Version::New {
            words.push("RAFTKV_TEST_NEXT_FORMAT=1".to_owned());
        }
        words
    }

    /// Runs a `raftkv` command as root, in the directory of the run. Returns its stdout.
    pub fn cli(&self, version: Version, arguments: &str) -> anyhow::Result<String> {
        let launcher = self.launcher(version);
        let mut raftkv = command(&launcher[0]);
        raftkv.args(&launcher[1..]).arg(self.binary(version));
        raftkv.env("RAFTKV_ENDPOINTS", self.urls()).env("RAFTKV_SECRET_FILE", "secret");
        stdout_of(raftkv.current_dir(&self.home).args(arguments.split(' ')))
    }

    /// Does what `systemctl restart` does after an installation, and waits for `/readyz`.
    pub fn restart(&mut self, id: u64, version: Version) -> anyhow::Result<()> {
        self.stop(id)?;
        self.start_member(id, version)
    }

    /// Stops a member with SIGTERM. It must exit with 0.
    pub fn stop(&mut self, id: u64) -> anyhow::Result<()> {
        let member = self.member_mut(id);
        let code = member.node.stop();
        ensure!(code == Some(0), "member {id} stopped with {code:?}: {}", member.last_line());
        Ok(())
    }

    pub fn start_member(&mut self, id: u64, version: Version) -> anyhow::Result<()> {
        self.spawn(id, version).wait_ready()
    }

    /// Starts a member whose startup may fail.
    pub fn try_start(&mut self, id: u64, version: Version) -> anyhow::Result<Startup> {
        self.spawn(id, version).wait_for_startup()
    }

    fn spawn(&mut self, id: u64, version: Version) -> &mut Member {
        let (launcher, binary) = (self.launcher(version), self.binary(version));
        let member = self.member_mut(id);
        member.version = version;
        member.node.launcher = launcher;
        member.node.program = binary;
        member.node.start();
        member
    }

    /// Returns whether an upgraded member has a command format that the old version lacks.
    pub fn has_new_format(&self, id: u64) -> anyhow::Result<bool> {
        Ok(self.member(id).command_format()? > self.old_format)
    }

    /// Checks that no member has repaired or replaced itself, which would hide a misread file, and
    /// that the upgraded members name those that hold the upgrade back.
    pub fn check_members(&self) -> anyhow::Result<()> {
        for id in IDS {
            let status = self.member(id).status()?;
            let is_intact = status["id"] == id && status["findings"].is_null() && status["set_aside"].is_null();
            ensure!(is_intact, "member {id} has needed a repair: {status}");
        }
        let outdated = self.ids(Version::Old);
        for id in self.ids(Version::New) {
            let is_waiting = self.has_new_format(id)? && !outdated.is_empty();
            let expected = if is_waiting { json!(outdated) } else { Value::Null };
            let found = &self.member(id).status()?["upgrade_waits_for"];
            ensure!(*found == expected, "at member {id}, the upgrade waits for {found} instead of {expected}");
        }
        Ok(())
    }

    /// Sends the command of the test format through each upgraded member. Until the last member is
    /// upgraded, it must fail with an error that names an outdated one.
    pub fn check_test_format(&self) -> anyhow::Result<()> {
        if !self.has_test_format {
            return Ok(());
        }
        let outdated = self.ids(Version::Old);
        let names_outdated = |why: &str| outdated.iter().any(|id| why.contains(&format!("member {id} cannot apply")));
        for id in self.ids(Version::New) {
            let client = self.member(id).node.client();
            let impatient = client.clone().timeout(REJECTION_TIMEOUT);
            let what = format!("member {id} accepts the new command, or names one of {outdated:?}");
            let is_accepted = poll(&what, TIMEOUT, || match block_on(impatient.put(TEST_FORMAT_KEY, "value")) {
                Ok(_) => Some(true),
                Err(Error::NotApplied(why)) if names_outdated(&why) => Some(false),
                Err(_) => None,
            })?;
            let is_stored = block_on(client.get(TEST_FORMAT_KEY))?.is_some();
            let is_right = is_accepted == outdated.is_empty() && is_stored == is_accepted;
            ensure!(is_right, "member {id}, with {outdated:?} outdated: accepted {is_accepted}, stored {is_stored}");
        }
        Ok(())
    }

    /// Checks the upgraded cluster. Each command fails if it finds a problem.
    pub fn verify(&self) -> anyhow::Result<()> {
        self.cli(Version::New, "status")?;
        print!("chaos: {}", self.cli(Version::New, "verify")?);
        Ok(())
    }
}

pub struct Member {
    pub node: Node,
    pub version: Version,
    redis_port: u16,
}

impl Member {
    fn new(id: u64, peer_urls: &str, home: &Path) -> Self {
        let redis_port = free_port();
        let mut node = Node::at(id, peer_urls, &home.join(format!("member-{id}")), FLAGS);
        node.secret = Some(home.join("secret"));
        node.add_flag(&format!("--listen-redis=127.0.0.1:{redis_port}"));
        node.add_flag(&format!("--backup-to={}", home.join(BACKUP_TARGET).display()));
        Member { node, version: Version::Old, redis_port }
    }

    pub fn endpoint(&self) -> Endpoint {
        Endpoint { id: self.node.id, port: self.node.port, redis_port: self.redis_port }
    }

    fn last_line(&self) -> String {
        self.node.log().lines().last().unwrap_or_default().to_owned()
    }

    fn wait_for_startup(&mut self) -> anyhow::Result<Startup> {
        let client = self.node.client();
        poll(&format!("member {} is ready or exits", self.node.id), TIMEOUT, || match self.node.take_exit() {
            Some(status) => Some(Startup::Exited { code: status.code(), last_line: self.last_line() }),
            None => block_on(client.ready(0)).is_ok().then_some(Startup::Ready),
        })
    }

    fn wait_ready(&mut self) -> anyhow::Result<()> {
        match self.wait_for_startup()? {
            Startup::Ready => Ok(()),
            Startup::Exited { code, last_line } => bail!("member {} exited with {code:?}: {last_line}", self.node.id),
        }
    }

    fn status(&self) -> anyhow::Result<Value> {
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

    fn try_number(&self, pointer: &str) -> Option<u64> {
        self.node.status()?.pointer(pointer)?.as_u64()
    }

    fn command_format(&self) -> anyhow::Result<u64> {
        let pointer = format!("/members/{}/command_format", self.node.id - 1);
        self.wait_above(&pointer, 0)?;
        self.number(&pointer)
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
            block_on(self.node.client().transfer_leadership(self.node.id)).ok()?;
            let status = self.node.status()?;
            status["term"].as_u64().filter(|_| status["role"] == "leader")
        })
    }
}
