//! Defines the command line, the fault names, and the command that reproduces a run. The parser
//! also accepts libtest's arguments, because `cargo test` passes them to every test target.

use std::time::Duration;

use clap::{Parser, ValueEnum};

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Fault {
    /// Kill a member, the leader, a majority or all members with SIGKILL, and restart them
    Kill,
    /// Pause a member, the leader or a majority for up to 4 s with SIGSTOP and SIGCONT
    Pause,
    /// Stop one thread of a member for up to 5 s, while its other threads run on. Needs ptrace
    Stall,
    /// Split the members into groups that cannot reach each other
    Partition,
    /// Block all messages to a member, or all messages from it
    OneWay,
    /// Delay one link, the links of a member, or all links by up to 300 ms
    Slow,
    /// Break connections in the middle of a message
    Loss,
    /// Pass only 64 bytes at a time on some links
    Trickle,
    /// Limit the bandwidth of some links to less than the clients write
    Narrow,
    /// Stall the connections on some links at their first large packet
    Mtu,
    /// Drop 5 to 100 % of the packets on some links. Needs root and nftables; runs in its own
    /// network namespace
    Packets,
    /// Delete the data directory of a member. The member must replace itself under a new ID
    Wipe,
    /// Flip a bit in the log, in its last frame or in a snapshot, or zero a sector of the log. The
    /// member must recover, or name the file and be replaced
    Flip,
    /// Kill a member, a majority or all members, and leave a torn write in each log. They must start
    Tear,
    /// Add and remove members, including the leader
    Churn,
    /// Exceed the quota, then isolate a member. It must reject puts, accept deletes, and serve no
    /// stale reads
    FullStore,
    /// Hold a bad link, a hung store, a hung or full disk, slow DNS or a wrong secret steady for
    /// about 15 s, and check the verdicts against real writes. Needs a C compiler and ptrace
    Gray,
    /// Fail one fsync of the log. The member must exit. Needs a C compiler
    Fsync,
    /// Fill the disks. Members must reject writes until there is space. Needs root
    DiskFull,
    /// Cut the power of a member, a majority or all members, which loses unsynced data. Needs root
    /// and a C compiler
    PowerCut,
}

impl Fault {
    /// Returns whether the fault affects links and not members.
    pub fn is_network_fault(self) -> bool {
        use Fault::{Loss, Mtu, Narrow, OneWay, Packets, Partition, Slow, Trickle};
        matches!(self, Partition | OneWay | Slow | Loss | Trickle | Narrow | Mtu | Packets)
    }

    pub fn needs_disks(self) -> bool {
        matches!(self, Fault::DiskFull | Fault::PowerCut)
    }

    pub fn needs_root(self) -> bool {
        self.needs_disks() || self == Fault::Packets
    }

    /// A gray fault would take up all of a short run.
    fn is_default(self) -> bool {
        !self.needs_root() && self != Fault::Gray
    }

    pub fn needs_c_compiler(self) -> bool {
        matches!(self, Fault::Fsync | Fault::Gray | Fault::PowerCut)
    }

    /// Some faults need three nodes, so that a quorum remains without the affected member.
    fn nodes_min(self) -> u64 {
        if matches!(self, Fault::Wipe | Fault::Flip | Fault::FullStore | Fault::Gray) { 3 } else { 1 }
    }

    /// Relative frequency among the faults of the same kind.
    pub fn weight(self) -> usize {
        match self {
            Fault::Kill => 12,
            Fault::Partition | Fault::PowerCut => 6,
            Fault::Pause | Fault::Packets => 4,
            Fault::OneWay | Fault::Loss | Fault::Slow | Fault::Narrow | Fault::Mtu => 2,
            Fault::Stall | Fault::Fsync | Fault::Churn | Fault::Tear => 2,
            Fault::Trickle | Fault::Wipe | Fault::Flip | Fault::FullStore | Fault::DiskFull | Fault::Gray => 1,
        }
    }

    /// Returns the name on the command line.
    pub fn name(self) -> String {
        self.to_possible_value().expect("every fault has a name").get_name().to_owned()
    }
}

