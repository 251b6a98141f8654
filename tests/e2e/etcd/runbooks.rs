//! etcd's runbooks for backups, restores and changes of members, with `raftkv etcd`.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use raftkv_backup::etcd_snapshot::read_members;
use serde_json::Value;

use super::flags::{READY, spawn, start, wait_logged};
use crate::harness::{KillOnDrop, command, free_port, raftkv, request, run, stdout_of, wait_for, wait_ready};
use crate::requirements::{require_loopback_addresses, require_program};
use crate::security::tls::certificates::Pki;

/// Three machines with kubeadm's flags: each has a certificate for its own address, and lists only
/// the machines up to itself. Their names and data directories are their numbers.
struct Machines {
    pki: Pki,
    clients: [u16; 3],
    peers: [String; 3],
}

impl Machines {
    fn new() -> Option<Self> {
        if !require_loopback_addresses() || !require_program("etcdctl") || !require_program("etcd") {
            return None;
        }
        let pki = Pki::new();
        let peers = [0, 1, 2].map(|nth| {
            let host = format!("127.0.0.{}", nth + 1);
            pki.issue(&nth.to_string(), &[&host], 2100);
            format!("https://{host}:{}", free_port())
        });
        Some(Machines { pki, clients: [(); 3].map(|()| free_port()), peers })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.pki.dir.path().join(name)
    }

    fn initial_flags(&self, nth: usize) -> String {
        let list = Vec::from_iter((0..=nth).map(|nth| format!("{nth}={}", self.peers[nth]))).join(",");
        format!("--name {nth} --initial-advertise-peer-urls {} --initial-cluster {list}", self.peers[nth])
    }

    fn other_flags(&self, nth: usize) -> String {
        format!(
            "--data-dir {nth} --listen-client-urls http://127.0.0.1:{0} --advertise-client-urls http://127.0.0.1:{0} \
             --listen-peer-urls {1} --peer-cert-file {nth}.crt --peer-key-file {nth}.key --peer-trusted-ca-file ca.crt \
             --bcrypt-cost 4",
            self.clients[nth], self.peers[nth]
        )
    }

    fn flags(&self, nth: usize) -> String {
        let state = if nth == 0 { "new" } else { "existing" };
        format!("{} --initial-cluster-state {state} {}", self.initial_flags(nth), self.other_flags(nth))
    }

    /// Starts a member, and waits until it logs `text`.
    fn start(&self, nth: usize, text: &str) -> KillOnDrop {
        let member = start(self.pki.dir.path(), &nth.to_string(), &self.flags(nth));
        self.wait_logged(nth, text);
        member
    }

    fn start_cluster(&self) -> [KillOnDrop; 3] {
        [0, 1, 2].map(|nth| {
            if nth > 0 {
                self.add(nth);
            }
            self.start(nth, READY)
        })
    }

    fn add(&self, nth: usize) {
        let added = self.ctl(0, &format!("member add {nth} --peer-urls {} -w json", self.peers[nth]));
        assert_eq!(serde_json::from_str::<Value>(&added).unwrap()["member"]["isLearner"], Value::Null);
    }

    fn wait_logged(&self, nth: usize, text: &str) {
        wait_logged(&self.path(&format!("{nth}.log")), text);
    }

    /// Returns a shell command that finds `raftkv`, and runs beside the data directories.
    fn shell(&self, line: &str) -> Command {
        let mut shell = command("sh");
        let script = format!("raftkv() {{ \"$0\" \"$@\"; }}\n{line}");
        shell.args(["-ec", &script]).arg(raftkv(&[]).get_program()).current_dir(&self.pki.dir);
        shell
    }

    fn must_run(&self, line: &str) -> String {
        stdout_of(&mut self.shell(line))
    }

    fn ctl(&self, nth: usize, line: &str) -> String {
        let timeouts = "--dial-timeout 30s --command-timeout 30s";
        self.must_run(&format!("etcdctl --endpoints 127.0.0.1:{} {timeouts} {line}", self.clients[nth]))
    }

