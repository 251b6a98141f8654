//! Manages the members: processes, directories, ports and disks. It changes the cluster with the
//! same requests as an operator. An exit that the test did not cause is an error.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use raftkv_test_support::threads::StoppedThread;
use rustix::process::Signal;
use serde_json::Value;

use crate::disk::Disk;
use crate::harness::{Node, Response, free_port, must_run, write_private};
use crate::network::Network;
use crate::options::{FileSystem, Options};
use crate::random::Random;
use crate::run::{Endpoint, Run, poll, send_request, status};
use crate::tools::Tools;

/// Far longer than any step takes, even with constant network faults.
pub const TIMEOUT: Duration = Duration::from_secs(90);
/// Elections take less than a second, snapshots occur every few seconds, and a response arrives
/// before the clients time out.
const FLAGS: &[&str] = &[
    "--tick=50ms",
    "--request-timeout=2s",
    "--snapshot-count=500",
    "--snapshot-log-bytes=1MiB",
    // The default follows the quota. A small one would compact changes that the watcher needs.
    "--history-bytes=64MiB",
];

pub struct Member {
    pub id: u64,
    pub port: u16,
    redis_port: u16,
    pub disk: Option<Disk>,
    /// The advertised peer URL, which points to the proxy.
    url: String,
    flags: Vec<String>,
    home: PathBuf,
    node: Node,
}

impl Member {
    pub fn endpoint(&self) -> Endpoint {
        Endpoint { id: self.id, port: self.port, redis_port: self.redis_port }
    }

    pub fn data_dir(&self) -> PathBuf {
        self.node.dir.clone()
    }

    pub fn is_running(&self) -> bool {
        self.node.is_started()
    }

    pub fn log(&self) -> String {
        self.node.log()
    }

    /// Stops a random thread with this name. Returns `None` if none is running.
    pub fn stop_thread(&self, name: &str, random: &mut Random) -> Option<StoppedThread> {
        let mut threads = self.node.threads(name);
        random.shuffle(&mut threads);
        threads.into_iter().find_map(StoppedThread::stop)
    }

    pub fn stop_workers(&self) -> Vec<StoppedThread> {
        self.node.stop_workers()
    }

    fn last_line(&self) -> String {
        self.log().lines().last().unwrap_or_default().to_owned()
    }

    /// Returns the path of a trigger file. `preload.c` lists the faults.
    pub fn trigger(&self, fault: &str) -> PathBuf {
        self.home.with_extension(fault)
    }

    fn start(&mut self, tools: &Tools) {
        self.node.set_flags(&Vec::from_iter(self.flags.iter().map(String::as_str)));
        if let Some(server) = &tools.server {
            self.node.program.clone_from(server);
        }
        if let Some(library) = &tools.preload {
            let (library, triggers) = (library.display(), self.home.display());
            self.node.launcher =
                vec!["env".into(), format!("LD_PRELOAD={library}"), format!("CHAOS_TRIGGERS={triggers}")];
        }
        self.node.start();
    }

    /// Deletes a removed member's files, except its log.
    fn discard(mut self, logs: &mut Vec<PathBuf>) -> anyhow::Result<()> {
        logs.push(self.node.log.clone());
        if self.disk.take().is_some() {
            fs::remove_file(self.home.with_extension("img"))?;
        }
        Ok(fs::remove_dir_all(&self.home)?)
    }
}

/// What a new member does at its first start.
enum FirstStart {
    Bootstrap,
    /// It joins under an ID that was added before, as in raftexample.
    JoinListed,
    /// It joins through the client port of a member, which gives it an ID.
    JoinThrough(u16),
}

pub struct Cluster<'a> {
    pub members: Vec<Member>,
    pub run: &'a Run,
    pub tools: Tools,
    pub network: &'a Network,
    home: &'a Path,
    /// It is `None` if the members have no disks of their own.
    file_system: Option<FileSystem>,
    worker_threads: usize,
    /// URLs of all current and former members, in the order of their IDs. So new members get an
    /// outdated list, as in practice.
    urls: Vec<String>,
    /// Log files of removed members.
    removed_logs: Vec<PathBuf>,
}

