//! Tests argument parsing: the selected command, its settings, and the errors.

use std::path::PathBuf;
use std::time::Duration;

use raftkv_config::LogFormat;
use raftkv_config::kind::FlagKind;
use raftkv_log::{MemberId, Options, PeerUrl, Startup};

use super::*;

/// Parses the words after the program name. An error is the text that the user sees.
fn parse(line: &str) -> Result<Invocation, String> {
    let words = ["raftkv"].into_iter().chain(line.split(' ').filter(|word| !word.is_empty()));
    crate::parse(words.map(OsString::from)).map_err(|error| {
        assert!(error.use_stderr(), "{error}");
        error.to_string()
    })
}

fn serve(line: &str) -> Result<Config, String> {
    match parse(line)? {
        Invocation::Serve(serve) => Ok(serve.config),
        other => panic!("{line}: {other:?}"),
    }
}

#[test]
fn defaults_start_one_node_on_port_9121() {
    let config = serve("").unwrap();
    assert_eq!((config.id, config.port, config.log_format), (None, 9121, LogFormat::Text));
    assert_eq!(config.cluster.len(), 1);
    assert_eq!(config.cluster[0].id, MemberId(1));
    assert_eq!(config.cluster[0].urls, [PeerUrl::parse("http://127.0.0.1:9021").unwrap()]);
    assert_eq!((&config.listen, &config.listen_peer), (&None, &None));
    assert_eq!(config.data_dir(), PathBuf::from("raftkv-default"));
    assert_eq!((config.tick, config.election_ticks), (Duration::from_millis(100), 10));
    assert_eq!(config.request_timeout, Duration::from_secs(5));
    assert_eq!((config.max_value_bytes, config.wal_segment_bytes), (3 << 19, 64 << 20));
    assert_eq!(config.max_txn_ops, 128);
}

/// The log is also a library, with defaults of its own.
#[test]
fn defaults_match_the_log_library() {
    let config = serve("").unwrap();
    let library = Options::new(Startup::default(), config.data_dir());
    assert_eq!(
        format!("{:?}", config.log_options(library.snapshots.memory_bytes_max, Default::default())),
        format!("{library:?}")
    );
}

#[test]
fn join_takes_a_boolean_or_a_list() {
    for (flags, urls) in [
        ("", None),
        ("--join false", None),
        ("--join", Some(0)),
        ("--join=true", Some(0)),
        ("--join http://a:1,http://b:1", Some(2)),
    ] {
        assert_eq!(
            serve(flags).unwrap().log_options(1 << 30, Default::default()).startup.join.map(|urls| urls.len()),
            urls,
            "{flags}"
        );
    }
}

#[test]
fn every_flag_sets_its_value() {
    let line = "--id 2 --cluster http://a:1,http://b:2+http://c:3 --port 0 --listen [::1]:80 --listen-peer b:2 \
                --allow-origin https://kv.example,http://a:1 --name z --advertise-client \
                https://kv.example:443,http://b:1 --moved-from http://d:1+http://e:1,http://f:1 --data-dir d --tick \
                10s --election-ticks 3 --request-timeout 10m --max-value-bytes 4MiB --quota-bytes 2GiB \
                --wal-segment-bytes 1GiB --log-format json";
    for line in [line.to_owned(), line.replace("--", "-"), line.replace("10s", "10000ms").replace("4MiB", "4194304")] {
        let config = serve(&line).unwrap();
        assert_eq!((config.id, config.port, config.log_format), (Some(MemberId(2)), 0, LogFormat::Json));
        let urls: Vec<_> = config.cluster.iter().map(|member| (member.id, member.urls.len())).collect();
        assert_eq!(urls, [(MemberId(1), 1), (MemberId(2), 2)]);
        let old: Vec<String> = config.moved_from.iter().flatten().map(PeerUrl::canonical).collect();
        assert_eq!(old, ["http://d:1", "http://e:1", "http://f:1"]);
        assert_eq!(config.listen, Some(vec!["[::1]:80".to_owned()]));
        assert_eq!(config.listen_peer, Some(vec!["b:2".to_owned()]));
        let allowed: Vec<String> = config.allow_origin.iter().flatten().map(ToString::to_string).collect();
        assert_eq!(allowed, ["https://kv.example", "http://a:1"]);
        let advertised: Vec<String> = config.advertise_client.iter().flatten().map(ToString::to_string).collect();
        assert_eq!(
            (config.name.as_deref(), advertised),
            (Some("z"), vec!["https://kv.example:443".into(), "http://b:1".into()])
        );
        assert_eq!(config.data_dir(), PathBuf::from("d"));
        assert_eq!((config.tick, config.election_ticks), (Duration::from_secs(10), 3));
        assert_eq!(config.request_timeout, Duration::from_secs(600));
        assert_eq!((config.max_value_bytes, config.wal_segment_bytes), (4 << 20, 1 << 30));
        assert_eq!(config.quota_bytes, Some(2 << 30));
    }
}