    /// Checks that machine 0 refuses to start, and runs the advised command that begins with `start`.
    fn follow_refusal(&self, start: &str) {
        let mut refused = self.start(0, "Nothing was changed");
        assert_eq!(refused.0.wait().unwrap().code(), Some(2));
        self.must_run(self.log(0).lines().find(|line| line.trim_start().starts_with(start)).unwrap());
    }

    fn log(&self, nth: usize) -> String {
        fs::read_to_string(self.path(&format!("{nth}.log"))).unwrap()
    }

    /// Starts machine 0, runs one etcdctl command, and stops the machine.
    fn ctl_once(&self, line: &str) -> String {
        let _member = self.start(0, READY);
        self.ctl(0, line)
    }

    /// Creates etcd's data directory for machine 0. etcd 3.4 has no etcdutl.
    fn restore_with_etcd(&self, dir: &str) {
        let flags = self.initial_flags(0);
        self.must_run(&format!(
            "$(command -v etcdutl || echo etcdctl) snapshot restore saved.db --data-dir {dir} {flags}"
        ));
    }
}

#[test]
fn survivors_snapshot_restores_on_any_machine() {
    let Some(machines) = Machines::new() else { return };
    let [survivor, lost @ ..] = machines.start_cluster();
    machines.ctl(0, "put key value");
    drop(lost);
    machines.ctl(0, "snapshot save saved.db");
    machines.wait_logged(0, "its snapshot may lack the newest writes");
    drop(survivor);

    let advice = machines.must_run("rm -r 1 2; raftkv restore saved.db --data-dir 2");
    assert!(advice.contains("DIR/member to DIR/member.old") && !advice.contains("aside"), "{advice}");
    machines.must_run("mv 0/member 0/member.old");
    drop(machines.start(0, "belongs to an existing cluster"));
    // The only other machine in the list of machine 1 is still down.
    let _members = [2, 1, 0].map(|nth| machines.start(nth, READY));
    (0..3).for_each(|nth| assert_eq!(machines.ctl(nth, "get key"), "key\nvalue\n"));
}

#[test]
fn snapshot_from_the_gateway_restores() {
    let Some(machines) = Machines::new().filter(|_| require_program("jq")) else { return };
    let member = machines.start(0, READY);
    machines.ctl(0, "put key value");
    let lines = request("POST", machines.clients[0], "/v3/maintenance/snapshot", b"{}").unwrap().body;
    fs::write(machines.path("saved.json"), lines).unwrap();
    drop(member);

    // Each blob has its own padding, at which some versions of base64 stop.
    machines.must_run("jq -r .result.blob saved.json | while read -r blob; do echo $blob | base64 -d; done >saved.db");
    machines.restore_with_etcd("restored");
    machines.must_run("rm -r 0; raftkv restore saved.db --data-dir 0");
    assert_eq!(machines.ctl_once("get key"), "key\nvalue\n");
}

/// A restored member contacts these URLs, to check that its old cluster is gone.
#[test]
fn snapshot_lists_peer_urls_with_their_scheme() {
    let Some(machines) = Machines::new() else { return };
    let _member = machines.start(0, READY);
    machines.ctl(0, "snapshot save saved.db");
    let members = read_members(&machines.path("saved.db")).unwrap();
    assert_eq!(Vec::from_iter(members.into_iter().flat_map(|member| member.peer_urls)), machines.peers[..1]);
}

#[test]
fn only_a_listed_machine_rejoins_by_itself() {
    let Some(machines) = Machines::new() else { return };
    drop(machines.start_cluster());
    machines.must_run("raftkv recover --data-dir 0 --yes; rm -r 1 2");
    let [_first, _second, third] = [0, 1, 2].map(|nth| machines.start(nth, READY));

    drop(third);
    machines.must_run("rm -r 2");
    let third = machines.start(2, READY);
    let id = request("GET", machines.clients[2], "/status", b"").unwrap().json()["id"].as_u64().unwrap();
    drop(third);
    wait_ready(machines.clients[0]);
    machines.ctl(0, &format!("member remove {id:x}"));

    // The cluster still accepts a certificate that also names another member.
    machines.pki.issue("2", &["127.0.0.1", "127.0.0.3"], 2100);
    machines.must_run("rm -r 2/member");
    let _third = machines.start(2, "does not list this machine");
    assert_eq!(machines.ctl(0, "member list").lines().count(), 2);
    machines.add(2);
    machines.wait_logged(2, READY);
}

