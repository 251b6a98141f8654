//! Tests real programs that read the watcher's directory without a reload command.

use std::process::Stdio;

use super::*;
use crate::harness::{command, free_port, request, wait_for};
use crate::requirements::require_program;

#[test]
fn traefik_notices_each_push() {
    if !require_program("traefik") {
        return;
    }
    let cluster = Cluster::start(1);
    let (shell, port) = (Shell::new(&cluster), free_port());
    let watcher = Watcher::start(&cluster, &[]);
    watcher.wait_logged("has 0 files");
    let mut traefik = command("traefik");
    traefik.args([
        "--global.checkNewVersion=false",
        "--ping.manualRouting",
        "--providers.providersThrottleDuration=10ms",
    ]);
    traefik.args(["--providers.file.directory=config", &format!("--entrypoints.web.address=127.0.0.1:{port}")]);
    let _traefik = KillOnDrop(traefik.current_dir(&shell.dir).stdout(Stdio::null()).spawn().unwrap());

    let status = |name: &str| request("GET", port, &format!("/{name}"), b"").ok().map(|response| response.status);
    let mut previous = "none";
    for (file, name) in [("a.yml", "first"), ("a.yml", "changed"), ("b.yml", "moved")] {
        let route = format!("http:\n  routers:\n    {name}: {{rule: 'Path(`/{name}`)', service: ping@internal}}\n");
        push(&shell, &[(file, &route)]);
        wait_for(name, || (status(name) == Some(200) && status(previous) == Some(404)).then_some(()));
        previous = name;
    }
}

/// PHP caches the target of each link in a path for two minutes.
#[test]
fn php_reads_each_push_at_once() {
    if !require_program("php") {
        return;
    }
    let cluster = Cluster::start(1);
    let (shell, port) = (Shell::new(&cluster), free_port());
    shell.write("index.php", "<?php echo file_get_contents(__DIR__ . '/config/d/db.json');");
    let mut php = command("php");
    php.args(["-n", "-q", "-S", &format!("127.0.0.1:{port}")]).current_dir(&shell.dir).stderr(Stdio::null());
    let _php = KillOnDrop(php.spawn().unwrap());
    let watcher = Watcher::start(&cluster, &[]);
    for content in ["1", "2", "3"] {
        push(&shell, &[("d/db.json", content)]);
        watcher.wait_files(&[("d/db.json", content)]);
        assert_eq!(wait_for("PHP", || request("GET", port, "/", b"").ok()).text(), content);
    }
}
