//! Takes every server flag through the command line, the environment, the file and the Helm chart.

mod chart;
mod spellings;

use std::ffi::OsString;
use std::fs;

use clap::error::ErrorKind;
use clap::{Args, Command, FromArgMatches};
use raftkv_test_support::requirements::require_program;
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use crate::kind::FlagKind;
use crate::sources::variable_for;
use crate::{Config, sources};

const RECIPIENTS: [&str; 2] = [
    "age1pgrr6jxdu3px79038epnyys55alp6wt9nlw09wxt75h45l2j433scpwrmy",
    "age1ey7pa9mxg6pfc7u6l9y7v78u6uatsz4zsqec6kr8spmu8tvfjydq5t8n6n",
];

/// Returns each flag whose absence exposes or loses data, with a value other than its default.
fn protective_flags() -> Value {
    let urls = ["http://a:1", "http://b:1"];
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/systemd/raftkv.toml");
    json!({
        "id": 2, "cluster": urls, "join": urls, "advertise-peer": urls, "data-dir": "data",
        "config": file, "auto-rejoin": false, "redis-scripts": false, "listen-peer": ["a:1", "b:1"],
        "tls-require-client-cert": true, "tls-cert-login": false,
        "tls12-cipher-suites": ["TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384"],
        "secret-file": "secret", "tls-cert": "a.pem", "tls-key": "a.pem", "tls-client-ca": "a.pem",
        "peer-tls-cert": "a.pem", "peer-tls-key": "a.pem", "peer-tls-ca": "a.pem",
        "backup-to": "/backups", "backup-retention": "90d", "backup-recipients": RECIPIENTS,
    })
}

/// Returns each other flag, with a value other than its default.
fn ordinary_flags() -> [Value; 4] {
    let (urls, hosts) = (["http://a:1", "http://b:1"], ["a.example", "b.example"]);
    [
        json!({
            "moved-from": urls,
            "last-resort": true, "name": "a: #b", "port": 0, "listen": ["a:1", "b:1"], "listen-redis": "a:1",
            "advertise-client": urls, "advertise-redis": "a:1",
            "redis-allow-flush": true, "allow-origin": urls, "allow-plain": true, "tls-name": hosts,
            "peer-tls-name": hosts, "listen-plain": ["a:1", "b:1"], "listen-metrics": ["a:1", "b:1"],
        }),
        json!({
            "wal-segment-bytes": "1GiB", "memory-bytes": "1GiB", "quota-bytes": 2_000_000_000,
            "history-bytes": 0, "snapshot-count": 1_000_000, "snapshot-log-bytes": "1GiB",
            "snapshot-keep": 3, "tick": "1s", "election-ticks": 20, "request-timeout": "1m", "max-value-bytes": 100,
            "slow-request-threshold": "1s",
            "max-txn-ops": 200, "client-memory-bytes": "1GiB", "worker-threads": 2, "log-format": "json",
            "log-level": "warn",
        }),
        json!({"backup-interval": "1d", "backup-verify-interval": "2d", "backup-allow-plaintext": true}),
        json!({"etcd-metrics": true, "etcd-version": "3.5.13", "etcd-progress-interval": "5s"}),
    ]
}

/// The resulting settings, or `None` if they are rejected.
type Meaning = Option<String>;

struct Flag {
    name: String,
    kind: FlagKind,
    example: Value,
}

impl Flag {
    /// Returns all flags but `--temporary`, which only the command line can set.
    fn all() -> Vec<Flag> {
        let mut flags = Vec::new();
        for arg in serve().get_arguments().filter(|arg| arg.get_id() != "temporary") {
            let (name, kind) = (arg.get_long().unwrap().to_owned(), FlagKind::of(arg));
            assert!(arg.get_action().takes_values(), "declare --{name} with switch(), so that it takes false");
            let protective = protective_flags().get(&name).cloned();
            assert_eq!(
                kind.is_protective,
                protective.is_some(),
                "--{name}: protective() must match protective_flags()"
            );
            let example = protective.or_else(|| ordinary_flags().iter().find_map(|flags| flags.get(&name).cloned()));
            let example = example.unwrap_or_else(|| panic!("add --{name} to protective_flags() or ordinary_flags()"));
            flags.push(Flag { name, kind, example });
        }
        flags
    }