/// The machine has a certificate that the cluster accepts, and flags that do not ask for a join.
#[test]
fn new_machine_needs_member_add_while_auth_is_on() {
    let Some(machines) = Machines::new() else { return };
    let _first = machines.start(0, READY);
    for line in ["user add root:secret", "user grant-role root root", "auth enable"] {
        machines.ctl(0, line);
    }
    machines.pki.issue("1", &["127.0.0.1", "127.0.0.2"], 2100);
    let _second = start(machines.pki.dir.path(), "1", &machines.flags(1).replace("existing", "new"));
    machines.wait_logged(1, "root has not added this machine");
    machines.ctl(0, &format!("--user root:secret member add 1 --peer-urls {}", machines.peers[1]));
    machines.wait_logged(1, READY);
}

#[test]
fn neither_server_ignores_the_data_of_the_other() {
    let Some(machines) = Machines::new() else { return };
    let member = machines.start(0, READY);
    // The snapshot takes many messages.
    let large = "v".repeat(1 << 20);
    for _ in 0..5 {
        assert!(request("PUT", machines.clients[0], "/v1/kv/large?ttl=1h", large.as_bytes()).unwrap().status < 300);
    }
    for line in ["put key good", "user add root:secret", "user grant-role root root", "auth enable"] {
        machines.ctl(0, line);
    }
    let as_root = |line: &str| machines.ctl(0, &format!("--user root:secret {line}"));
    let check_data = || assert!(as_root("get k m --print-value-only") == format!("good\n{large}\n"));
    as_root("snapshot save saved.db");
    as_root("put key bad");
    drop(member);
    let start_etcd =
        || spawn(&mut machines.shell(&format!("exec etcd {}", machines.flags(0))), &machines.path("0.log"));
    let mut etcd = start_etcd();
    assert!(!wait_for("etcd to refuse", || etcd.0.try_wait().unwrap()).success());

    machines.restore_with_etcd("restored");
    machines.must_run("rm -rf 0/member; mv restored/member 0");
    let mut etcd = start_etcd();
    machines.wait_logged(0, READY);
    check_data();
    assert!(machines.must_run("! raftkv restore saved.db --data-dir 0 2>&1").contains("etcd is still running"));
    machines.must_run(&format!("kill {}", etcd.0.id()));
    etcd.0.wait().unwrap();

    machines.follow_refusal("raftkv restore");
    assert!(machines.path("0/member/raftkv/identity").is_file() && machines.path("0/member.etcd/snap/db").is_file());
    // As with etcd, a member with data needs no --initial flags.
    let _member = start(machines.pki.dir.path(), "0", &machines.other_flags(0));
    machines.wait_logged(0, READY);
    check_data();
    wait_for("its URL from etcd", || as_root("member list").contains(&machines.peers[0]).then_some(()));
}

#[test]
fn copy_of_member_has_all_data() {
    let Some(machines) = Machines::new() else { return };
    machines.ctl_once("put key value");
    assert!(!machines.log(0).contains("layout of 0.3"));
    assert_eq!(machines.must_run("ls -A 0"), "member\n");
    machines.must_run("! cp 0/member/snap/db saved.db");
    // Version 0.4 has left this directory, with which an archive without data would succeed.
    machines.must_run("mkdir 0/member/wal");
    machines.ctl_once("get key");
    machines.must_run("! tar -C 0/member -cf saved.tar snap wal");

    machines.must_run("cp -a 0/member safe; rm -r 0/member");
    assert_eq!(machines.ctl_once("get key"), "");
    machines.must_run("rm -r 0/member; cp -a safe 0/member");
    assert_eq!(machines.ctl_once("get key"), "key\nvalue\n");
}