impl<'a> Cluster<'a> {
    /// Starts the initial members and waits until they are ready.
    pub fn new(
        options: &Options,
        home: &'a Path,
        run: &'a Run,
        network: &'a Network,
        tools: Tools,
        has_disks: bool,
    ) -> anyhow::Result<Self> {
        let mut cluster = Cluster {
            members: Vec::new(),
            run,
            tools,
            network,
            home,
            file_system: has_disks.then_some(options.file_system),
            worker_threads: options.worker_threads(),
            urls: Vec::new(),
            removed_logs: Vec::new(),
        };
        let ports: Vec<u16> = (0..options.nodes).map(|_| free_port()).collect();
        cluster.urls = ports.iter().map(|port| peer_url(*port)).collect();
        for (id, port) in (1..).zip(&ports) {
            let member = cluster.new_member(id, *port, &FirstStart::Bootstrap)?;
            cluster.members.push(member);
        }
        for at in 0..cluster.members.len() {
            cluster.start(at)?;
            run.add_member(cluster.members[at].endpoint());
        }
        cluster.wait_ready()?;
        Ok(cluster)
    }

    fn new_member(&self, id: u64, port: u16, first_start: &FirstStart) -> anyhow::Result<Member> {
        let (redis_port, listen) = (free_port(), free_port());
        let listen = self.network.add_proxy(id, port, listen)?;
        let home = self.home.join(format!("member-{id}"));
        let disk = self
            .file_system
            .map(|file_system| Disk::new(file_system, home.with_extension("img"), &home))
            .transpose()?;
        fs::create_dir_all(&home)?;
        let mut flags: Vec<String> = FLAGS.iter().map(ToString::to_string).collect();
        flags.push(format!("--worker-threads={}", self.worker_threads));
        flags.push(format!("--listen-redis=127.0.0.1:{redis_port}"));
        flags.push(format!("--listen-peer={listen}"));
        let url = self.urls[id as usize - 1].clone();
        flags.extend(match first_start {
            FirstStart::Bootstrap => vec![format!("--id={id}"), self.cluster_flag()],
            FirstStart::JoinListed => vec![format!("--id={id}"), self.cluster_flag(), "--join".to_owned()],
            FirstStart::JoinThrough(port) => {
                vec![join_flag(*port), format!("--advertise-peer={url}")]
            }
        });
        let mut node = Node::at(id, "", &home.join("data"), &[]);
        node.log = home.with_extension("log");
        Ok(Member { id, port: node.port, redis_port, disk, url, flags, home, node })
    }