#[test]
fn one_dash_flags_work_as_in_go() {
    assert_eq!(serve("-id 1 -port=12380").unwrap().port, 12380);
    assert_eq!(serve("-id=3 --id=2").unwrap().id, Some(MemberId(2)), "the last value wins");
    assert_eq!(serve("-data-dir=x").unwrap().data_dir(), PathBuf::from("x"));
}

fn warnings(line: &str) -> String {
    let Invocation::Serve(serve) = parse(line).unwrap() else { panic!("{line}") };
    serve.warnings.join("\n")
}

#[test]
fn repeated_list_adds_up() {
    for (flag, first, second) in [
        ("--allow-origin", "http://a", "http://b"),
        ("--join", "http://a:1", "http://b:1"),
        ("--advertise-client", "http://a:1", "http://b:1"),
        ("--tls-name", "a", "b"),
    ] {
        let repeated = format!("{flag} {first} --port 1 {flag}={second},{first} {} {second}", &flag[1..]);
        let listed = format!("{flag} {first},{second} --port 1");
        assert_eq!(format!("{:?}", serve(&repeated).unwrap()), format!("{:?}", serve(&listed).unwrap()));
        assert_eq!(warnings(&repeated), "");
    }
    for line in ["get k --endpoints a:1 --endpoints b:1", "--endpoints a:1 user list --endpoints b:1"] {
        assert!(format!("{:?}", parse(line).unwrap()).contains("\"a:1,b:1\""), "{line}");
    }
    let nested = format!("{:?}", parse("lock job --endpoints a:1 -- raftkv --endpoints b:1").unwrap());
    assert!(nested.contains("endpoints: \"a:1\""), "{nested}");
}

#[test]
fn invalid_value_in_a_repeated_list_is_an_error() {
    for (flag, invalid, valid) in [
        ("--allow-origin", "a/b", "http://b"),
        ("--join", "http://a:x", "http://b:1"),
        ("--advertise-client", "http://a:x", "http://b:1"),
        ("--tls-name", "a/b", "b"),
        ("--tls12-cipher-suites", "a", "none"),
    ] {
        assert!(serve(&format!("{flag} {valid}")).is_ok(), "{flag}");
        assert!(serve(&format!("{flag} {invalid} {flag} {valid}")).is_err(), "{flag}");
    }
    let key = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p";
    let schedule =
        |first| serve(&format!("--backup-recipients {first} --backup-recipients {key}")).unwrap().backups.schedule();
    assert!(schedule(key).is_ok() && schedule(&key[..key.len() - 1]).is_err());
}

#[test]
fn other_repeated_flag_warns_and_keeps_the_last() {
    for (first, last) in [
        ("--listen 0.0.0.0:1", "--listen 127.0.0.1:1"),
        ("--cluster http://a:1", "--cluster http://b:1"),
        ("--data-dir a", "--data-dir b"),
        ("--last-resort", "--last-resort=false"),
        // These values form no valid list, so the last one counts.
        ("--join", "--join http://a:1"),
        ("--join http://a:1", "--join false"),
    ] {
        let line = format!("{first} {last}");
        assert_eq!(format!("{:?}", serve(&line).unwrap()), format!("{:?}", serve(last).unwrap()));
        assert!(warnings(&line).contains("is given 2 times"), "{line}");
    }
    assert_eq!(warnings("--port 1 --port=1 --listen-plain a:1 --listen-peer a:2"), "");
}

