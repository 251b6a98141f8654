//! Tests backups against SeaweedFS, through a proxy that injects faults.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use raftkv_client::{Client, Op, Txn};
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{files, is_metadata, text, wait_archived, wait_backup, wait_status};
use crate::harness::{
    Cluster, KillOnDrop, Node, StopOnDrop, binary, block_on, command, free_port, must_run, raftkv, wait_for,
};
use crate::requirements::{require_path, require_program};
use crate::undo::keys;

const URL: &str = "s3://bucket/prefix";
const SECRET_KEY: &str = "hunter2";

/// An S3 server with one bucket.
struct S3 {
    port: u16,
    proxy_port: u16,
    faults: Arc<Faults>,
    _process: KillOnDrop,
    _directory: TempDir,
}

#[derive(Default)]
struct Faults {
    /// The next upload hangs at its second part. That clears the flag.
    hangs: AtomicBool,
    /// Downloads of backups have a flipped bit.
    corrupts: AtomicBool,
    /// Requests to delete an object break the connection.
    refuses_deletes: AtomicBool,
    /// This many further requests get 503.
    throttled_requests: AtomicU32,
    /// Each connection breaks after 6 MiB in one direction.
    breaks: AtomicBool,
    /// The server rejects the checksum headers, instead of requiring them.
    rejects_checksums: AtomicBool,
}

impl S3 {
    fn start() -> Option<Self> {
        if !require_program("weed") || !require_program("curl") {
            return None;
        }
        let (port, directory) = (free_port(), TempDir::new().unwrap());
        let ports = ["master.port", "master.port.grpc", "volume.port", "volume.port.grpc", "filer.port"];
        let ports = ports.into_iter().chain(["filer.port.grpc", "s3.port.grpc"]);
        let mut weed = command("weed");
        weed.args([
            "-logtostderr",
            "server",
            "-dir=.",
            "-ip=127.0.0.1",
            "-master.volumeSizeLimitMB=64",
            "-volume.max=32",
        ])
        .args(["-s3", &format!("-s3.port={port}"), "-s3.port.iceberg=0"])
        .args(["-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"])
        .args(ports.map(|flag| format!("-{flag}={}", free_port())))
        .envs([("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", SECRET_KEY)])
        .current_dir(&directory)
        .stderr(File::create(directory.path().join("log")).unwrap());
        let (process, faults) = (KillOnDrop(weed.spawn().unwrap()), Arc::<Faults>::default());
        let s3 = S3 { port, proxy_port: proxy(port, faults.clone()), faults, _process: process, _directory: directory };
        wait_for("a bucket", || s3.curl("PUT", ""));
        Some(s3)
    }