    /// Returns a value as text, or `None` if the flag does not take its type.
    fn text(&self, value: &Value) -> Option<String> {
        match value {
            Value::String(text) => Some(text.clone()),
            Value::Number(number) => Some(number.to_string()),
            Value::Bool(is_on) => self.kind.is_boolean.then(|| is_on.to_string()),
            Value::Array(items) => {
                Some(Vec::from_iter(items.iter().filter_map(Value::as_str)).join(self.kind.list_separator?))
            }
            Value::Null | Value::Object(_) => None,
        }
    }

    /// Parses `args` and this flag's variable, together with the flags that this one requires.
    fn meaning(&self, args: &[String], variable: Option<&str>) -> Meaning {
        let required: &[&str] = match self.name.as_str() {
            "advertise-redis" => &["listen-redis"],
            "tls-name" | "tls-client-ca" | "tls-require-client-cert" => &["secret-file"],
            "tls-cert" | "tls-key" => &["tls-cert", "tls-key"],
            name if name.starts_with("peer-tls") => &["peer-tls-cert", "peer-tls-key", "peer-tls-ca"],
            _ => &[],
        };
        let required = required.iter().filter(|name| **name != self.name).map(|name| format!("--{name}=a:1"));
        let (args, name) = (Vec::from_iter(required.chain(args.to_vec())), variable_for(&self.name));
        let variable = variable.map(|value| (name.as_str(), value));
        let mut config = parse(&Vec::from_iter(args.iter().map(String::as_str)), variable.as_slice()).ok()?;
        config.check().ok()?;
        config.file.take_if(|_| self.name != "config");
        Some(format!("{config:?}"))
    }

    /// Returns what a value means on the command line. That has no form for an empty list.
    fn expected(&self, value: &Value) -> Meaning {
        let text = self.text(value)?;
        if *value == json!([]) && !self.kind.is_protective {
            return self.meaning(&[], None);
        }
        self.meaning(&[format!("--{}={text}", self.name)], None)
    }
}

fn serve() -> Command {
    Config::augment_args(Command::new("serve"))
}

fn parse(args: &[&str], variables: &[(&str, &str)]) -> Result<Config, clap::Error> {
    let args = ["raftkv", "serve"].iter().chain(args).map(OsString::from).collect();
    let variables = variables.iter().map(|(name, value)| (name.into(), value.into())).collect();
    let (matches, _) = sources::parse(Command::new("raftkv").subcommand(serve()), args, &variables)?;
    Config::from_arg_matches(matches.subcommand_matches("serve").unwrap())
}

/// Returns a configuration file, and the argument that selects it.
fn file(text: &str) -> (NamedTempFile, String) {
    let file = NamedTempFile::new().unwrap();
    fs::write(&file, text).unwrap();
    let argument = format!("--config={}", file.path().display());
    (file, argument)
}

#[test]
fn every_flag_means_the_same_in_every_source() {
    let (flags, has_helm) = (Flag::all(), require_program("helm"));
    let cases: [fn(&Value) -> Value; 8] = [
        Value::clone,
        |_| json!(""),
        |_| json!(" "),
        |_| json!(false),
        |_| json!("false"),
        |_| json!([]),
        |_| json!([""]),
        |example| json!([example[0].as_str().unwrap_or("a"), ""]),
    ];
    for case in cases {
        let values = Vec::from_iter(flags.iter().map(|flag| (flag.name.as_str(), case(&flag.example))));
        let rendered = if has_helm { chart::arguments(&values) } else { Default::default() };
        for (flag, (name, value)) in flags.iter().zip(&values) {
            let (setting, expected) = (format!("{name} = {value}"), flag.expected(value));
            let text = flag.text(value);
            if *value == flag.example {
                assert!(expected.is_some(), "{setting} is rejected; is list() or boolean() missing?");
                assert_ne!(expected, flag.meaning(&[], None), "{setting} has no effect");
            }
            let is_empty = text.as_ref().is_some_and(|text| text.trim().is_empty());
            let has_empty_item = value.as_array().is_some_and(|items| items.contains(&json!("")));
            if has_empty_item || (is_empty && flag.kind.is_protective) {
                assert_eq!(expected, None, "{setting} must be rejected");
            }

            if let Some(text) = text {
                let is_unset = text.is_empty() && !flag.kind.is_protective;
                let expected = if is_unset { flag.meaning(&[], None) } else { expected.clone() };
                assert_eq!(flag.meaning(&[], Some(&text)), expected, "{setting} in the environment");
            }
            if *name != "config" {
                let (_file, argument) = file(&setting);
                assert_eq!(flag.meaning(&[argument], None), expected, "{setting} in the file");
            }
            if let Some(args) = rendered.get(*name) {
                let meaning = args.as_ref().and_then(|args| flag.meaning(args, None));
                assert_eq!(meaning, expected, "{setting} is {args:?} in the chart; see its values.schema.json");
            }
        }
    }
}