#[test]
fn setting_without_an_effect_gets_a_warning() {
    for (unused, remedy) in [
        ("--backup-interval 1m", "--backup-to backups"),
        ("--redis-allow-flush", "--listen-redis 127.0.0.1:1"),
        ("--tls12-cipher-suites none", "--secret-file secret"),
    ] {
        let flag = unused.split(' ').next().unwrap();
        assert!(warnings(unused).starts_with(&format!("ignoring {flag}: ")), "{unused}");
        assert_eq!(warnings(&format!("{unused} {remedy}")), "");
    }
    assert!(warnings("--port 1 --listen 127.0.0.1:2").starts_with("ignoring --port: --listen"));
    assert_eq!(warnings("--listen 127.0.0.1:2 --redis-scripts false"), "");
}

#[test]
fn durations_accept_fractions_and_mixed_units() {
    for (text, millis) in
        [("0s", 0), ("250ms", 250), ("1.5s", 1500), ("5m", 300_000), ("1h30m", 5_400_000), ("2d", 172_800_000)]
    {
        let config = serve(&format!("--backup-verify-interval {text}")).unwrap();
        assert_eq!(config.backups.backup_verify_interval, Some(Duration::from_millis(millis)), "{text}");
    }
}

#[test]
fn sizes_accept_fractions_and_decimal_units() {
    for (text, bytes) in [("0", 0), ("65537", 65_537), ("64KiB", 64 << 10), ("1MB", 1_000_000), ("1.5GiB", 3 << 29)] {
        assert_eq!(serve(&format!("--history-bytes {text}")).unwrap().history_bytes, Some(bytes), "{text}");
    }
}

/// kubectl users type the flags first.
#[test]
fn client_flags_may_precede_the_command() {
    for line in ["get k -ojson --timeout 2s", "-ojson --timeout=2s get k", "-o json get k --timeout 2s"] {
        let get = parse(line).unwrap();
        assert_eq!(format!("{get:?}"), format!("{:?}", parse("get k --output json --timeout 2s").unwrap()), "{line}");
    }
    let lease = parse("--timeout 2s lease list").unwrap();
    assert!(matches!(lease, Invocation::Command(command) if matches!(*command, CliCommand::Lease(_))));
    assert!(matches!(parse("-id 1 --data-dir get").unwrap(), Invocation::Serve(_)), "a directory can have any name");
}