    fn curl(&self, method: &str, query: &str) -> Option<String> {
        let mut curl = command("curl");
        curl.args(["-sf", "--aws-sigv4", "aws:amz:us-east-1:s3", "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
        curl.args(["-u", &format!("id:{SECRET_KEY}"), "-X", method]);
        let output = curl.arg(format!("http://127.0.0.1:{}/bucket{query}", self.port)).output().unwrap();
        output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
    }

    /// Returns the URLs of the backups, or with `?uploads=` those of the open multipart uploads.
    fn list(&self, query: &str) -> Vec<String> {
        let xml = self.curl("GET", query).unwrap();
        let keys = xml.split("<Key>").skip(1).map(|rest| rest.split_once('<').unwrap().0);
        keys.filter(|key| !is_metadata(key)).map(|key| format!("s3://bucket/{key}")).collect()
    }

    /// Returns the environment of a client on a machine without CA certificates.
    fn variables(&self) -> Vec<(&'static str, String)> {
        vec![
            ("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{}", self.proxy_port)),
            ("AWS_ACCESS_KEY_ID", "id".to_owned()),
            ("AWS_SECRET_ACCESS_KEY", SECRET_KEY.to_owned()),
            ("SSL_CERT_FILE", "/dev/null".to_owned()),
            ("SSL_CERT_DIR", "/nonexistent".to_owned()),
            // For scripts/test coverage.
            ("LLVM_PROFILE_FILE", std::env::var("LLVM_PROFILE_FILE").unwrap_or_default()),
        ]
    }

    /// Restarts all members with scheduled backups.
    fn schedule(&self, cluster: &mut Cluster, flags: &[&str]) {
        for node in &mut cluster.nodes {
            node.kill();
            let variables = self.variables().into_iter().map(|(name, value)| format!("{name}={value}"));
            node.launcher = ["env", "-i"].map(str::to_owned).into_iter().chain(variables).collect();
            node.set_flags(&[&["--backup-to", URL], flags].concat());
        }
        cluster.start_all();
    }

    /// Runs `raftkv` with some variables changed, or removed if they are empty. Returns whether it
    /// succeeded, and all that it printed.
    fn run(&self, args: &[&str], changes: &[(&str, &str)]) -> (bool, String) {
        let mut raftkv = raftkv(args);
        raftkv.env_clear().envs(self.variables());
        for (name, value) in changes {
            if value.is_empty() {
                raftkv.env_remove(name)
            } else {
                raftkv.env(name, value)
            };
        }
        let output = raftkv.output().unwrap();
        (output.status.success(), String::from_utf8([output.stderr, output.stdout].concat()).unwrap())
    }
}

/// Forwards connections to the port `to` until the tests end. Returns its own port.
fn proxy(to: u16, faults: Arc<Faults>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(server) = TcpStream::connect(("127.0.0.1", to)) else { return };
            for (from, to) in [(client.try_clone().unwrap(), server.try_clone().unwrap()), (server, client)] {
                let (faults, is_response) = (faults.clone(), to.local_addr().is_ok_and(|at| at.port() == port));
                thread::spawn(move || {
                    // Either side may be killed.
                    forward(&from, &to, &faults, is_response).ok();
                    to.shutdown(Shutdown::Both).ok();
                });
            }
        }
    });
    port
}

