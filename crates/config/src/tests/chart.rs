//! Renders the Helm chart, and returns the arguments of its members.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use raftkv_test_support::requirements::require_program;
use serde_json::{Value, json};
use tempfile::NamedTempFile;

/// The flags that the chart sets itself.
const RESERVED: [&str; 11] = [
    "id",
    "cluster",
    "join",
    "advertise-peer",
    "listen-peer",
    "port",
    "listen",
    "data-dir",
    "secret-file",
    "tls-name",
    "listen-redis",
];

/// Returns the section and the key of a flag in the chart's values.
fn place(flag: &str) -> (&str, &str) {
    match flag.strip_prefix("backup-") {
        Some(key @ ("to" | "interval" | "retention" | "recipients")) => ("backup", key),
        _ => ("settings", flag),
    }
}

/// Returns the arguments that each value produces, or `None` if the chart rejects the value. The
/// reserved flags are left out.
///
/// One run of Helm for each flag would take too long. Its error names all invalid values, so a
/// second run renders the others.
pub fn arguments(values: &[(&str, Value)]) -> BTreeMap<String, Option<Vec<String>>> {
    let render_flags = |flags: &[&(&str, Value)]| {
        let mut values = json!({});
        for (flag, value) in flags {
            let (section, key) = place(flag);
            values[section][key] = value.clone();
        }
        render(&values)
    };
    let mut flags = Vec::from_iter(values.iter().filter(|(flag, _)| !RESERVED.contains(flag)));
    let mut arguments = BTreeMap::from_iter(flags.iter().map(|(flag, _)| (flag.to_string(), None)));
    let rendered = render_flags(&flags).unwrap_or_else(|error| {
        flags.retain(|(flag, _)| !is_named(place(flag), &error));
        render_flags(&flags).unwrap()
    });
    for (flag, _) in flags {
        let own = rendered.iter().filter(|argument| argument[2..].split('=').next() == Some(flag));
        arguments.insert(flag.to_string(), Some(own.cloned().collect()));
    }
    arguments
}

/// Whether an error names a value, as `'/backup/to'`, or as `backup.to:` before Helm 3.18.
fn is_named((section, key): (&str, &str), error: &str) -> bool {
    error.replace(['/', '\'', ':'], ".").contains(&format!("{section}.{key}."))
}

/// Returns the members' flags, or Helm's error.
fn render(values: &Value) -> Result<Vec<String>, String> {
    let file = NamedTempFile::new().unwrap();
    fs::write(&file, values.to_string()).unwrap();
    let chart = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/helm/raftkv");
    let mut helm = Command::new("helm");
    helm.args(["template", "raftkv", chart, "--kube-version=1.34.0", "--values"]).arg(file.path());
    let output = helm.output().unwrap();
    if !output.status.success() {
        return Err(String::from_utf8(output.stderr).unwrap());
    }
    let manifests = String::from_utf8(output.stdout).unwrap();
    let items = manifests.lines().filter_map(|line| line.trim().strip_prefix("- "));
    let unquoted = items.map(|item| serde_json::from_str(item).unwrap_or_else(|_| item.to_owned()));
    Ok(unquoted.filter(|item| item.starts_with("--")).collect())
}

#[test]
fn reserved_flags_are_rejected() {
    if !require_program("helm") {
        return;
    }
    for flag in RESERVED.into_iter().chain(["temporary"]) {
        let error = render(&json!({"settings": {flag: "false"}})).unwrap_err();
        assert!(error.contains(&format!("settings.{flag} is not allowed")), "{error}");
    }
}

/// In YAML, a failed substitution leaves `key:`, which is null.
#[test]
fn null_or_empty_protection_is_rejected() {
    if !require_program("helm") {
        return;
    }
    for (section, key, value) in [
        ("backup", "to", Value::Null),
        ("backup", "recipients", Value::Null),
        ("backup", "retention", Value::Null),
        ("settings", "redis-scripts", Value::Null),
        ("security", "enabled", Value::Null),
        ("security", "extraNames", json!([""])),
        ("networkPolicy", "enabled", Value::Null),
        ("networkPolicy", "clients", json!([])),
        ("monitoring", "caSecret", json!("")),
    ] {
        let error = render(&json!({section: {key: value}})).expect_err(key);
        assert!(error.contains(section) && error.contains(key), "{error}");
    }
}

/// The target may come from `extraEnv`.
#[test]
fn recipients_apply_without_a_target() {
    if require_program("helm") {
        let flags = render(&json!({"backup": {"recipients": "age1a,age1b"}})).unwrap();
        assert!(flags.iter().filter(|flag| flag.starts_with("--backup")).eq(["--backup-recipients=age1a,age1b"]));
    }
}
