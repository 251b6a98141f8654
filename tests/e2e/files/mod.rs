//! Tests `import --files`, `export --files` and `watch --files`.

mod check;
mod checkout;
mod crashes;
mod neighbors;
mod nginx;
mod once;
mod process;
mod programs;
mod push;
mod watch;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use crate::harness::{Cluster, KillOnDrop, Node, block_on, raftkv, wait_for_or};
use crate::shell::Shell;

const PUSH: &str = "import --files site --prefix web/ --delete --yes";
const WATCH: &str = "watch web/ --prefix --files config";
const ONCE: &str = "watch web/ --prefix --files config --once";

/// The content of each file, by its relative path.
type Files = BTreeMap<PathBuf, Vec<u8>>;

fn files(pairs: &[(&str, &str)]) -> Files {
    pairs.iter().map(|(path, text)| (path.into(), text.as_bytes().to_vec())).collect()
}

fn write_files(root: &Path, files: &Files) {
    for (path, content) in files {
        let path = root.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
}

/// Resolves a directory once, and reads its files except for the watcher's state. Returns `None` if
/// the directory is missing, or a file vanishes meanwhile.
fn read_files(directory: &Path) -> Option<Files> {
    let root = fs::canonicalize(directory).ok()?;
    let mut files = Files::new();
    let mut unread = vec![root.clone()];
    while let Some(path) = unread.pop() {
        if !path.is_dir() {
            files.insert(path.strip_prefix(&root).unwrap().to_owned(), fs::read(path).ok()?);
        } else if path != root.join(".raftkv") {
            unread.extend(fs::read_dir(path).ok()?.flatten().map(|entry| entry.path()));
        }
    }
    Some(files)
}

/// Returns the sorted names in a directory.
fn names_in(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names = Vec::from_iter(entries);
    names.sort();
    names
}

fn mode_of(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

/// Returns a file's inode and its modification time.
fn identity(path: &Path) -> (u64, SystemTime) {
    let metadata = fs::metadata(path).unwrap();
    (metadata.ino(), metadata.modified().unwrap())
}

/// Runs `watch --once` on the directory `config` with `launcher`, which starts `raftkv` with the
/// arguments that are added to it. Returns the exit code and stderr.
fn run_once(cluster: &Cluster, mut launcher: Command, arguments: &[&str]) -> (Option<i32>, String) {
    launcher.args(ONCE.split(' ')).args(arguments).env("RAFTKV_ENDPOINTS", cluster.nodes[0].endpoint());
    let output = launcher.current_dir(cluster.root.path()).output().unwrap();
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

/// Makes the directory `site` have exactly these files, and pushes it.
fn push(shell: &Shell, pairs: &[(&str, &str)]) {
    let site = shell.dir.join("site");
    if site.exists() {
        fs::remove_dir_all(&site).unwrap();
    }
    write_files(&site, &files(pairs));
    shell.must_run(PUSH);
}

fn put(node: &Node, key: impl AsRef<[u8]>, value: &'static str) {
    block_on(node.client().put(key, value)).unwrap();
}

fn revision(node: &Node) -> u64 {
    node.status().unwrap()["revision"].as_u64().unwrap()
}

/// Names that must never become a path, after the prefix.
fn unusable_names(shell: &Shell) -> Vec<String> {
    let absolute = shell.dir.join("escaped").display().to_string();
    let names = ["", "..", "../out", "a/../../out", "./x", "x//y", "x/", "n\0l", ".git/config", "x/.GIT"];
    names.map(str::to_owned).into_iter().chain([absolute, "l".repeat(256), "d/".repeat(2000) + "f"]).collect()
}

/// A process that keeps the directory `config` equal to `web/`.
struct Watcher {
    process: KillOnDrop,
    directory: PathBuf,
    log: PathBuf,
}

impl Watcher {
    fn start(cluster: &Cluster, arguments: &[&str]) -> Self {
        Watcher::launch(cluster, raftkv(&[]), arguments)
    }

    /// `command` runs `raftkv` with the arguments that are added to it.
    fn launch(cluster: &Cluster, mut command: Command, arguments: &[&str]) -> Self {
        let root = cluster.root.path();
        let endpoints = Vec::from_iter(cluster.nodes.iter().map(Node::endpoint)).join(",");
        let log = root.join("watch.log");
        command.args(["watch", "web/", "--prefix", "--files", "config", "--endpoints", &endpoints]).args(arguments);
        let process = KillOnDrop(command.current_dir(root).stderr(File::create(&log).unwrap()).spawn().unwrap());
        Watcher { process, directory: root.join("config"), log }
    }

    fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    fn wait_logged(&self, text: &str) {
        wait_for_or(|| format!("{text:?} in\n{}", self.log()), || self.log().contains(text).then_some(()));
    }

    fn wait_files(&self, pairs: &[(&str, &str)]) {
        let what = || format!("{pairs:?}, not {:?}\n{}", read_files(&self.directory), self.log());
        wait_for_or(what, || read_files(&self.directory).filter(|found| *found == files(pairs)));
    }
}