#[test]
fn advice_to_rejoin_names_the_store_inside_member() {
    let Some(machines) = Machines::new() else { return };
    machines.ctl_once("put key value");
    machines.must_run("rm -r 0/member/raftkv/wal");
    let mut refused = machines.start(0, "move only 0/member/raftkv");
    assert_eq!(refused.0.wait().unwrap().code(), Some(1));
    machines.must_run("mv 0/member/raftkv old");
    machines.start(0, "belongs to an existing cluster");
}

#[test]
fn advice_to_removed_member_names_its_store() {
    let Some(machines) = Machines::new() else { return };
    let [_first, _second, mut removed] = machines.start_cluster();
    let members = machines.ctl(0, "member list");
    let line = members.lines().find(|line| line.contains(&machines.peers[2])).unwrap();
    let (id, _) = line.split_once(',').unwrap();
    machines.ctl(0, &format!("member remove {id}"));
    wait_for("the removed member to exit", || removed.0.try_wait().unwrap());
    machines.start(2, "move only 2/member/raftkv");
}

#[test]
fn store_stays_on_the_disk_that_member_leads_to() {
    let Some(machines) = Machines::new() else { return };
    let member = machines.start(0, READY);
    machines.ctl(0, "put key value");
    machines.ctl(0, "snapshot save saved.db");
    drop(member);
    let link_etcd_data = || {
        machines.must_run("rm -rf 0 ssd restored");
        machines.restore_with_etcd("restored");
        machines.must_run("mv restored/member ssd; mkdir 0; ln -s ../ssd 0/member");
    };

    link_etcd_data();
    machines.must_run("mkdir ssd/raftkv.new; touch ssd/raftkv.new/identity");
    machines.follow_refusal("raftkv restore");
    assert_eq!(machines.ctl_once("get key"), "key\nvalue\n");
    assert_eq!(machines.must_run("ls -A 0; ls -A ssd"), "member\nmember.etcd\nraftkv\nsnap\n");
    assert!(machines.path("ssd/member.etcd/snap/db").is_file());

    link_etcd_data();
    machines.follow_refusal("mkdir");
    drop(machines.start(0, "belongs to an existing cluster"));
    assert!(machines.path("ssd/snap/db/README").is_file());

    link_etcd_data();
    machines.must_run("mv 0/member 0/member.etcd");
    machines.start(0, "0/member.etcd is a link");
}

#[test]
fn commands_find_the_store_inside_member() {
    let Some(machines) = Machines::new() else { return };
    let must_print = |line: &str, expected: &str| {
        let printed = machines.must_run(&format!("{line} 2>&1"));
        assert!(printed.contains(expected), "{line}: {printed}");
    };
    let member = machines.start(0, READY);
    machines.ctl(0, "put key precious");
    machines.ctl(0, "snapshot save saved.db");
    must_print("! raftkv export --format etcd --file back.db --from 0", "is still running");
    must_print("! raftkv restore saved.db --data-dir 0", "is still running");
    drop(member);

    must_print("! raftkv restore saved.db --data-dir 0", "already holds");
    must_print("! raftkv restore saved.db --data-dir new/member/raftkv", "is inside");
    must_print("touch 0/member/raftkv/mark.corrupt; raftkv unmark --yes --data-dir 0", "cleared");
    machines.must_run("mv 0/member safe; cp -a safe 0/member");
    for path in ["0", "safe", "0/member/raftkv"] {
        must_print(&format!("raftkv inspect {path}"), "1 key");
        must_print(&format!("raftkv get key --from {path}"), "precious");
    }
}

