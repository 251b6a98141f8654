//! The process of one member, and the faults that the user can inject into it.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use std::{env, io};

use raftkv_base::blocking;
use raftkv_process::ProcessGroup;
use rustix::process::{Pid, Signal, kill_process};
use tokio::net::TcpStream;
use tokio::time::sleep;

use super::IDS;
use super::faults::ProcessFault;
use super::network::{DemoAddresses, Network, OpenPort, listen};

/// Three times the default, so that a person can follow an election.
const ELECTION_TICKS: u64 = 30;

/// How often the demo checks whether a new process listens.
const START_POLL_INTERVAL: Duration = Duration::from_millis(20);

pub struct DemoMember {
    pub id: u64,
    data_dir: PathBuf,
    network: Arc<Network>,
    /// `None` while the member is down.
    process: Option<MemberProcess>,
}

struct MemberProcess {
    /// Dropping the group kills the process.
    group: ProcessGroup,
    child: Child,
    /// The proxy of the peer port. It closes with the process, because a refused connection tells
    /// the other members that the process is dead.
    proxy: OpenPort,
}

impl DemoMember {
    pub fn new(id: u64, data_dir: PathBuf, network: Arc<Network>) -> Self {
        DemoMember { id, data_dir, network, process: None }
    }

    /// Starts the process of a member that is down. A partition outlasts a restart.
    pub async fn start(&mut self) -> io::Result<()> {
        let id = self.id;
        let network = self.network.clone();
        let DemoAddresses { client, redis, proxy, peer } = *network.addresses(id);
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
        let (group, mut child) = ProcessGroup::spawn(command)?;
        // Wait until the member listens before clearing its fault. Otherwise the console would
        // report the refused connections as a problem.
        while TcpStream::connect(client).await.is_err() && child.try_wait()?.is_none() {
            sleep(START_POLL_INTERVAL).await;
        }
        self.process = Some(MemberProcess { group, child, proxy });
        self.set_fault(None);
        Ok(())
    }

    /// Records that the member is down if its process has exited without a command of the demo.
    /// Returns a message about that.
    pub fn notice_exit(&mut self) -> Option<String> {
        let is_running = matches!(self.process.as_mut()?.child.try_wait(), Ok(None));
        if is_running {
            return None;
        }
        self.end_process(ProcessFault::Exited);
        Some(format!("member {} has exited; see {}.log", self.id, self.data_dir.display()))
    }

    /// Kills the process, and waits until its ports are free for the next one.
    pub async fn kill(&mut self) {
        if let Some(proxy) = self.end_process(ProcessFault::Killed) {
            proxy.abort();
            blocking::outcome(proxy.await);
        }
    }

    pub fn freeze(&self) -> io::Result<()> {
        self.signal(Signal::STOP)?;
        self.set_fault(Some(ProcessFault::Frozen));
        Ok(())
    }

    pub fn thaw(&self) -> io::Result<()> {
        self.signal(Signal::CONT)?;
        self.set_fault(None);
        Ok(())
    }

    /// Ends the process, if there is one, and returns its proxy.
    fn end_process(&mut self, fault: ProcessFault) -> Option<OpenPort> {
        let MemberProcess { group, mut child, proxy } = self.process.take()?;
        self.set_fault(Some(fault));
        drop(group);
        child.wait().ok();
        Some(proxy)
    }

    fn signal(&self, signal: Signal) -> io::Result<()> {
        let process = self.process.as_ref().ok_or_else(|| io::Error::other("it is down"))?;
        Ok(kill_process(Pid::from_child(&process.child), signal)?)
    }

    fn set_fault(&self, fault: Option<ProcessFault>) {
        self.network.change(|faults| {
            match fault {
                Some(fault) => faults.processes.insert(self.id, fault),
                None => faults.processes.remove(&self.id),
            };
        });
    }
}

impl Drop for DemoMember {
    fn drop(&mut self) {
        self.end_process(ProcessFault::Killed);
    }
}