/// The error names the flag, the invalid value and a valid one.
#[test]
fn invalid_argument_is_explained() {
    let urls: Vec<String> = (1..18).map(|port| format!("http://a:{port}")).collect();
    let seventeen_urls = format!("--cluster {}", urls.join("+"));
    for (typed, parts) in [
        ("--id 0", ["'0' for '--id", "from 1"]),
        ("--id -1", ["'-1' for '--id", "from 1"]),
        ("--id +1", ["'+1' for '--id", "from 1"]),
        ("--id 99999999999999999999", ["'99999999999999999999' for '--id", "from 1"]),
        ("--id", ["a value is required", "--id <ID>"]),
        ("--id --port 1", ["a value is required", "--id <ID>"]),
        ("--cluster=", ["--cluster is empty", "give it a value"]),
        ("--cluster http://a:1,", ["'http://a:1,' for '--cluster", "entry 2 lacks a URL"]),
        ("--cluster http://a:1+", ["'http://a:1+' for '--cluster", "entry 1 lacks a URL"]),
        ("--cluster http://a:1,http://A:01", ["--cluster", "http://a:1 is listed twice"]),
        ("--cluster http://a:1+http://a:1", ["--cluster", "http://a:1 is listed twice"]),
        (&seventeen_urls, ["--cluster", "entry 1 has more than 16 URLs"]),
        ("--cluster http://a:1/x", ["\"http://a:1/x\" has a path", "looks like http://"]),
        ("--cluster a:1", ["\"a:1\" does not start", "looks like http://"]),
        ("--port 65536", ["'65536' for '--port", "from 0 to 65535"]),
        ("--port http", ["'http' for '--port", "from 0 to 65535"]),
        ("--listen 80", ["'80' for '--listen <HOST:PORT>': missing port", "use HOST:PORT"]),
        ("--listen :80", ["':80' for '--listen <HOST:PORT>': invalid host", "0.0.0.0:9121"]),
        ("--listen ::1:80", ["'::1:80' for '--listen <HOST:PORT>': invalid host", "[::1]:9121"]),
        ("--listen a:-1", ["'a:-1' for '--listen <HOST:PORT>': invalid port", "use HOST:PORT"]),
        ("--allow-origin kv.example", ["'kv.example' for '--allow-origin", "https://HOST"]),
        ("--allow-origin https://a,https://b/c", ["\"https://b/c\" is not an origin", "https://HOST"]),
        ("--listen-peer http://a:1", ["'http://a:1' for '--listen-peer <HOST:PORT>': invalid host", "use HOST:PORT"]),
        ("--name=", ["'' for '--name", "use 1 to 253 bytes"]),
        ("--advertise-client https://a:1,b", ["\"b\" does not start", "looks like http://"]),
        ("--data-dir=", ["--data-dir is empty", "give it a value"]),
        ("--data-dir=~/kv", ["--data-dir: the path starts with ~", "full path"]),
        ("--auto-rejoin maybe", ["'maybe' for '--auto-rejoin", "true or false"]),
        ("--tick 100", ["'100' for '--tick", "from 1ms to 10s"]),
        ("--tick 0ms", ["'0ms' for '--tick", "from 1ms to 10s"]),
        ("--tick 11s", ["'11s' for '--tick", "from 1ms to 10s"]),
        ("--tick 1.5ms", ["'1.5ms' for '--tick", "whole milliseconds"]),
        ("--tick s", ["'s' for '--tick", "like 100ms, 5s or 1h30m"]),
        ("--tick 18446744073709551615m", ["--tick", "from 1ms to 10s"]),
        ("--election-ticks 2", ["'2' for '--election-ticks", "from 3 to 1000"]),
        ("--election-ticks 1001", ["'1001' for '--election-ticks", "from 3 to 1000"]),
        ("--request-timeout 99ms", ["'99ms' for '--request-timeout", "from 100ms to 10m"]),
        ("--request-timeout 11m", ["'11m' for '--request-timeout", "from 100ms to 10m"]),
        ("--max-value-bytes 0", ["'0' for '--max-value-bytes", "from 1 B to 4 MiB"]),
        ("--max-value-bytes 4194305", ["'4194305' for '--max-value-bytes", "from 1 B to 4 MiB"]),
        ("--max-value-bytes 1XB", ["'1XB' for '--max-value-bytes", "64KiB or 1.5GiB"]),
        ("--wal-segment-bytes 15MiB", ["'15MiB' for '--wal-segment-bytes", "from 16 MiB to 1 GiB"]),
        ("--log-format xml", ["'xml' for '--log-format", "text, json"]),
        ("--tik 1s", ["unexpected argument '--tik'", "'--tick'"]),
        ("-prot 1", ["unexpected argument '-prot'", "'--port'"]),
        ("--qqqq", ["unexpected argument '--qqqq'", "--help"]),
        ("-x", ["unexpected argument '-x'", "--help"]),
        ("--join=maybe", ["'maybe' for '--join", "use the client URL of a member"]),
        ("--revision 5 get k", ["unexpected argument '--revision'", "--help"]),
        ("-o json", ["unexpected argument '-o'", "--help"]),
        ("--id 1 get my-key", ["unexpected argument 'get'", "--help"]),
        ("-- id", ["unrecognized subcommand 'id'", "--help"]),
        ("--help=me", ["unexpected value 'me'", "--help"]),
    ] {
        let error = serve(typed).expect_err(typed);
        assert!(parts.iter().all(|part| error.contains(part)), "{typed}: {error}");
    }
}

