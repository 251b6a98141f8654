//! Provides what safe Rust cannot: two small C programs, and private namespaces, so that mounts and
//! packet filters disappear with the process. Detects which faults the host does not support.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context as _, ensure};
use raftkv_test_support::threads::can_stop_threads;

use crate::options::{Fault, FileSystem};
use crate::requirements::succeeds;

/// Set in the process that runs in its own namespaces.
const MARK: &str = "CHAOS_OWN_NAMESPACES";

/// Returns the tool or privilege that a fault needs and the host lacks, if any.
pub fn missing(fault: Fault, file_system: FileSystem) -> Option<&'static str> {
    // LD_PRELOAD and the shutdown ioctl need glibc and Linux.
    if fault.needs_c_compiler() && !cfg!(all(target_os = "linux", target_env = "gnu")) {
        return Some("Linux with glibc");
    }
    if fault.needs_c_compiler() && !succeeds("cc --version") {
        return Some("a C compiler named cc");
    }
    if matches!(fault, Fault::Stall | Fault::Gray) && !can_stop_threads() {
        return Some("Linux and permission for ptrace");
    }
    if !fault.needs_root() {
        return None;
    }
    if !rustix::process::geteuid().is_root() {
        return Some("root");
    }
    if !succeeds("unshare --mount --net true") {
        return Some("permission for namespaces");
    }
    if fault == Fault::Packets {
        let has_tools = succeeds("nft --version") && succeeds("ip -V");
        return (!has_tools).then_some("the programs nft and ip");
    }
    let has_loops = Path::new("/dev/loop-control").exists() && succeeds(&format!("mkfs.{} -V", file_system.name()));
    (!has_loops || !succeeds("ip -V")).then_some("loop devices, ip, and the mkfs program of the file system")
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

/// Paths of the programs and libraries that a run uses.
#[derive(Debug, Clone, Default)]
pub struct Tools {
    /// Replaces the server that cargo built.
    pub server: Option<String>,
    pub preload: Option<PathBuf>,
    pub power_cut: Option<PathBuf>,
}

impl Tools {
    pub fn build(home: &Path, faults: &[Fault], server: Option<String>) -> anyhow::Result<Self> {
        let mut tools = Tools { server, ..Tools::default() };
        if faults.contains(&Fault::Fsync) || faults.contains(&Fault::Gray) {
            tools.preload = Some(compile(home, "preload", &["-shared", "-fPIC"])?);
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
    stdout_of(command).map(drop)
}

/// Like [`run_command`], but returns the command's stdout.
pub fn stdout_of(command: &mut Command) -> anyhow::Result<String> {
    let output = command.stdin(Stdio::null()).output().with_context(|| format!("run {command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
