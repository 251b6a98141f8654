//! Starts a server from a configuration file, and feeds `raftkv config` its own output.

use std::fs;
use std::process::Stdio;

use tempfile::TempDir;

use crate::harness::{KillOnDrop, free_port, raftkv, stdout_of, wait_ready};

/// Runs `raftkv config` with this file. Returns its output with single spaces.
fn config(file: &str, flags: &[&str], variables: &[(&str, &str)]) -> String {
    let directory = TempDir::new().unwrap();
    fs::write(directory.path().join("kv.toml"), file).unwrap();
    let mut command = raftkv(&["config", "--config", "kv.toml"]);
    command.env_remove("RAFTKV_WORKER_THREADS");
    let printed = stdout_of(command.args(flags).envs(variables.iter().copied()).current_dir(&directory));
    printed.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ") + "\n").collect()
}

#[test]
fn server_starts_with_settings_from_a_file() {
    let directory = TempDir::new().unwrap();
    let (port, peer_port) = (free_port(), free_port());
    let file = format!("port = {port}\ncluster = ['http://127.0.0.1:{peer_port}']\ndata-dir = 'data'");
    fs::write(directory.path().join("kv.toml"), file).unwrap();
    let _server = KillOnDrop(
        raftkv(&[]).stderr(Stdio::null()).env("RAFTKV_CONFIG", "kv.toml").current_dir(&directory).spawn().unwrap(),
    );
    wait_ready(port);
    assert!(directory.path().join("data/wal").is_dir());
}

/// Sets each setting that has a default to that default, or to its opposite.
#[test]
fn every_setting_survives_the_round_trip() {
    let settings = |printed: &str| {
        let settings = printed.lines().map(|line| line.trim_start_matches("# ").rsplit_once(" # ").unwrap().0);
        settings.filter(|setting| setting.contains(" = ")).map(str::to_owned).collect::<Vec<_>>()
    };
    let defaults = settings(&config("# No settings", &[], &[]));
    assert!(defaults.contains(&"redis-scripts = true".to_owned()), "{defaults:?}");
    assert_eq!(settings(&config(&defaults.join("\n"), &[], &[])), defaults);
    // Mandatory client certificates need a CA.
    let secret = "ab".repeat(32);
    for (name, value) in defaults.iter().filter_map(|setting| setting.split_once(" = ")) {
        // The other switches need further settings.
        if let Ok(is_on) = value.parse::<bool>()
            && !["allow-plain", "join"].contains(&name)
        {
            let opposite = format!("{name} = {}", !is_on);
            let printed = config(&opposite, &[], &[("RAFTKV_SECRET", &secret)]);
            assert!(printed.lines().any(|line| line.starts_with(&format!("{opposite} # "))), "{opposite}");
        }
    }
}

#[test]
fn text_that_resembles_another_type_stays_text() {
    for text in ["true", "7", "007", "1.5", "[a]", "a\"b"] {
        let printed = config("", &["--data-dir", text], &[]);
        let value = |printed: &str| Some(printed.split_once("\ndata-dir = ")?.1.split_once(' ')?.0.to_owned());
        assert_eq!(value(&config(&printed, &[], &[])), Some(value(&printed).unwrap()), "{text}");
    }
}