#[test]
fn invalid_client_argument_is_explained() {
    for (typed, parts) in [
        ("get k -o yaml", ["'yaml' for '--output", "plain, table, json"]),
        ("get k -o", ["a value is required for '--output", "plain, table, json"]),
        ("completions sh", ["'sh' for '<SHELL>'", "bash, elvish, fish, powershell, zsh"]),
        ("lease revoke abc", ["'abc' for '<ID>'", "as 0x"]),
        ("incr k x", ["'x' for '[BY]'", "invalid digit"]),
        ("get k --at x", ["'x' for '--at", "use a revision"]),
        ("put k hello world", ["unexpected argument 'world'", "raftkv put [OPTIONS] <KEY> <VALUE>"]),
        ("put k", ["not provided:\n  <VALUE>", "raftkv put [OPTIONS] <KEY> <VALUE>"]),
        ("put k v --file f", ["cannot be used with", "--file"]),
        ("restore b --data-dir nas:/kv", ["--data-dir: the path looks like HOST:PATH", "mount"]),
        ("cert user a --dir=~/certs", ["--dir: the path starts with ~", "full path"]),
        ("dell k", ["unrecognized subcommand 'dell'", "'del'"]),
        ("lease gran 5s", ["unrecognized subcommand 'gran'", "'grant'"]),
        ("lease", ["Usage: raftkv lease", "grant"]),
        ("lease --timeout 5s", ["requires a subcommand", "grant"]),
        ("put a -abc", ["unexpected argument '-abc'", "use '-- -abc'"]),
        ("put k v --ttl 5", ["'5' for '--ttl", "use a duration like 100ms"]),
        ("lease grant 3661d", ["'3661d' for '<TTL>'", "from 1ms to 3660d"]),
        ("put k v --ttl 5s --lease 3", ["'--ttl <TIME>' cannot be used with", "'--lease <ID>'"]),
        ("get k --endpoint x", ["unexpected argument '--endpoint'", "'--endpoints'"]),
    ] {
        let error = parse(typed).expect_err(typed);
        assert!(parts.iter().all(|part| error.contains(part)), "{typed}: {error}");
    }
    parse("put a -- -abc").unwrap();
}

#[test]
fn habit_from_etcdctl_gets_a_tip_and_no_guess() {
    for (typed, tip) in [
        ("get app/ --prefix --keys-only", "'raftkv list PREFIX'"),
        ("get a -w json", "'-o json'"),
        ("--write-out=table member list", "'-o json'"),
        ("get a --rev=5", "'--at REVISION'"),
        ("get a/ --prefix --sort-by=MODIFY", "ascending order"),
        ("get a z", "'PREFIX --prefix'"),
        ("del a/ -r", "'PREFIX --prefix'"),
        ("put a", "stdin"),
        ("endpoint status -w table", "'raftkv status'"),
        ("--endpoints kv1:2379 snapshot save a.db", "'raftkv backup FILE'"),
        ("lease keep-alive 1", "'raftkv lease renew ID --keep-alive'"),
        ("lock job echo hi", "put '--' before it"),
        ("undo config/db", "'raftkv history KEY'"),
        ("undo 5 config/", "'--prefix PREFIX'"),
        ("restore a.db --name kv1 --data-dir kv1", "only --data-dir"),
        ("start", "without a command"),
    ] {
        let error = parse(typed).expect_err(typed);
        assert!(error.contains(tip) && !error.contains("similar") && !error.contains("'-- -"), "{typed}: {error}");
    }
    for typed in ["put endpoint x y", "list --limit 1 --bogus", "lock job --bogus -- grep -w x"] {
        let error = parse(typed).expect_err(typed);
        assert!(!error.contains("'raftkv ") && !error.contains("'-o json'"), "{typed}: {error}");
    }
}

