//! The process of one member, and the faults that the user can inject into it.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::{env, io};

use rustix::process::{Pid, Signal, kill_process};

use super::network::{Addresses, IDS, Network, Server, listen};
use crate::cli::error::warn;
use crate::cli::process_group::ProcessGroup;

/// Three times the default, so that a person can follow an election.
const ELECTION_TICKS: usize = 30;

pub struct Member {
    pub id: usize,
    data_dir: PathBuf,
    network: Arc<Network>,
    /// `None` while the member is down.
    process: Option<Process>,
}

struct Process {
    /// Dropping the group kills the process.
    group: ProcessGroup,
    child: Child,
    /// The proxy of the peer port. It closes with the process, because a refused connection tells
    /// the other members that the process is dead.
    _proxy: Server,
}

impl Member {
    pub fn new(id: usize, data_dir: PathBuf, network: Arc<Network>) -> Self {
        Member { id, data_dir, network, process: None }
    }

    /// Starts the process unless it is running. A partition outlasts a restart.
    pub async fn start(&mut self) -> io::Result<()> {
        if self.process.is_some() {
            return Ok(());
        }
        let id = self.id;
        let network = self.network.clone();
        let Addresses { client, redis, proxy, peer } = *network.addresses(id);
        let cluster = IDS.map(|id| format!("http://{}", network.addresses(id).proxy)).join(",");
        let flags = format!(
            "--id={id} --cluster={cluster} --listen={client} --listen-redis={redis} --listen-peer={peer} \
             --election-ticks={ELECTION_TICKS} --wal-segment-bytes=16MiB --data-dir"
        );
        let log = File::options().create(true).append(true).open(self.data_dir.with_extension("log"))?;
        let mut command = Command::new(env::current_exe()?);
        command.args(flags.split(' ')).arg(&self.data_dir).stdin(Stdio::null()).stderr(log);
        // The user's variables may name the data, the secret or the backups of a real cluster.
        command.env_clear();

        let proxy = listen(proxy, move |socket| network.clone().relay(socket, id)).await?;
        let (group, child) = ProcessGroup::spawn(command)?;
        self.process = Some(Process { group, child, _proxy: proxy });
        self.network.change(self.id, |faults| faults.is_down = false);
        Ok(())
    }

    /// Records that the member is down if its process has exited without a command of the demo.
    pub fn notice_exit(&mut self) {
        let Some(process) = &mut self.process else { return };
        let is_running = matches!(process.child.try_wait(), Ok(None));
        if !is_running {
            warn(format_args!("member {} has exited; see {}.log", self.id, self.data_dir.display()));
            self.kill();
        }
    }

    pub fn kill(&mut self) {
        self.network.change(self.id, |faults| {
            faults.is_down = true;
            faults.is_frozen = false;
        });
        if let Some(Process { group, mut child, .. }) = self.process.take() {
            drop(group);
            child.wait().ok();
        }
    }

    pub fn set_frozen(&self, is_frozen: bool) {
        let signal = if is_frozen { Signal::STOP } else { Signal::CONT };
        let Some(process) = &self.process else { return };
        let sent = kill_process(Pid::from_child(&process.child), signal);
        if sent.is_ok() {
            self.network.change(self.id, |faults| faults.is_frozen = is_frozen);
        }
    }

    pub fn reconnect(&self) {
        self.network.change(self.id, |faults| faults.is_cut_off = false);
        self.set_frozen(false);
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.kill();
    }
}