fn forward(mut from: &TcpStream, mut to: &TcpStream, faults: &Faults, is_response: bool) -> io::Result<u64> {
    let mut buffer = vec![0; 64 << 10];
    let mut forwarded_bytes = 0;
    loop {
        let length @ 1.. = from.read(&mut buffer)? else { return Ok(0) };
        let start = &mut buffer[..length.min(2048)];
        let find = |text: &[u8]| start.windows(text.len()).position(|window| window == text);
        if find(b"partNumber=2").is_some() && faults.hangs.swap(false, Relaxed) {
            return io::copy(&mut from, &mut io::sink());
        }
        if find(b"DELETE /").or(find(b"?delete")).is_some() && faults.refuses_deletes.load(Relaxed) {
            return Ok(0);
        }
        let has_checksum = find(b"x-amz-checksum-").is_some();
        let is_rejected = if faults.rejects_checksums.load(Relaxed) {
            has_checksum && !is_response
        } else {
            // Amazon's S3 has this rule for a bucket with Object Lock.
            find(b"PUT /") == Some(0) && !has_checksum
        };
        if is_rejected {
            return from.write_all(b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n").map(|()| 0);
        }
        if !is_response && faults.throttled_requests.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok()
        {
            from.write_all(b"HTTP/1.1 503 Slow Down\r\ncontent-length: 0\r\n\r\n")?;
            continue;
        }
        forwarded_bytes += length;
        if forwarded_bytes > 6 << 20 && faults.breaks.load(Relaxed) {
            return Ok(0);
        }
        if let Some(at) = find(b"raftkvS\n").filter(|_| is_response && faults.corrupts.load(Relaxed)) {
            start[at] ^= 1;
        }
        to.write_all(&buffer[..length])?;
    }
}

fn client(node: &Node, args: &[&str]) -> String {
    must_run(&[args, &["--endpoints", &node.endpoint(), "--secret-file", text(node.secret.as_ref().unwrap())]].concat())
}

fn write_until_deleted(s3: &S3, node: &Node, backup: &str) {
    wait_for("retention", || {
        client(node, &["put", "other", "value"]);
        (!s3.list("").iter().any(|url| url == backup)).then_some(())
    });
}

/// Puts and deletes the keys of one client until `stop`. Returns each change by its revision.
fn write_changes(client: &Client, name: &str, stop: &AtomicBool) -> BTreeMap<u64, (String, Option<String>)> {
    let (mut changes, mut live) = (BTreeMap::new(), BTreeSet::new());
    block_on(async {
        for count in (0..).take_while(|_| !stop.load(Relaxed)) {
            let key = format!("{name}/{}", fastrand::u8(..20));
            let is_deleted = fastrand::bool() && live.remove(&key);
            live.extend((!is_deleted).then(|| key.clone()));
            let value = (!is_deleted).then(|| format!("{count}"));
            let op = match &value {
                Some(value) => Op::put(&key, value),
                None => Op::delete(&key),
            };
            let revision = client.txn(&Txn::new().then(op)).await.unwrap().revision.unwrap();
            changes.insert(revision, (key, value));
            if count % 50 == 0 {
                // The other client may have compacted a later revision.
                let compacted = client.compact(revision).await;
                assert!(matches!(compacted, Ok(()) | Err(raftkv_client::Error::Compacted(_))), "{compacted:?}");
            }
        }
    });
    changes
}

#[test]
fn any_revision_is_restored_despite_kills_and_pauses() {
    let Some(s3) = S3::start() else { return };
    let mut cluster = Cluster::start(3);
    s3.schedule(&mut cluster, &["--backup-interval=7s"]);
    wait_backup(&cluster.nodes[0]);
    let endpoints = Vec::from_iter(cluster.nodes.iter().map(Node::endpoint)).join(",");
    let (client, stop) =
        (|| Client::new(&endpoints).unwrap().timeout(Duration::from_secs(30)), &AtomicBool::new(false));
    let changes: BTreeMap<_, _> = thread::scope(|scope| {
        let writers = ["a", "b"].map(|name| scope.spawn(move || write_changes(&client(), name, stop)));
        let stopper = StopOnDrop(stop);
        for is_paused in [false, true, false] {
            let (leader, follower) = (cluster.leader(), cluster.follower());
            let id = cluster.nodes[leader].id;
            cluster.nodes[leader].signal(Signal::STOP);
            if !is_paused {
                cluster.nodes[leader].kill();
            }
            wait_status(&cluster.nodes[follower], "archive", |last| last.is_object() && last["member"] != id);
            match is_paused {
                true => cluster.nodes[leader].signal(Signal::CONT),
                false => cluster.nodes[leader].start(),
            }
            // Until then, a resumed member still reports that it leads.
            cluster.nodes[leader].wait_ready();
            wait_archived(&cluster.nodes[follower]);
        }
        drop(stopper);
        writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect()
    });
    let leader = cluster.leader();
    wait_archived(&cluster.nodes[leader]);
    assert_eq!(cluster.nodes[leader].status().unwrap()["backup"]["gaps"], json!([]));
    cluster.nodes.iter_mut().for_each(Node::wipe);

    let last = *changes.last_key_value().unwrap().0;
    for revision in (0..10).map(|_| fastrand::u64(1..last)).chain([last]) {
        let (is_restored, printed) = s3.run(&["export", "--from", URL, "--at", &revision.to_string()], &[]);
        assert!(is_restored, "{printed}");
        let newest = BTreeMap::from_iter(changes.range(..=revision).map(|(_, change)| change.clone()));
        let expected = BTreeMap::from_iter(newest.into_iter().filter_map(|(key, value)| Some((key, value?))));
        let exported = Vec::from_iter(printed.lines().filter(|line| line.starts_with('{'))).join("\n");
        assert_eq!(keys(&exported), expected, "at revision {revision}");
    }
}

/// The machines come back empty and bootstrap a new cluster, which takes backups, too.
#[test]
fn secured_cluster_is_restored_after_total_loss() {
    let Some(s3) = S3::start() else { return };
    let mut cluster = Cluster::start_secured(3, &[]);
    client(&cluster.nodes[0], &["put", "key", "precious"]);
    s3.schedule(&mut cluster, &["--backup-interval=1s", "--backup-retention=1s"]);
    let first = wait_backup(&cluster.nodes[0])["url"].as_str().unwrap().to_owned();
    write_until_deleted(&s3, &cluster.nodes[0], &first);
    let lost = cluster.nodes[0].status().unwrap()["cluster_id"].as_str().unwrap().to_owned();
    cluster.nodes.iter_mut().for_each(Node::wipe);
    let old = s3.list("");
    let (is_intact, printed) = s3.run(&["inspect", URL], &[]);
    assert!(is_intact && printed.contains("intact: 2 keys"), "{printed}");

    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.nodes[0].wait_logged(&format!("run `raftkv restore {URL} --data-dir"), 1);
    cluster.nodes[0].kill();
    must_run(&["restore", "--empty", "--data-dir", text(&cluster.nodes[0].dir)]);
    cluster.nodes[0].start();
    cluster.nodes.iter().for_each(Node::wait_ready);
    let first = wait_backup(&cluster.nodes[0])["url"].as_str().unwrap().to_owned();
    write_until_deleted(&s3, &cluster.nodes[0], &first);
    cluster.nodes.iter_mut().for_each(Node::wipe);
    assert_eq!(Vec::from_iter(s3.list("").into_iter().filter(|url| url.contains(&lost))), old);

    let data_dir = cluster.nodes[0].dir.clone();
    let (is_restored, printed) = s3.run(&["restore", URL, "--data-dir", text(&data_dir)], &[]);
    assert!(!is_restored && printed.contains("backups of 2 timelines"), "{printed}");
    assert!(printed.contains(&format!("--timeline {lost}")), "{printed}");
    let (is_restored, printed) = s3.run(&["restore", URL, "--timeline", &lost, "--data-dir", text(&data_dir)], &[]);
    assert!(is_restored && !files(&data_dir).iter().any(|name| name.contains("download")), "{printed}");
    for node in &mut cluster.nodes {
        node.start();
        node.wait_ready();
        assert_eq!(client(node, &["get", "key"]).trim(), "precious");
    }
    assert_eq!(block_on(cluster.nodes[2].client().members()).unwrap().len(), 3);

    let (is_deleted, printed) = s3.run(&["delete-backups", URL, "--timeline", &lost, "--yes"], &[]);
    assert!(is_deleted && !s3.list("").iter().any(|url| url.contains(&lost)), "{printed}");
}

#[test]
fn interval_gets_its_backup_despite_faults() {
    let Some(s3) = S3::start() else { return };
    let mut cluster = Cluster::start(3);
    (0..11).for_each(|key| cluster.nodes[0].must_put(&format!("key-{key}"), vec![key; 1 << 20]));
    s3.faults.hangs.store(true, Relaxed);
    s3.faults.corrupts.store(true, Relaxed);
    s3.schedule(&mut cluster, &["--backup-interval=30days"]);

    // The leader serves clients while its upload hangs, and aborts it when it is replaced.
    wait_for("a hung upload", || (!s3.faults.hangs.load(Relaxed)).then_some(()));
    let (leader, follower) = (cluster.leader(), cluster.follower());
    cluster.nodes[leader].must_put("during", "the upload");
    assert_eq!(s3.list("?uploads=").len(), 1);
    let successor = cluster.nodes[follower].id.to_string();
    must_run(&["leader", "transfer", &successor, "--endpoints", &cluster.nodes[leader].endpoint()]);

    // Its successor reads back something else than it wrote.
    let follower = &cluster.nodes[follower];
    wait_status(follower, "error", |error| error["message"].as_str().is_some_and(|why| why.contains("cannot verify")));
    assert_eq!(follower.status().unwrap()["backup"]["last"], Value::Null);
    let (is_found, printed) = s3.run(&["inspect", URL], &[]);
    assert!(!is_found, "{printed}");

    s3.faults.corrupts.store(false, Relaxed);
    let last = wait_backup(follower);
    let backups = Vec::from_iter(s3.list("").into_iter().filter(|url| !url.ends_with(".archive")));
    assert_eq!(backups, [last["url"].as_str().unwrap()]);
    wait_for("the end of all uploads", || s3.list("?uploads=").is_empty().then_some(()));
    let (is_intact, printed) = s3.run(&["inspect", URL], &[]);
    assert!(is_intact && printed.contains("intact: 12 keys"), "{printed}");
}

#[test]
fn backup_needs_no_deletion() {
    let Some(s3) = S3::start() else { return };
    let mut cluster = Cluster::start(1);
    s3.faults.refuses_deletes.store(true, Relaxed);
    s3.schedule(&mut cluster, &["--backup-interval=30days"]);
    let last = wait_backup(&cluster.nodes[0]);
    assert_eq!(s3.list(""), [last["url"].as_str().unwrap()]);
}

/// No connection lasts for the whole backup.
#[test]
fn transfers_outlast_broken_links_and_throttling() {
    let Some(s3) = S3::start() else { return };
    let mut cluster = Cluster::start(1);
    (0..13).for_each(|key| cluster.nodes[0].must_put(&format!("key-{key}"), vec![key; 1 << 20]));
    s3.faults.breaks.store(true, Relaxed);
    s3.schedule(&mut cluster, &["--backup-interval=30days"]);
    wait_backup(&cluster.nodes[0]);
    cluster.nodes[0].wipe();

    s3.faults.throttled_requests.store(5, Relaxed);
    let (is_restored, printed) = s3.run(&["restore", URL, "--data-dir", text(&cluster.nodes[0].dir)], &[]);
    assert!(is_restored && printed.contains("retrying") && printed.contains("13 keys"), "{printed}");
}

#[test]
#[ignore = "slow"]
fn memory_does_not_grow_with_the_archive() {
    if !require_path("/proc/self/status") {
        return;
    }
    let Some(s3) = S3::start() else { return };
    let mut cluster = Cluster::start(1);
    s3.schedule(&mut cluster, &["--backup-interval=30days"]);
    let node = &cluster.nodes[0];
    wait_backup(node);
    // The leader archives 4 MiB without delay.
    let add_archive_file = || {
        (0..4).for_each(|_| node.must_put("key", vec![b'v'; 1 << 20]));
        wait_archived(node);
    };

    (0..2).for_each(|_| add_archive_file());
    let short_mib = peak_memory_mib(&s3, "history --limit 1 --from");
    (0..18).for_each(|_| add_archive_file());
    for line in ["history --limit 1 --from", "history --since 80 --from", "get key --from", "inspect --keys"] {
        let long_mib = peak_memory_mib(&s3, line);
        assert!(long_mib < short_mib + 48, "{line}: {long_mib} MiB instead of {short_mib} MiB");
    }
}

/// Runs a command on the target until it blocks on its output. A temporary file may have 32 MiB.
fn peak_memory_mib(s3: &S3, line: &str) -> u64 {
    let mut shell = command("sh");
    shell.args(["-c", &format!("ulimit -f 65536; exec \"$0\" {line} {URL}"), &binary()]);
    let mut child = KillOnDrop(shell.env_clear().envs(s3.variables()).stdout(Stdio::piped()).spawn().unwrap());
    child.0.stdout.as_mut().unwrap().read_exact(&mut [0; 4096]).expect(line);
    let status = fs::read_to_string(format!("/proc/{}/status", child.0.id())).unwrap();
    let peak_kib = status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1).unwrap();
    peak_kib.parse::<u64>().unwrap() >> 10
}

