//! Provides what safe Rust cannot: two small C programs, and namespaces of our own, so that mounts
//! and packet filters end with the process. Reports which faults this machine does not support.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context as _, ensure};

use crate::options::Fault;

/// Set in the process that runs in its own namespaces.
const MARK: &str = "TORMENT_OWN_NAMESPACES";

/// Returns why a fault is impossible here with this number of nodes, or `None` if it is possible.
pub fn missing(fault: Fault, nodes: u64) -> Option<&'static str> {
    if nodes < fault.nodes_min() {
        return Some("it needs three nodes");
    }
    // LD_PRELOAD and the shutdown ioctl need glibc and Linux.
    if fault.needs_c_compiler() && !cfg!(all(target_os = "linux", target_env = "gnu")) {
        return Some("it needs Linux with glibc");
    }
    if fault.needs_c_compiler() && !succeeds(Command::new("cc").arg("--version")) {
        return Some("it needs a C compiler named cc");
    }
    if !fault.needs_root() {
        return None;
    }
    if !rustix::process::geteuid().is_root() {
        return Some("it needs root");
    }
    if !succeeds(Command::new("unshare").args(["--mount", "--net", "true"])) {
        return Some("it needs permission for namespaces");
    }
    if fault == Fault::Packets {
        let has_tools = succeeds(Command::new("nft").arg("--version")) && succeeds(Command::new("ip").arg("-V"));
        return (!has_tools).then_some("it needs the programs nft and ip");
    }
    let has_loops = Path::new("/dev/loop-control").exists() && succeeds(Command::new("mkfs.ext4").arg("-V"));
    (!has_loops || !succeeds(Command::new("ip").arg("-V")))
        .then_some("it needs loop devices and the programs mkfs.ext4 and ip")
}

fn succeeds(command: &mut Command) -> bool {
    command.stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok_and(|status| status.success())
}

/// Runs this program again in its own mount and network namespaces and returns its exit code.
/// Returns `None` if this process already has them.
pub fn with_own_namespaces() -> anyhow::Result<Option<ExitCode>> {
    if std::env::var_os(MARK).is_some() {
        run_command(Command::new("ip").args(["link", "set", "lo", "up"]))?;
        return Ok(None);
    }
    let status = Command::new("unshare")
        .args(["--mount", "--net"])
        .arg(std::env::current_exe()?)
        .args(std::env::args_os().skip(1))
        .env(MARK, "1")
        .status()
        .context("run unshare")?;
    Ok(Some(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE }))
}

/// Paths of the library that fails an fsync and of the program that cuts the power.
#[derive(Debug, Clone, Default)]
pub struct Tools {
    pub fail_once: Option<PathBuf>,
    pub power_cut: Option<PathBuf>,
}

impl Tools {
    pub fn build(home: &Path, faults: &[Fault]) -> anyhow::Result<Self> {
        let mut tools = Tools::default();
        if faults.contains(&Fault::Fsync) {
            tools.fail_once = Some(compile(home, "fail_once", &["-shared", "-fPIC"])?);
        }
        if faults.contains(&Fault::PowerCut) {
            tools.power_cut = Some(compile(home, "power_cut", &[])?);
        }
        Ok(tools)
    }
}

fn compile(home: &Path, name: &str, flags: &[&str]) -> anyhow::Result<PathBuf> {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/chaos").join(name).with_extension("c");
    let built = home.join(name);
    run_command(Command::new("cc").args(["-O1", "-Wall", "-o"]).arg(&built).args(flags).arg(source).arg("-ldl"))?;
    Ok(built)
}

/// Runs a command. Returns an error with its stderr if it fails.
pub fn run_command(command: &mut Command) -> anyhow::Result<()> {
    let output = command.stdin(Stdio::null()).output().with_context(|| format!("run {command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