/// The file system of the members' own disks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum FileSystem {
    Ext4,
    Xfs,
    Btrfs,
}

impl FileSystem {
    /// Returns the name on the command line, which `mkfs` uses too.
    pub fn name(self) -> String {
        self.to_possible_value().expect("every file system has a name").get_name().to_owned()
    }
}

/// Injects faults into a cluster of real processes while clients write and read through every
/// member. Then repairs the cluster and checks that no acknowledged write is lost and that the
/// history is linearizable.
#[derive(Debug, Clone, Parser)]
#[command(name = "scripts/test chaos", bin_name = "scripts/test chaos", max_term_width = 100, after_help = EXAMPLES)]
// `scripts/test chaos` passes a random seed, which a later `--seed` overrides.
#[command(args_override_self = true)]
pub struct Options {
    /// Number of initial members
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=9))]
    pub nodes: u64,
    /// Seed for the faults, the requests and the number of worker threads; reproduces a run as far
    /// as timing allows [default: random with scripts/test chaos, 1 with scripts/test e2e]
    #[arg(long, default_value_t = 1, hide_default_value = true)]
    pub seed: u64,
    /// Duration, or the maximum duration with --kills or --partitions [default: 0.3, or 24 hours
    /// with those]
    #[arg(long)]
    pub minutes: Option<f64>,
    /// Run until this many processes were killed with SIGKILL
    #[arg(long)]
    pub kills: Option<u64>,
    /// Run until the network was partitioned this many times
    #[arg(long)]
    pub partitions: Option<u64>,
    /// Inject only these faults [default: all that do not need root, except gray]
    #[arg(long, value_delimiter = ',', value_name = "FAULT,…")]
    pub only: Vec<Fault>,
    /// Exclude these faults
    #[arg(long, value_delimiter = ',', value_name = "FAULT,…", hide_possible_values = true)]
    pub without: Vec<Fault>,
    /// Inject all faults, including those that need root
    #[arg(long, conflicts_with = "only")]
    pub all: bool,
    /// File system of the disks for disk-full and power-cut
    #[arg(long, value_enum, default_value_t = FileSystem::Ext4)]
    pub file_system: FileSystem,
    /// Number of clients. Client 0 uses HTTP, 1 the JSON gateway, 2 gRPC, 3 Redis, and so on
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(4..=64))]
    pub clients: u64,
    /// Requests per second of all clients together
    #[arg(long, default_value_t = 600, value_parser = clap::value_parser!(u64).range(1..=20_000))]
    pub rate: u64,
    /// Server binary to test [default: the one that cargo built]
    #[arg(long, value_name = "PATH")]
    pub binary: Option<String>,
    /// Instead of injecting faults, upgrade a cluster from this binary, as scripts/upgrade does
    #[arg(long, value_name = "PATH")]
    #[arg(conflicts_with_all = ["nodes", "minutes", "kills", "partitions", "only", "without", "all"])]
    pub upgrade_from: Option<String>,
    /// Hide the newest command format from the old binary of the upgrade. Needs a debug build
    #[arg(long, requires = "upgrade_from")]
    pub test_format: bool,
    /// Run the members of the upgrade with `raftkv etcd`
    #[arg(long, requires = "upgrade_from", conflicts_with = "test_format")]
    pub etcd_flags: bool,
    /// Keep logs, data and history of a successful run too
    #[arg(long)]
    pub keep: bool,
    #[command(flatten)]
    libtest: Libtest,
}

const EXAMPLES: &str = "\
Examples:
  scripts/test chaos --seed 7 --minutes 2
  scripts/test chaos --nodes 5 --kills 1000 --partitions 200
  scripts/test chaos --only kill,partition --minutes 5
  sudo -E scripts/test chaos --all --minutes 10

The last line summarizes the run. The exit code is 0 on success and 1 on failure.

After a failure, the last line is the command that reproduces the run. The directory
target/chaos/SEED/ has the logs and data of the members, a journal of the faults,
the client history, and a drawing of the violation.";

