//! Tests the configuration file and `raftkv config`.

use std::fs;
use std::process::Stdio;

use tempfile::TempDir;

use crate::harness::{KillOnDrop, free_port, raftkv, wait_ready};

/// Runs `raftkv config` with this file. Returns its output with single spaces, or its error.
fn config(file: &str, flags: &[&str], variables: &[(&str, &str)]) -> Result<String, String> {
    let directory = TempDir::new().unwrap();
    fs::write(directory.path().join("kv.toml"), file).unwrap();
    let mut command = raftkv(&["config", "--config", "kv.toml"]);
    command.env_remove("RAFTKV_WORKER_THREADS");
    let output = command.args(flags).envs(variables.iter().copied()).current_dir(&directory).output().unwrap();
    if output.status.success() {
        let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ") + "\n";
        return Ok(String::from_utf8(output.stdout).unwrap().lines().map(words).collect());
    }
    assert_eq!(output.status.code(), Some(2), "{file}");
    Err(String::from_utf8(output.stderr).unwrap())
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

#[test]
fn flag_overrides_variable_overrides_file() {
    let file = "port = 1\nname = 'file'\n\nsnapshot-count = 1_000\nallow-plain = true\nid = 2\ntls-name = []";
    let variables = [("RAFTKV_PORT", "2"), ("RAFTKV_NAME", "variable"), ("RAFTKV_ALLOW_PLAIN", "false")];
    let printed = config(file, &["--port", "3"], &variables).unwrap();
    for line in [
        "port = 3 # flag",
        "name = \"variable\" # RAFTKV_NAME",
        "allow-plain = false # RAFTKV_ALLOW_PLAIN",
        "snapshot-count = 1000 # kv.toml, line 4",
        "# tick = \"100ms\" # default",
        "# data-dir = \"raftkv-2\" # default",
        "# listen # not set",
    ] {
        assert!(printed.lines().any(|printed| printed == line), "{line} is missing:\n{printed}");
    }
}

#[test]
fn printed_settings_are_a_valid_file() {
    let file = "advertise-peer = ['http://a:1', 'http://b:1']\nname = 'a \"b\" \\'\njoin = true";
    let settings = |printed: &str| {
        let set = printed.lines().filter(|line| !line.starts_with('#'));
        set.map(|line| line.rsplit_once(" # ").unwrap().0.to_owned()).collect::<Vec<_>>()
    };
    let first = config(file, &[], &[]).unwrap();
    assert_eq!(
        settings(&first),
        ["join = true", r#"name = "a \"b\" \\""#, r#"advertise-peer = "http://a:1+http://b:1""#]
    );
    assert_eq!(settings(&config(&first, &[], &[]).unwrap()), settings(&first));
}

/// Sets each setting that has a default to that default, or to its opposite.
#[test]
fn every_setting_survives_the_round_trip() {
    let settings = |printed: &str| {
        let settings = printed.lines().map(|line| line.trim_start_matches("# ").rsplit_once(" # ").unwrap().0);
        settings.filter(|setting| setting.contains(" = ")).map(str::to_owned).collect::<Vec<_>>()
    };
    let defaults = settings(&config("# No settings", &[], &[]).unwrap());
    assert!(defaults.contains(&"redis-scripts = true".to_owned()), "{defaults:?}");
    assert_eq!(settings(&config(&defaults.join("\n"), &[], &[]).unwrap()), defaults);
    // Mandatory client certificates need a CA.
    let secret = "ab".repeat(32);
    for (name, value) in defaults.iter().filter_map(|setting| setting.split_once(" = ")) {
        // The other switches need further settings.
        if let Ok(is_on) = value.parse::<bool>()
            && !["allow-plain", "join"].contains(&name)
        {
            let opposite = format!("{name} = {}", !is_on);
            let printed = config(&opposite, &[], &[("RAFTKV_SECRET", &secret)]).unwrap();
            assert!(printed.lines().any(|line| line.starts_with(&format!("{opposite} # "))), "{opposite}");
        }
    }
}

#[test]
fn text_that_resembles_another_type_stays_text() {
    for text in ["true", "7", "007", "1.5", "[a]", "a\"b"] {
        let printed = config("", &["--data-dir", text], &[]).unwrap();
        let value = |printed: &str| Some(printed.split_once("\ndata-dir = ")?.1.split_once(' ')?.0.to_owned());
        assert_eq!(value(&config(&printed, &[], &[]).unwrap()), Some(value(&printed).unwrap()), "{text}");
    }
}

#[test]
fn flags_that_belong_together_may_be_split() {
    let error = config("tls-key = 'key.pem'", &["--tls-cert", "cert.pem"], &[]).unwrap_err();
    assert!(error.contains("cert.pem") && !error.contains("--tls-key"), "{error}");
    assert!(config("tls-key = 'key.pem'", &[], &[]).unwrap_err().contains("--tls-cert"));
}

#[test]
fn secret_variable_overrides_file_and_is_hidden() {
    let secret = "ab".repeat(32);
    let printed = config("secret-file = 'old'", &[], &[("RAFTKV_SECRET", &secret)]).unwrap();
    assert!(printed.contains("# secret-file # not set") && printed.contains("RAFTKV_SECRET is set"), "{printed}");
    assert!(!printed.contains(&secret));
    for file in [format!("secret = '{secret}'"), format!("secret = {secret}"), format!("secret-file = '{secret}'")] {
        assert!(!config(&file, &[], &[]).unwrap_err().contains(&secret));
    }
}

#[test]
fn errors_name_the_line_and_the_remedy() {
    for (line, expected) in [
        ("data_dir = 'x'", r#"kv.toml, line 2: unknown key "data_dir"; did you mean "data-dir"?"#),
        ("clustr = 'x'", r#"did you mean "cluster"?"#),
        ("xyz = 1", "`raftkv config` lists all keys"),
        ("[server]", "line 2: unknown table \"server\"; put all keys at the top level"),
        ("port = 70000", "invalid value '70000' for 'port in kv.toml, line 2': use an integer from 0 to 65535"),
        ("join = 'x'", "'join in kv.toml, line 2'"),
        ("tick = 100ms", "kv.toml, line 2: invalid TOML"),
        ("name = 'again'", "kv.toml, line 2: invalid TOML: duplicate key"),
        ("allow-plain = 'maybe'", "invalid value 'maybe' for 'allow-plain in kv.toml, line 2'"),
        ("allow-plain = []", "line 2: allow-plain takes true or false"),
        ("data-dir = ['a', 'b']", "line 2: data-dir takes a string or an integer, not a TOML array"),
        ("backup-to = false", "not a TOML boolean"),
        ("secret-file = 'missing'", "missing: No such file"),
        ("cluster = ['https://a:1']", "add --secret-file"),
    ] {
        let error = config(&format!("name = 'a'\n{line}"), &[], &[]).unwrap_err();
        assert!(error.contains(expected), "{line}: {error}");
    }
    let error = config("", &["--config", "missing.toml"], &[]).unwrap_err();
    assert!(error.contains("cannot read the configuration file /") && error.contains("/missing.toml"), "{error}");
}

#[test]
fn empty_file_needs_a_named_data_directory() {
    for file in ["", "\u{feff}", " \r\n"] {
        assert!(config(file, &[], &[]).unwrap_err().contains("has no settings"), "{file:?}");
        config(file, &["--data-dir", "data"], &[]).unwrap();
        config(file, &[], &[("RAFTKV_DATA_DIR", "data")]).unwrap();
    }
    // `raftkv config` prints only comments if all settings have their defaults.
    config("# tick = '100ms'", &[], &[]).unwrap();
}

#[test]
fn unusable_etcd_file_is_refused_briefly() {
    let directory = TempDir::new().unwrap();
    for (file, cause) in [
        (String::new(), "has no settings"),
        ("# Generated\n---\n".to_owned(), "has no settings"),
        ("[".repeat(60_000), "opening brackets"),
        ("[".repeat(100_000), "64 KiB"),
        (format!("? {}\n: {{a: b}}", "k".repeat(60_000)), "unknown section"),
    ] {
        fs::write(directory.path().join("etcd.yml"), file).unwrap();
        // The second flag keeps a member that accepts the file from starting.
        let mut command = raftkv(&["etcd", "--config-file=etcd.yml", "--client-cert-auth"]);
        let error = String::from_utf8(command.current_dir(&directory).output().unwrap().stderr).unwrap();
        assert!(error.contains(cause) && error.len() < 500, "{error:.500}");
    }
}

#[test]
fn huge_key_is_not_echoed() {
    for (bytes, cause) in [(60_000, "unknown key"), (1 << 20, "64 KiB")] {
        let error = config(&format!("{} = 1", "k".repeat(bytes)), &[], &[]).unwrap_err();
        assert!(error.contains(cause) && error.len() < 500, "{error:.500}");
    }
}

#[test]
fn size_that_does_not_apply_gets_a_remark() {
    let printed = config("memory-bytes = '256MiB'", &["--quota-bytes=500MiB", "--history-bytes=100MiB"], &[]).unwrap();
    for line in
        ["quota-bytes = \"500MiB\" # flag, but 64MiB applies", "history-bytes = \"100MiB\" # flag, but 32MiB applies"]
    {
        assert!(printed.lines().any(|printed| printed == line), "{line} is missing:\n{printed}");
    }
}
