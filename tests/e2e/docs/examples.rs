//! Runs the example programs, which `scripts/e2e` builds.

use std::path::Path;
use std::process::Command;

use crate::harness::{free_port, stdout_of};
use crate::requirements::require;

#[test]
fn counters_example_survives_failover_and_restart() {
    let program = Path::new(env!("CARGO_BIN_EXE_raftkv")).with_file_name("examples").join("counters");
    if !require("`cargo build --examples`", program.exists()) {
        return;
    }
    let stdout = stdout_of(Command::new(program).args((0..3).map(|_| free_port().to_string())));
    assert_eq!(stdout.matches("visits: 300\n").count(), 3, "{stdout}");
    assert!(stdout.contains("stopped\n") && stdout.contains("\nnot applied: "), "{stdout}");
}
