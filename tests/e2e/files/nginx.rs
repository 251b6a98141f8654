//! Tests the claims of `docs/config-files.md` with a real Git repository and a real nginx.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::*;
use crate::harness::{StopOnDrop, command, free_port, request, stdout_of, wait_for};
use crate::requirements::require_program;

const PUSHES: usize = 200;

/// The script from the page, with paths in the test's directory.
const RELOAD: &str = r#"set -e
    copy=$(mktemp -d copy.XXXXXX)
    cp -a config/. "$copy"
    rm -r "$copy/.raftkv"
    ln -sfn "$copy" next
    mv -T next current
    echo "include $PWD/$copy/*.conf;" > current.new
    mv current.new current.conf
    echo "$copy" >> copies
    nginx -p "$PWD" -e nginx.log -c nginx.conf -s reload"#;

const NGINX: &str = r#"nginx -p "$PWD" -e nginx.log -c nginx.conf"#;

/// An nginx that responds with the two numbers from its configuration files.
struct Nginx {
    process: KillOnDrop,
    port: u16,
}

impl Nginx {
    fn start(shell: &Shell, current: &str) -> Self {
        let port = free_port();
        let temporary =
            ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|name| format!("{name}_temp_path tmp;"));
        let server = format!("server {{ listen 127.0.0.1:{port}; include current.conf; return 200 \"$a $b\"; }}");
        let http = format!("http {{ access_log off; {} {server} }}", temporary.concat());
        shell.write("nginx.conf", &format!("daemon off; pid nginx.pid; events {{}} {http}"));
        shell.write("current.conf", current);
        let mut nginx = command("nginx");
        nginx.arg("-p").arg(&shell.dir).args(["-e", "nginx.log", "-c", "nginx.conf"]);
        let nginx = Nginx { process: KillOnDrop(nginx.spawn().unwrap()), port };
        wait_for("nginx", || nginx.numbers());
        nginx
    }

    /// Returns `None` if a reload has closed the connection.
    fn numbers(&self) -> Option<(String, String)> {
        let text = request("GET", self.port, "/", b"").ok()?.text();
        let (a, b) = text.split_once(' ').expect(&text);
        Some((a.to_owned(), b.to_owned()))
    }
}

impl Drop for Nginx {
    /// SIGKILL would leave the workers behind.
    fn drop(&mut self) {
        kill_process(Pid::from_child(&self.process.0), Signal::TERM).ok();
        self.process.0.wait().ok();
    }
}

fn tree(number: usize) -> Files {
    files(&[("a.conf", &format!("set $a {number};")), ("b.conf", &format!("set $b {number};"))])
}

/// Returns the number of a copy's push. Panics if the copy mixes two.
fn push_of(copy: &Files) -> usize {
    let text = String::from_utf8_lossy(&copy[Path::new("a.conf")]);
    let number = text.trim_start_matches("set $a ").trim_end_matches(';').parse().unwrap();
    assert_eq!(*copy, tree(number));
    number
}

/// Reads the directory and asks nginx until `stop` is set. Returns the pushes that nginx has served.
fn check_until(stop: &AtomicBool, directory: &Path, nginx: &Nginx) -> BTreeSet<String> {
    let mut served = BTreeSet::new();
    let mut newest = 0;
    while !stop.load(Ordering::Relaxed) {
        // The watcher may make its first copy before the first push.
        if let Some(copy) = read_files(directory).filter(|copy| !copy.is_empty()) {
            assert!(push_of(&copy) >= newest, "the directory went back from push {newest}");
            newest = push_of(&copy);
        } else {
            assert_eq!(newest, 0, "the directory has vanished");
        }
        if let Some((a, b)) = nginx.numbers() {
            assert_eq!(a, b, "nginx mixes two pushes");
            served.insert(a);
        }
        thread::park_timeout(Duration::from_millis(5));
    }
    served
}

#[test]
fn nginx_survives_its_restart_after_a_typo() {
    if !require_program("nginx") {
        return;
    }
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    let include = "include config/*.conf;";
    let wait_served =
        |nginx: &Nginx, number: &str| wait_for(number, || nginx.numbers().filter(|(a, b)| a == number && b == number));
    push(&shell, &[("a.conf", "set $a 1; set $b 1;")]);
    shell.must_run(ONCE);
    let nginx = Nginx::start(&shell, include);
    let (check, reload) = (format!("{NGINX} -t"), format!("{NGINX} -s reload"));
    let watcher = Watcher::start(&cluster, &["--check", &check, "--", "sh", "-c", &reload]);
    push(&shell, &[("a.conf", "set $a 2;"), ("b.conf", "set $b 2;")]);
    wait_served(&nginx, "2");

    push(&shell, &[("a.conf", "set $a 3;"), ("typo.conf", "ste $b 3;")]);
    watcher.wait_logged("has rejected revision 4");
    drop(nginx);
    let nginx = Nginx::start(&shell, include);
    wait_served(&nginx, "2");
    push(&shell, &[("a.conf", "set $a 4;"), ("typo.conf", "set $b 4;")]);
    wait_served(&nginx, "4");
}

#[test]
#[ignore = "slow"]
fn pushes_never_mix_despite_kills() {
    if !require_program("git") || !require_program("nginx") {
        return;
    }
    let mut cluster = Cluster::start(3);
    let shell = Shell::new(&cluster);
    let git = |arguments: &str| {
        let mut git = command("git");
        git.current_dir(&shell.dir).env("GIT_CONFIG_GLOBAL", "/dev/null");
        stdout_of(git.args(["-c", "user.name=ci", "-c", "user.email=ci@example.com"]).args(arguments.split(' ')));
    };
    git("init site");
    let nginx = Nginx::start(&shell, "set $a 0; set $b 0;");
    let arguments = ["--", "sh", "-c", RELOAD];
    let mut watcher = Watcher::start(&cluster, &arguments);

    let stop = AtomicBool::new(false);
    let served = thread::scope(|scope| {
        let stopper = StopOnDrop(&stop);
        let checker = scope.spawn(|| check_until(&stop, &shell.dir.join("current"), &nginx));
        for number in 1..=PUSHES {
            write_files(&shell.dir.join("site"), &tree(number));
            git("-C site add .");
            git("-C site commit -m change");
            // The leader dies during a push, and the watcher just after one.
            let pushing = scope.spawn(|| wait_for("the push", || (shell.run(PUSH).0 == Some(0)).then_some(())));
            if number == PUSHES / 3 {
                let leader = cluster.leader();
                cluster.nodes[leader].kill();
            }
            pushing.join().unwrap();
            if number % 40 == 0 {
                drop(watcher);
                watcher = Watcher::start(&cluster, &arguments);
            }
        }
        let last = (PUSHES.to_string(), PUSHES.to_string());
        wait_for_or(|| watcher.log(), || nginx.numbers().filter(|numbers| *numbers == last));
        drop((stopper, watcher));
        checker.join().unwrap()
    });

    // No copy has expired, so this also checks those that the reader has missed.
    let copies = shell.read("copies");
    let published = copies.lines().map(|copy| read_files(&shell.dir.join(copy)));
    let copied = BTreeSet::from_iter(
        published.map(|copy| copy.unwrap()).filter(|copy| !copy.is_empty()).map(|copy| push_of(&copy)),
    );
    println!("{} pushes had a copy, and nginx was seen to serve {}", copied.len(), served.len());
    assert!(copied.len() > 10 && served.len() > 2, "{copied:?} {served:?}");
}