#[test]
fn error_names_the_source_of_the_value() {
    let (_file, config) = file("tick = 'x'\nbackup-to = ' '");
    for (args, variables, expected) in [
        (&["--backup-to="][..], &[("RAFTKV_BACKUP_TO", "b")][..], "--backup-to is empty"),
        (&[], &[("RAFTKV_BACKUP_TO", "")], "RAFTKV_BACKUP_TO is empty"),
        (&[], &[], "line 2 is empty"),
        (&["--backup-to=b", "--tick=z"], &[("RAFTKV_TICK", "y")], "'z' for '--tick <TIME>'"),
        (&["--backup-to=b"], &[("RAFTKV_TICK", "y")], "'y' for 'RAFTKV_TICK'"),
        (&["--backup-to=b"], &[("RAFTKV_TICK", "")], "'x' for 'tick in "),
        (&[], &[("RAFTKV_TEMPORARY", "true")], "RAFTKV_TEMPORARY: --temporary works only"),
    ] {
        let error = parse(&[args, &[&config]].concat(), variables).unwrap_err().to_string();
        assert!(error.contains(expected), "{args:?} {variables:?}: {error}");
    }
}

#[test]
fn unused_empty_value_is_no_error() {
    let empty = [("RAFTKV_SECRET_FILE", "")];
    assert_eq!(parse(&["--help"], &empty).unwrap_err().kind(), ErrorKind::DisplayHelp);
    parse(&["--temporary"], &empty).unwrap();
    let (_file, config) = file("secret-file = ''\nport = 1");
    assert_eq!(parse(&[&config], &[("RAFTKV_SECRET", "s"), ("RAFTKV_PORT", "tcp://a:2")]).unwrap().port, 1);
}

#[test]
fn false_is_no_backup_directory() {
    assert!(parse(&["--backup-to=false"], &[]).unwrap().check().unwrap_err().contains("remove it"));
}

/// A shell drops an unquoted empty value, so `--flag false` and `--flag` must not both be valid.
#[test]
fn dropped_value_never_turns_a_boolean_on() {
    for flag in Flag::all().iter().filter(|flag| flag.example.is_boolean()) {
        let long = format!("--{}", flag.name);
        let alone = flag.meaning(std::slice::from_ref(&long), None);
        let expected = if parse(&[&long, "false"], &[]).is_ok() { None } else { flag.expected(&json!(true)) };
        assert_eq!(alone, expected, "{long}");
    }
}

#[test]
fn variable_that_nearly_matches_is_rejected() {
    for (typo, setting) in [
        ("RAFTKV_BACKUP_RECIPIENT", "BACKUP_RECIPIENTS"),
        ("RAFTKV_BACKUP_RECIPIENTS_FILE", "BACKUP_RECIPIENTS"),
        ("RAFTKV_RECIPIENTS", "BACKUP_RECIPIENTS"),
        ("raftkv_backup-to", "BACKUP_TO"),
        ("RAFTKV_BACKUPTO", "BACKUP_TO"),
        ("RAFTKV_BACKUP_TARGET", "BACKUP_TO"),
        ("RAFTKV_SECERT", "SECRET"),
    ] {
        let error = parse(&[], &[(typo, "hunter2")]).unwrap_err().to_string();
        assert!(error.contains(&format!("{typo}; did you mean RAFTKV_{setting}?")), "{error}");
        assert!(!error.contains("hunter2"), "{error}");
    }
}

#[test]
fn variables_of_scripts_and_services_are_harmless() {
    let mut names = Vec::from(
        ["BIN", "HOST", "URL", "PID", "VERSION", "PASSWORD", "TOKEN", "LOCK_KEY", "SECRET_NAME"]
            .map(|name| format!("RAFTKV_{name}")),
    );
    // A Service may even have the name of a setting.
    for service in ["RAFTKV", "RAFTKV_0", "RAFTKV_PEER", "RAFTKV_LISTEN", "RAFTKV_BACKUP_RECIPIENTS"] {
        let ends = ["PORT", "SERVICE_HOST", "SERVICE_PORT", "SERVICE_PORT_HTTP", "PORT_1_TCP", "PORT_1_TCP_ADDR"];
        names.extend(ends.map(|end| format!("{service}_{end}")));
    }
    parse(&[], &Vec::from_iter(names.iter().map(|name| (name.as_str(), "tcp://10.0.0.5:1")))).unwrap();
}