/// After `raftkv --port 12380`, a user tries the same flag with `get`.
#[test]
fn server_address_flag_suggests_endpoints() {
    for typed in [
        "get --port 12380 k",
        "get k -port=12380",
        "--port 12380 get k",
        "--id 1 --port 12380 status",
        "member list --port 12380",
        "put k v --listen 10.0.0.1:80",
        "lock job --host kv1 -- server --port 80",
        "status --cluster -o json",
        "backup file --data-dir raftkv-1",
    ] {
        let error = parse(typed).expect_err(typed);
        assert!(error.contains("'--endpoints HOST:PORT'"), "{typed}: {error}");
        assert!(!error.contains("'-- -") && !error.contains("similar"), "{typed}: {error}");
    }
    let error = parse("bench --port 12380").unwrap_err();
    assert!(error.contains("use 'raftkv bench http://HOST:PORT'"), "{error}");
    for typed in ["--host kv1", "inspect --port 1", "get k --prot 1", "--port 1 demo"] {
        let error = parse(typed).expect_err(typed);
        assert!(!error.contains("--endpoints"), "{typed}: {error}");
    }
}

/// The tests of `raftkv-config` cover the flags of a server.
#[test]
fn client_variables_are_protective_and_not_empty() {
    for command in Cli::command().get_subcommands() {
        let mut nested = command.get_subcommands().flat_map(clap::Command::get_arguments);
        assert!(nested.all(|flag| flag.get_env().is_none()), "{command}: make a flag with a variable global");
        for flag in command.get_arguments().filter(|flag| flag.get_id() != "endpoints") {
            // The command itself reads the variables of credentials.
            if FlagKind::of(flag).is_credential {
                continue;
            }
            let Some(variable) = flag.get_env() else { continue };
            let error = |typed: &[&str], value: &str| {
                let args = ["raftkv", command.get_name()].iter().chain(typed).map(OsString::from).collect();
                let definition = clap::Command::new("raftkv").subcommand(command.clone());
                let parsed = sources::parse(definition, args, &[(variable.to_owned(), value.into())].into());
                parsed.err().map(|error| error.to_string()).unwrap_or_default()
            };
            let long = format!("--{}", flag.get_long().unwrap());
            let advice = format!("declare `{command} {long}` protective(), or exempt it here");
            assert!(error(&[], "").contains(&format!("{} is empty", variable.display())), "{advice}");
            assert!(error(&[&long, " "], "x").contains(&format!("{long} is empty")), "{advice}");
            assert!(!error(&[&long, "x"], "").contains("is empty"), "{command} {long} overrides its variable");
        }
    }
}

#[test]
fn every_command_and_argument_is_described() {
    fn check(command: &clap::Command) {
        assert!(command.get_about().is_some(), "{}", command.get_name());
        for arg in command.get_arguments() {
            assert!(arg.get_help().is_some(), "{} {}", command.get_name(), arg.get_id());
        }
        command.get_subcommands().for_each(check);
    }
    Cli::command().debug_assert();
    check(&Cli::command());
}

/// `scripts/cluster` starts the same members at the same addresses as the `Procfile`.
#[test]
fn procfile_and_script_start_same_members() {
    let root = std::path::Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../.."));
    let procfile = std::fs::read_to_string(root.join("Procfile")).expect("read the Procfile");
    let script = std::fs::read_to_string(root.join("scripts/cluster")).expect("read scripts/cluster");
    let (mut ids, mut ports) = (Vec::new(), Vec::new());
    for line in procfile.lines() {
        let (_, flags) = line.split_once(" -- ").expect("flags after --");
        let config = serve(flags).unwrap();
        let urls: Vec<_> = config.cluster.iter().flat_map(|member| &member.urls).map(PeerUrl::canonical).collect();
        assert!(script.contains(&format!("readonly members={}\n", urls.join(","))), "{line}");
        let home = script.lines().find_map(|line| line.strip_prefix("home=$root/")).expect("a default directory");
        assert_eq!(config.data_dir(), PathBuf::from(format!("{home}/raftkv-{}", ids.len() + 1)));
        ids.extend(config.id);
        ports.push(config.port);
    }
    assert_eq!((ids, ports), ([1, 2, 3].map(MemberId).to_vec(), vec![12380, 22380, 32380]));
}

#[test]
fn member_name_instead_of_an_id_gets_advice() {
    for line in ["leader transfer member-2", "member remove member-2"] {
        assert!(parse(line).unwrap_err().to_string().contains("`raftkv member list`"), "{line}");
    }
}