#[test]
fn snapshot_copied_onto_db_is_not_ignored() {
    let Some(machines) = Machines::new() else { return };
    let member = machines.start(0, READY);
    for line in ["put key good", "snapshot save saved.db", "put key bad"] {
        machines.ctl(0, line);
    }
    drop(member);
    machines.must_run("cp saved.db 0/member/snap/db");
    machines.follow_refusal("raftkv restore");
    assert_eq!(machines.ctl_once("get key"), "key\ngood\n");
}

#[test]
fn own_backup_is_served_from_inside_member() {
    let Some(machines) = Machines::new() else { return };
    let member = machines.start(0, READY);
    machines.ctl(0, "put key value");
    machines.must_run(&format!("raftkv backup saved --endpoints 127.0.0.1:{}", machines.clients[0]));
    drop(member);
    machines.must_run("rm -r 0; raftkv restore saved --data-dir 0");
    assert_eq!(machines.ctl_once("get key"), "key\nvalue\n");
    assert_eq!(machines.must_run("ls -A 0"), "member\n");

    // Once a restored store has served, it keeps its layout like any other.
    machines.must_run("mv 0/member/raftkv/* 0; rm -r 0/member");
    machines.ctl_once("get key");
    assert!(machines.path("0/identity").is_file());
}

#[test]
fn layout_of_0_3_stays_until_it_is_converted() {
    let Some(machines) = Machines::new() else { return };
    machines.ctl_once("put key old");
    machines.must_run("mv 0/member safe; cp -a safe/raftkv/* 0; touch 0/member");
    let files = machines.must_run("ls -F 0");
    machines.ctl_once("put key new");
    assert_eq!(machines.must_run("ls -F 0"), files);

    let log = machines.log(0);
    machines.must_run("cp -a 0 flat");
    machines.must_run(log.split('`').find(|part| part.starts_with("rm ")).unwrap());
    assert_eq!(machines.ctl_once("get key"), "key\nnew\n");
    assert_eq!(machines.must_run("ls -A 0"), "member\n");

    machines.must_run("rm -r 0 flat/member; mv flat 0; mv safe 0/member");
    machines.follow_refusal("mkdir");
    assert_eq!(machines.ctl_once("get key"), "key\nold\n");
}

#[test]
fn verdict_names_passwords_that_a_snapshot_lacks() {
    let Some(machines) = Machines::new() else { return };
    let (client, peer) = (machines.clients[0], machines.peers[0].replace("https", "http"));
    let mut native = raftkv(&["--data-dir", "0", "--port", &client.to_string(), "--cluster", &peer]);
    let native = spawn(native.current_dir(&machines.pki.dir), &machines.path("0.log"));
    wait_ready(client);
    machines.ctl(0, "user add old:secret");
    let status = || run(&["status", &format!("--endpoints=127.0.0.1:{client}")]).1;
    assert!(!status().contains("BackupLacksPasswords"));
    drop(native);

    let _member = machines.start(0, READY);
    machines.ctl(0, "user add new:secret");
    machines.ctl(0, "snapshot save saved.db");
    assert!(status().contains("\"old\"") && !status().contains("\"new\""), "{}", status());

    for line in ["user add root:secret", "user grant-role root root", "auth enable"] {
        machines.ctl(0, line);
    }
    for (user, sees_names) in [("root", true), ("new", false)] {
        let mut status = raftkv(&["status", &format!("--endpoints=127.0.0.1:{client}"), "--user", user]);
        let report = String::from_utf8(status.env("RAFTKV_PASSWORD", "secret").output().unwrap().stdout).unwrap();
        assert!(report.contains("BackupLacksPasswords"), "{report}");
        assert_eq!(report.contains("\"old\""), sees_names, "{report}");
    }
    machines.ctl(0, "--user root:secret auth disable");

    for (bytes, expected) in [(73, 400), (72, 200)] {
        let body = format!(r#"{{"name": "old", "password": "{}"}}"#, "p".repeat(bytes));
        assert_eq!(request("POST", client, "/v3/auth/user/changepw", body.as_bytes()).unwrap().status, expected);
    }
    assert!(!status().contains("BackupLacksPasswords"));
}
