//! Three secured members, each of which runs the old or the new binary.
//!
//! They connect through their uplinks, because the proxies in `network` cannot read TLS.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};

use super::member::{Member, Startup, Version};
use crate::harness::{command, write_private};
use crate::options::Options;
use crate::tools::stdout_of;

pub const IDS: [u64; 3] = [1, 2, 3];
/// The `--backup-to` of all members, in the directory of the run.
pub const BACKUP_TARGET: &str = "backups";
/// Snapshots and backups are frequent. The election timing is the default, so that the pauses are
/// those that users see. Both `raftkv serve` and `raftkv etcd` read these variables.
const VARIABLES: [(&str, &str); 4] = [
    ("RAFTKV_SNAPSHOT_COUNT", "500"),
    ("RAFTKV_SNAPSHOT_LOG_BYTES", "8MiB"),
    ("RAFTKV_WAL_SEGMENT_BYTES", "16MiB"),
    ("RAFTKV_BACKUP_INTERVAL", "7s"),
];
/// With `--test-format`, the old binary knows only the formats before the newest one.
const TEST_OLD_FORMAT: u8 = raftkv_store::command::NEWEST_FORMAT - 1;

pub struct Cluster {
    pub members: Vec<Member>,
    pub home: PathBuf,
    old_binary: PathBuf,
    new_binary: PathBuf,
    /// The newest command format that the old binary can apply.
    old_format: u64,
    /// Whether the old binary acts as an earlier version. See
    /// `crates/store/src/state_machine/format.rs`.
    has_test_format: bool,
    uses_etcd_flags: bool,
    worker_threads: usize,
}

impl Cluster {
    /// Starts a cluster of the old version.
    pub fn start(home: &Path, old_binary: &str, options: &Options) -> anyhow::Result<Self> {
        let new_binary = options.binary.as_deref().unwrap_or(env!("CARGO_BIN_EXE_raftkv"));
        let find = |binary: &str| Path::new(binary).canonicalize().with_context(|| format!("cannot find {binary}"));
        let mut cluster = Cluster {
            members: IDS.map(|id| Member::new(id, home)).into(),
            home: home.to_owned(),
            old_binary: find(old_binary)?,
            new_binary: find(new_binary)?,
            old_format: 0,
            has_test_format: options.test_format,
            uses_etcd_flags: options.etcd_flags,
            worker_threads: options.worker_threads(),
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

    /// Returns a command that runs this version with the secret, in the directory of the run.
    fn raftkv(&self, version: Version) -> Command {
        let mut raftkv = command(&self.binary(version));
        raftkv.current_dir(&self.home).env("RAFTKV_SECRET_FILE", "secret");
        if self.has_test_format && version == Version::Old {
            raftkv.env("RAFTKV_TEST_FORMAT_MAX", TEST_OLD_FORMAT.to_string());
        }
        raftkv
    }

    /// Runs a `raftkv` command as root. Returns its stdout.
    pub fn cli(&self, version: Version, arguments: &str) -> anyhow::Result<String> {
        stdout_of(self.raftkv(version).env("RAFTKV_ENDPOINTS", self.urls()).args(arguments.split(' ')))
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
        let mut server = self.raftkv(version);
        server.args(if self.uses_etcd_flags { self.etcd_arguments(id) } else { self.serve_arguments(id) });
        server.envs(VARIABLES).env("RAFTKV_BACKUP_TO", self.home.join(BACKUP_TARGET));
        server.env("RAFTKV_WORKER_THREADS", self.worker_threads.to_string());

        let member = self.member_mut(id);
        server.arg("--data-dir").arg(&member.node.dir);
        server.env("RAFTKV_LISTEN_REDIS", format!("127.0.0.1:{}", member.redis_port));
        member.version = version;
        member.node.start_command(server);
        member
    }

    fn serve_arguments(&self, id: u64) -> Vec<String> {
        let cluster = IDS.map(|id| self.member(id).peer_url()).join(",");
        let member = self.member(id);
        vec![
            format!("--id={id}"),
            format!("--cluster={cluster}"),
            format!("--listen-peer=127.0.0.1:{}", member.uplink.member_port),
            format!("--port={}", member.node.port),
        ]
    }

    fn etcd_arguments(&self, id: u64) -> Vec<String> {
        let member = self.member(id);
        let cluster = IDS.map(|id| format!("kv{id}={}", self.member(id).peer_url())).join(",");
        vec![
            "etcd".to_owned(),
            format!("--name=kv{id}"),
            format!("--initial-cluster={cluster}"),
            "--initial-cluster-state=new".to_owned(),
            format!("--initial-advertise-peer-urls={}", member.peer_url()),
            format!("--listen-peer-urls=https://127.0.0.1:{}", member.uplink.member_port),
            format!("--listen-client-urls={}", member.node.endpoint()),
            // The default cost would take too long in a debug build.
            "--bcrypt-cost=4".to_owned(),
        ]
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
            if is_waiting {
                self.check_status_names(outdated[0])?;
            }
        }
        Ok(())
    }

    /// Checks that `raftkv status` names an outdated member, although that member responds too.
    fn check_status_names(&self, outdated: u64) -> anyhow::Result<()> {
        let status = self.raftkv(Version::New).env("RAFTKV_ENDPOINTS", self.urls()).arg("status").output()?;
        let notes = String::from_utf8(status.stderr)?;
        ensure!(notes.contains(&format!("upgrade is waiting for member {outdated}")), "status prints: {notes}");
        Ok(())
    }

    /// Checks the cluster after the last step. Each command fails if it finds a problem.
    pub fn verify(&self) -> anyhow::Result<()> {
        self.cli(Version::New, "status")?;
        print!("chaos: {}", self.cli(Version::New, "verify")?);
        Ok(())
    }
}