#[test]
fn clean_stop_uploads_the_last_writes() {
    let Some(s3) = S3::start() else { return };
    let mut cluster = Cluster::start(1);
    s3.schedule(&mut cluster, &["--backup-interval=30days"]);
    let node = &mut cluster.nodes[0];
    wait_backup(node);
    node.must_put("archived", "value");
    wait_archived(node);
    node.must_put("last", "value");
    node.stop();
    let (_, printed) = s3.run(&["inspect", URL], &[]);
    assert!(printed.contains(": 2 keys"), "{printed}");
}

#[test]
fn commands_take_s3_urls_and_explain_errors() {
    let Some(s3) = S3::start() else { return };
    let cluster = Cluster::start(1);
    let endpoint = format!("--endpoints={}", cluster.nodes[0].endpoint());
    let closed = format!("http://127.0.0.1:{}", free_port());
    let check = |args: &[&str], changes: &[(&str, &str)], succeeds, message: &str| {
        let (has_succeeded, printed) = s3.run(args, changes);
        assert!(has_succeeded == succeeds && printed.contains(message), "{args:?} {changes:?}: {printed}");
        assert!(!printed.contains(SECRET_KEY), "{printed}");
    };
    check(&["backup", "s3://bucket/monday", &endpoint], &[], true, "s3://bucket/monday: ");
    check(&["backup", "s3://bucket/monday", &endpoint], &[], false, "add --force");
    check(&["backup", "s3://bucket/monday", &endpoint, "--force"], &[], true, "s3://bucket/monday: ");
    cluster.nodes[0].must_put("key", "value");
    s3.faults.corrupts.store(true, Relaxed);
    check(&["backup", "s3://bucket/monday", &endpoint, "--force"], &[], false, "cannot verify");
    s3.faults.corrupts.store(false, Relaxed);
    assert_eq!(s3.list(""), ["s3://bucket/monday"]);
    check(&["backup", "s3://bucket/prefix/", &endpoint], &[], true, ".manual.backup: ");
    check(&["inspect", "s3://bucket/monday"], &[], true, "intact: 0 keys");
    check(&["inspect", URL], &[], true, "starting from s3://bucket/prefix/raftkv-");
    check(&["inspect", "s3://bucket/tuesday"], &[], false, "NoSuchKey");
    check(&["backup", "s3://missing/monday", &endpoint], &[], false, "NoSuchBucket");
    let no_credentials = [("AWS_ACCESS_KEY_ID", ""), ("AWS_SECRET_ACCESS_KEY", ""), ("AWS_METADATA_ENDPOINT", &closed)];
    for (changes, message) in [
        (&no_credentials[..], "found no credentials"),
        (&[("AWS_SECRET_ACCESS_KEY", "wrong")], "check AWS_SECRET_ACCESS_KEY"),
        (&[("AWS_ACCESS_KEY_ID", "wrong")], "check AWS_ACCESS_KEY_ID"),
        (&[("AWS_ACCESS_KEY_ID", "id\n")], "a line break"),
        (&[("AWS_ENDPOINT_URL", &closed)], "Connection refused"),
        (&[("AWS_ENDPOINT_URL", "http://id:hunter2@127.0.0.1")], "without credentials"),
        #[cfg(target_os = "linux")]
        (&[("AWS_ENDPOINT_URL", "https://127.0.0.1:1")], "SSL_CERT_FILE"),
    ] {
        check(&["inspect", URL], changes, false, message);
    }

    // This backup has several parts.
    (0..6).for_each(|key| cluster.nodes[0].must_put(&format!("key-{key}"), vec![key; 1 << 20]));
    s3.faults.rejects_checksums.store(true, Relaxed);
    let backup = ["backup", "s3://bucket/friday", &endpoint];
    check(&backup, &[], false, "AWS_REQUEST_CHECKSUM_CALCULATION=when_required");
    check(&backup, &[("AWS_REQUEST_CHECKSUM_CALCULATION", "WHEN_REQUIRED")], true, "s3://bucket/friday: ");
}
