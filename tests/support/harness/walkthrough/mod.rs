//! Runs the commands of a page in their order, and compares what they print.
//!
//! A `sh` block is typed into a terminal. A `text` block directly after it shows everything that
//! the commands print; `…` stands for any text within a line. A block that begins with `cargo run`,
//! or with `raftkv` and no command, starts a server in a terminal of its own. It runs until the end of
//! the page, or until the line before a block says "Stop … with Ctrl-C". Indented blocks are examples
//! and are not run. A step that only the test needs is a block inside an HTML comment.
//!
//! Every page runs once in bash, and once in zsh. Each block gets a new shell, but one with only
//! `export` lines applies to the rest of the page. A `python` block that begins with `# NAME.py` is
//! saved as that file. A background process must have its ID in a file `NAME.pid`, so that it is
//! killed if the page fails.
//!
//! A block after the words "On `kv1` and `kv2`:" runs on each of those machines. The machine `kv2` is
//! simulated by the address 127.0.0.2 and its own directory. There, `systemctl` controls a service
//! that reads the Debian package's `raftkv.toml`. A running service must be ready by the end of the
//! block, unless the words before it say that it "waits for the others".
//! `scp` copies a file to another machine, and a new password is never prompted for.
//!
//! The documented ports are replaced with reserved ones, so another raftkv may be running.

mod checkout;
mod markdown;
mod shell;

use self::checkout::localize;
pub use self::checkout::{CURL_UNTIL_READY, Checkout, Server};
pub use self::markdown::{Block, blocks, prints};
pub use self::shell::{Shell, try_run};
use crate::requirements::{require, require_loopback_addresses, require_program, succeeds};

/// Runs the blocks of one page in an empty checkout.
pub fn run_page(shell: Shell, page: &str, blocks: &[Block]) {
    let has_machines = blocks.iter().any(|block| block.machines != [1]);
    if has_machines && !require_loopback_addresses() {
        return;
    }
    let uses = |client: &&str| blocks.iter().any(|block| block.commands.contains(client));
    if !["etcdctl", "redis-cli"].into_iter().filter(uses).all(require_program) {
        return;
    }
    if page == "docs/etcd-migration.md" && !require_program("etcd") {
        return;
    }
    let checkout = Checkout::new(shell);
    let mut servers = Vec::new();
    let mut exports = String::new();
    for Block { machines, waits_for_others, stops_servers, commands, output } in blocks {
        if *stops_servers {
            servers.drain(..).for_each(Server::interrupt);
        }
        if commands.lines().all(|line| line.starts_with("export ")) {
            exports.push_str(commands);
        }
        assert!(!commands.lines().skip(1).any(starts_server), "{page}: a server would block this shell:\n{commands}");
        if commands.lines().next().is_some_and(starts_server) {
            servers.push(checkout.serve(commands));
            let port = flag(commands, "--port").unwrap_or("9121");
            checkout.must_run(&format!("{CURL_UNTIL_READY} http://127.0.0.1:{port}/readyz"));
            continue;
        }
        let printed = if has_machines {
            machines.iter().map(|machine| checkout.run_on(*machine, &format!("{exports}{commands}"))).collect()
        } else {
            checkout.must_run(&format!("{exports}{commands}"))
        };
        if has_machines && !waits_for_others {
            checkout.wait_ready(machines);
        }
        if let Some(output) = output {
            // On a busy machine, `raftkv status` has a further paragraph.
            let paragraphs = printed.split("\n\n").filter(|text| !text.starts_with("Requests may be slow: "));
            let printed = Vec::from_iter(paragraphs).join("\n\n");
            let output = checkout.map_ports(&localize(output, ""));
            assert!(prints(&printed, &output), "{page}:\n{commands}should print\n{output}but prints\n{printed}");
        }
    }
    for server in servers {
        server.interrupt();
    }
}

pub fn require_shell_tools() -> bool {
    require_program("bash") && require("curl 7.71 or later", succeeds("curl --retry-all-errors --version"))
}

/// Returns whether a command line stays in the foreground until Ctrl-C.
fn starts_server(line: &str) -> bool {
    line.starts_with("cargo run") || line == "raftkv" || line.starts_with("raftkv --")
}

/// Returns the value of a flag in a command line.
fn flag<'a>(commands: &'a str, name: &str) -> Option<&'a str> {
    commands.split_whitespace().skip_while(|word| *word != name).nth(1)
}