    /// Returns the directory of this run.
    pub fn home(&self) -> &'a Path {
        self.home
    }

    pub fn position(&self, id: u64) -> usize {
        self.members.iter().position(|member| member.id == id).expect("a current member")
    }

    pub fn start(&mut self, at: usize) -> anyhow::Result<()> {
        self.members[at].start(&self.tools);
        Ok(())
    }

    /// Kills a member with SIGKILL.
    pub fn kill(&mut self, at: usize) -> anyhow::Result<()> {
        self.check()?;
        self.kill_in_any_state(at)?;
        self.run.count("kills", 1);
        Ok(())
    }

    /// Like `kill`, but the member may already be exiting.
    pub fn kill_in_any_state(&mut self, at: usize) -> anyhow::Result<()> {
        self.members[at].node.kill();
        Ok(())
    }

    /// Restarts the members one at a time with this quota, or with the default one.
    pub fn restart_with_quota(&mut self, quota_bytes: Option<usize>) -> anyhow::Result<()> {
        for at in 0..self.members.len() {
            self.kill(at)?;
            let flags = &mut self.members[at].flags;
            flags.retain(|flag| !flag.starts_with("--quota-bytes="));
            flags.extend(quota_bytes.map(|bytes| format!("--quota-bytes={bytes}")));
            self.start(at)?;
            self.wait_ready()?;
        }
        Ok(())
    }

    /// Restarts a member with a secret, which the others lack, or without it. With the secret, it
    /// serves TLS, so it uses other ports than those of the clients.
    pub fn restart_with_secret(&mut self, at: usize, has_secret: bool) -> anyhow::Result<()> {
        self.kill(at)?;
        let path = self.home.join("secret");
        if !path.exists() {
            write_private(&path, &must_run(&["secret", "new"]));
        }
        let member = &mut self.members[at];
        let replaced = ["--secret-file=", "--listen-redis=", "--allow-plain"];
        member.flags.retain(|flag| !replaced.iter().any(|name| flag.starts_with(name)));
        if has_secret {
            member.flags.push(format!("--secret-file={}", path.display()));
            member.node.port = free_port();
        } else {
            member.flags.push(format!("--listen-redis=127.0.0.1:{}", member.redis_port));
            // The directory remembers that it has run with TLS.
            member.flags.push("--allow-plain".to_owned());
            member.node.port = member.port;
        }
        self.start(at)
    }

    pub fn pause(&mut self, at: usize) -> anyhow::Result<()> {
        self.members[at].node.signal(Signal::STOP);
        Ok(())
    }

    pub fn resume(&mut self, at: usize) -> anyhow::Result<()> {
        self.members[at].node.signal(Signal::CONT);
        Ok(())
    }

    /// Restarts a stopped member with an empty directory, and waits until it has replaced itself.
    /// Its flags stay the same, unless all the members that they name have left.
    pub fn wipe_and_rejoin(&mut self, at: usize, random: &mut Random) -> anyhow::Result<()> {
        let mut member = self.members.remove(at);
        fs::remove_dir_all(member.data_dir())?;
        let flags = member.flags.join(" ");
        if !self.members.iter().any(|other| flags.contains(&other.url) || flags.contains(&join_flag(other.port))) {
            member.flags.retain(|flag| !flag.starts_with("--join"));
            member.flags.push(join_flag(self.members[0].port));
        }
        // The list already has the member's URL, so an unused one fills the position of its new ID.
        let (old, (new, _)) = (member.id, self.reserve_id());
        self.run.remove_member(old);
        self.network.renumber(old, new);
        member.id = new;
        let members = self.join(member, random)?;
        ensure!(members.iter().all(|member| member["id"] != old), "member {new} has not replaced {old}: {members:?}");
        Ok(())
    }

    /// Appends a URL to the list. Returns its position, which is the next member ID, and its port.
    fn reserve_id(&mut self) -> (u64, u16) {
        let port = free_port();
        self.urls.push(peer_url(port));
        (self.urls.len() as u64, port)
    }

    fn cluster_flag(&self) -> String {
        format!("--cluster={}", self.urls.join(","))
    }

    /// Returns an error if a member has exited unexpectedly.
    pub fn check(&mut self) -> anyhow::Result<()> {
        for member in &mut self.members {
            if let Some(status) = member.node.take_exit() {
                bail!("member {} exited unexpectedly with {status}: {}", member.id, member.last_line());
            }
        }
        Ok(())
    }

    /// Waits until a member exits. Returns its exit code and the last line of its log.
    pub fn wait_exit(&mut self, at: usize, why: &str) -> anyhow::Result<(Option<i32>, String)> {
        let member = &mut self.members[at];
        let what = format!("member {} exits because {why}", member.id);
        let status = poll(&what, TIMEOUT, || member.node.take_exit())?;
        Ok((status.code(), member.last_line()))
    }

    /// Starts a member whose startup may fail. Returns `None` if it becomes ready, otherwise its
    /// exit code and the last line of its log.
    pub fn try_start(&mut self, at: usize) -> anyhow::Result<Option<(Option<i32>, String)>> {
        self.start(at)?;
        let member = &mut self.members[at];
        let what = format!("member {} is ready or exits", member.id);
        let exited = poll(&what, TIMEOUT, || match member.node.take_exit() {
            None => is_ready(member.port).then_some(None),
            status => Some(status),
        })?;
        Ok(exited.map(|status| (status.code(), member.last_line())))
    }

    /// Waits until every running member is ready.
    pub fn wait_ready(&mut self) -> anyhow::Result<()> {
        for at in 0..self.members.len() {
            let (id, port) = (self.members[at].id, self.members[at].port);
            if self.members[at].is_running() {
                poll(&format!("member {id} is ready"), TIMEOUT, || match self.check() {
                    Ok(()) => is_ready(port).then_some(Ok(())),
                    Err(error) => Some(Err(error)),
                })??;
            }
        }
        Ok(())
    }

    /// Adds and starts a new member, and waits until it is a voter.
    pub fn add(&mut self, random: &mut Random) -> anyhow::Result<()> {
        let (id, port) = self.reserve_id();
        // All lower IDs are used, so the cluster gives it the next one in both cases.
        let through: Vec<u16> = self.members.iter().map(|member| member.port).collect();
        let first_start =
            if random.chance(50) { FirstStart::JoinThrough(random.pick(&through)) } else { FirstStart::JoinListed };
        let member = self.new_member(id, port, &first_start)?;
        if let FirstStart::JoinListed = first_start {
            self.change(random, "POST", id, member.url.as_bytes(), |response| response.status == 204)?;
        }
        self.join(member, random)?;
        self.run.count("members added", 1);
        Ok(())
    }

    /// Starts an empty member, and sometimes kills it while it joins. Returns its member list once
    /// it is a voter.
    fn join(&mut self, member: Member, random: &mut Random) -> anyhow::Result<Vec<Value>> {
        let (id, client_port) = (member.id, member.port);
        self.members.push(member);
        let at = self.members.len() - 1;
        self.start(at)?;
        self.run.add_member(self.members[at].endpoint());
        if random.chance(30) {
            self.run.stop_faults.wait(random.millis(0..500));
            self.kill(at)?;
            self.start(at)?;
        }
        poll(&format!("member {id} votes"), TIMEOUT, || {
            if let Err(error) = self.check() {
                return Some(Err(error));
            }
            let members = status(client_port)?["members"].as_array()?.clone();
            members.iter().any(|member| member["id"] == id && member["votes"] == true).then_some(Ok(members))
        })?
    }

    /// Removes a member. If it is running, it must log the removal and exit.
    pub fn remove(&mut self, id: u64, random: &mut Random) -> anyhow::Result<()> {
        self.run.remove_member(id);
        self.change(random, "DELETE", id, b"", |response| response.status == 204)?;
        let at = self.position(id);
        if self.members[at].is_running() {
            let (code, last) = self.wait_exit(at, "it was removed")?;
            let is_logged = self.members[at].log().contains("was removed from the cluster");
            ensure!(code == Some(0) && is_logged, "member {id} was removed and exited with {code:?}: {last}");
        }
        self.members.remove(at).discard(&mut self.removed_logs)?;
        self.run.count("members removed", 1);
        Ok(())
    }

    /// Retries a membership change at random members until it succeeds.
    fn change(
        &mut self,
        random: &mut Random,
        method: &str,
        id: u64,
        body: &[u8],
        is_done: impl Fn(&Response) -> bool,
    ) -> anyhow::Result<()> {
        let mut last = String::new();
        let made = poll(&format!("{method} /{id}"), TIMEOUT, || {
            if let Err(error) = self.check() {
                return Some(Err(error));
            }
            let up: Vec<u16> =
                self.members.iter().filter(|member| member.is_running()).map(|member| member.port).collect();
            match send_request(method, random.pick(&up), &format!("/{id}"), body, Duration::from_secs(5)) {
                Ok(response) if is_done(&response) => return Some(Ok(())),
                Ok(response) => last = format!("{} {}", response.status, response.text()),
                Err(error) => last = error.to_string(),
            }
            None
        });
        made.with_context(|| format!("the last response was {last}"))?
    }

    /// Starts all members and waits until they serve requests and hold the same state.
    pub fn must_agree(&mut self) -> anyhow::Result<()> {
        for at in 0..self.members.len() {
            if !self.members[at].is_running() {
                self.start(at)?;
            }
        }
        self.wait_ready()?;
        for member in &self.members {
            for (method, expected) in [("PUT", 204), ("GET", 200)] {
                let what = format!("{method} at member {}", member.id);
                poll(&what, TIMEOUT, || {
                    let response =
                        send_request(method, member.port, "/after-all", b"x", Duration::from_secs(5)).ok()?;
                    (response.status == expected).then_some(())
                })?;
            }
        }
        let mut seen: Vec<Vec<String>> = Vec::new();
        let agreed = poll("equal state on all members", TIMEOUT, || {
            let what = |status: Value| ["applied", "state_hash", "log_hash"].map(|field| status[field].to_string());
            seen = self
                .members
                .iter()
                .map(|member| status(member.port).map(what).into_iter().flatten().collect())
                .collect();
            seen.windows(2).all(|pair| pair[0] == pair[1]).then_some(())
        });
        agreed.with_context(|| format!("{seen:?}"))?;
        self.check()
    }

    /// Stops all members with SIGTERM. Each must exit with 0.
    pub fn stop(&mut self) -> anyhow::Result<()> {
        for at in 0..self.members.len() {
            self.members[at].node.signal(Signal::TERM);
            let (code, last) = self.wait_exit(at, "it got TERM")?;
            ensure!(code == Some(0), "member {} stopped with {code:?}: {last}", self.members[at].id);
        }
        Ok(())
    }

    /// Kills all members that still run.
    pub fn kill_all(&mut self) -> anyhow::Result<()> {
        for at in 0..self.members.len() {
            if self.members[at].is_running() {
                self.kill_in_any_state(at)?;
            }
        }
        Ok(())
    }

    /// Returns the log files of all current and removed members.
    pub fn logs(&self) -> Vec<PathBuf> {
        let present = self.members.iter().map(|member| member.node.log.clone());
        present.chain(self.removed_logs.iter().cloned()).collect()
    }
}

/// Returns the URL of a proxy. It has a name, so that a slow name server affects it.
fn peer_url(port: u16) -> String {
    format!("http://localhost:{port}")
}

fn join_flag(client_port: u16) -> String {
    format!("--join=http://127.0.0.1:{client_port}")
}

fn is_ready(port: u16) -> bool {
    send_request("GET", port, "/readyz", b"", Duration::from_secs(2)).is_ok_and(|response| response.status == 200)
}