/// Arguments that `cargo test -- …` passes to every test target.
#[derive(Debug, Clone, clap::Args)]
struct Libtest {
    #[arg(hide = true)]
    filters: Vec<String>,
    #[arg(long, hide = true)]
    skip: Vec<String>,
    #[arg(long, hide = true)]
    exact: bool,
    #[arg(long, hide = true)]
    ignored: bool,
    #[arg(long, hide = true)]
    list: bool,
    #[arg(long, hide = true)]
    include_ignored: bool,
    #[arg(long, hide = true)]
    nocapture: bool,
    #[arg(long, hide = true)]
    no_capture: bool,
    #[arg(long, hide = true)]
    show_output: bool,
    #[arg(long, short, hide = true)]
    quiet: bool,
    #[arg(long, hide = true)]
    test_threads: Option<usize>,
    #[arg(long, hide = true)]
    color: Option<String>,
    #[arg(long, hide = true)]
    format: Option<String>,
    #[arg(short = 'Z', hide = true)]
    unstable: Vec<String>,
}

impl Options {
    /// Returns whether libtest's arguments select this test. Prints its name for `--list`.
    pub fn is_selected(&self) -> bool {
        const NAME: &str = "chaos";
        let asked = &self.libtest;
        let matches = |filter: &String| if asked.exact { NAME == filter } else { NAME.contains(filter.as_str()) };
        let chosen = asked.filters.is_empty() || asked.filters.iter().any(matches);
        let chosen = chosen && !asked.ignored && !asked.skip.iter().any(matches);
        if asked.list && chosen {
            println!("{NAME}: test");
        }
        chosen && !asked.list
    }

    /// Returns the selected faults that the cluster is large enough for, in declaration order.
    pub fn faults(&self) -> Vec<Fault> {
        if self.upgrade_from.is_some() {
            return Vec::new();
        }
        let every = Fault::value_variants().iter().copied();
        every
            .filter(
                |fault| {
                    if self.only.is_empty() { self.all || fault.is_default() } else { self.only.contains(fault) }
                },
            )
            .filter(|fault| !self.without.contains(fault) && self.nodes >= fault.nodes_min())
            .collect()
    }

    /// Returns the number of worker threads of each member.
    pub fn worker_threads(&self) -> usize {
        [1, 4, 8][(self.seed % 3) as usize]
    }

    /// Returns the maximum duration. A run with --kills or --partitions usually ends earlier.
    pub fn time_max(&self) -> Duration {
        let counted = self.kills.is_some() || self.partitions.is_some();
        let minutes = self.minutes.unwrap_or(if counted { 24.0 * 60.0 } else { 0.3 });
        Duration::from_secs_f64(minutes.max(0.0) * 60.0)
    }

    /// Returns the command that reproduces this run.
    pub fn command(&self) -> String {
        let mut command = format!("scripts/test chaos --seed {}", self.seed);
        let mut add = |name: &str, value: Option<String>| {
            if let Some(value) = value {
                command.push_str(&format!(" --{name} {value}"));
            }
        };
        add("nodes", (self.nodes != 3).then(|| self.nodes.to_string()));
        add("minutes", self.minutes.map(|minutes| minutes.to_string()));
        add("kills", self.kills.map(|kills| kills.to_string()));
        add("partitions", self.partitions.map(|partitions| partitions.to_string()));
        add("file-system", (self.file_system != FileSystem::Ext4).then(|| self.file_system.name()));
        add("clients", (self.clients != 8).then(|| self.clients.to_string()));
        add("rate", (self.rate != 600).then(|| self.rate.to_string()));
        add("binary", self.binary.clone());
        add("upgrade-from", self.upgrade_from.clone());
        let faults: Vec<_> = self.faults().into_iter().map(Fault::name).collect();
        add("only", self.upgrade_from.is_none().then(|| faults.join(",")));
        if self.test_format {
            command.push_str(" --test-format");
        }
        if self.etcd_flags {
            command.push_str(" --etcd-flags");
        }
        command
    }
}
