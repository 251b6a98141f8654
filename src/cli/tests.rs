//! Tests which command a line runs, with which settings, and how wrong lines are explained.

use std::path::PathBuf;
use std::time::Duration;

use raftkv_log::cluster::PeerUrl;
use raftkv_log::replica::{Options, Start};

use super::*;
use crate::config::{Config, LogFormat};
use crate::server::options;
use crate::server::plan::Plan;

/// Parses the words after the program name. An error is the line that the user sees.
pub fn parse(line: &str) -> Result<Command, String> {
    let words = ["raftkv"].into_iter().chain(line.split(' ').filter(|word| !word.is_empty()));
    super::parse(words.map(OsString::from)).map_err(|exit| match exit {
        Exit::Usage(line) => line,
        Exit::Shown(text) => panic!("{text}"),
    })
}

fn serve(line: &str) -> Result<Config, String> {
    match parse(line)? {
        Command::Serve(serve) => Ok(serve.config),
        other => panic!("{line}: {other:?}"),
    }
}

#[test]
fn defaults_start_one_node_on_port_9121() {
    let config = serve("").unwrap();
    assert_eq!((config.initial_member_id(), config.port, config.log_format), (1, 9121, LogFormat::Text));
    assert_eq!(config.cluster.len(), 1);
    assert_eq!(config.cluster[0].id, 1);
    assert_eq!(config.cluster[0].urls, [PeerUrl::parse("http://127.0.0.1:9021").unwrap()]);
    assert_eq!((&config.listen, &config.listen_peer), (&None, &None));
    assert_eq!(config.data_dir(), PathBuf::from("raftkv-1"));
    assert_eq!((config.tick, config.election_ticks), (Duration::from_millis(100), 10));
    assert_eq!(config.request_timeout, Duration::from_secs(5));
    assert_eq!((config.max_value_bytes, config.wal_segment_bytes), (3 << 19, 64 << 20));
}

/// The log is also a library, with defaults of its own.
#[tokio::test]
async fn defaults_are_those_of_the_log() {
    let config = serve("").unwrap();
    let (members, own_urls) = (config.cluster.clone(), Some(config.cluster[0].urls.clone()));
    let library = Options { own_urls, ..Options::new(1, Start::Bootstrap(members), config.data_dir()) };
    let plan = Plan::first(&config).await.unwrap();
    assert_eq!(format!("{:?}", options(&config, plan)), format!("{library:?}"));
}

#[tokio::test]
async fn first_start_founds_or_joins() {
    let plan = async |line: &str| Plan::first(&serve(line).unwrap()).await.map(|plan| format!("{:?}", plan.start));
    let found = plan("--advertise-peer http://10.0.0.1:9021").await.unwrap();
    assert!(found.starts_with("Found") && found.contains("10.0.0.1"), "{found}");
    let listed = "--id 2 --cluster http://a:1,http://b:1";
    for (flags, start) in [("", "Found"), ("--join", "Join"), ("--join=true", "Join"), ("--join false", "Found")] {
        let found = plan(&format!("{flags} {listed}")).await.unwrap();
        assert!(found.starts_with(start) && found.contains("\"a\""), "{flags}: {found}");
    }
    let refused = plan("--id 2 --join http://a:1").await.unwrap_err().to_string();
    assert!(refused.contains("the cluster chooses the ID"), "{refused}");
}

#[test]
fn every_flag_sets_its_value() {
    let line = "--id 2 --cluster http://a:1,http://b:2+http://c:3 --port 0 --listen [::1]:80 --listen-peer b:2 \
                --allow-origin https://kv.example,http://a:1 --name z --advertise-client https://kv.example:443,http://b:1 \
                --moved-from http://d:1+http://e:1,http://f:1 --data-dir d --tick 10s --election-ticks 3 --request-timeout 10m --max-value-bytes 4MiB --quota-bytes 2GiB \
                --wal-segment-bytes 1GiB --log-format json";
    for line in [line.to_owned(), line.replace("--", "-"), line.replace("10s", "10000ms").replace("4MiB", "4194304")] {
        let config = serve(&line).unwrap();
        assert_eq!((config.initial_member_id(), config.port, config.log_format), (2, 0, LogFormat::Json));
        let urls: Vec<_> = config.cluster.iter().map(|member| (member.id, member.urls.len())).collect();
        assert_eq!(urls, [(1, 1), (2, 2)]);
        let old: Vec<String> = config.moved_from.iter().flatten().map(ToString::to_string).collect();
        assert_eq!(old, ["http://d:1", "http://e:1", "http://f:1"]);
        assert_eq!(config.listen.as_deref(), Some("[::1]:80"));
        assert_eq!(config.listen_peer.as_deref(), Some("b:2"));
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
        config.initial_urls().unwrap();
    }
}

#[test]
fn one_dash_flags_work_as_in_go() {
    assert_eq!(serve("-id 1 -port=12380").unwrap().port, 12380);
    assert_eq!(serve("-id=3 --id=2").unwrap().id, Some(2), "the last value wins");
    assert_eq!(serve("-data-dir=x").unwrap().data_dir(), PathBuf::from("x"));
}

/// Users of kubectl type the flags first.
#[test]
fn client_flags_may_stand_before_the_command() {
    for line in ["get k -ojson --timeout 2s", "-ojson --timeout=2s get k", "-o json get k --timeout 2s"] {
        let get = parse(line).unwrap();
        assert_eq!(format!("{get:?}"), format!("{:?}", parse("get k --output json --timeout 2s").unwrap()), "{line}");
    }
    assert!(matches!(parse("--timeout 2s lease list").unwrap(), Command::Lease(_)));
    assert!(matches!(parse("-id 1 --data-dir get").unwrap(), Command::Serve(_)), "a directory can have any name");
}

/// The line names the flag, the wrong value and a valid one.
#[test]
fn invalid_argument_is_explained_in_one_line() {
    let urls: Vec<String> = (1..18).map(|port| format!("http://a:{port}")).collect();
    let seventeen_urls = format!("--cluster {}", urls.join("+"));
    for (typed, parts) in [
        ("--id 0", ["--id \"0\"", "from 1"]),
        ("--id -1", ["--id \"-1\"", "from 1"]),
        ("--id +1", ["--id \"+1\"", "from 1"]),
        ("--id 99999999999999999999", ["--id \"99999999999999999999\"", "from 1"]),
        ("--id", ["--id has no value", "--id <ID>"]),
        ("--id --port 1", ["--id has no value", "--id <ID>"]),
        ("--cluster=", ["--cluster \"\"", "entry 1 lacks a URL"]),
        ("--cluster http://a:1,", ["--cluster \"http://a:1,\"", "entry 2 lacks a URL"]),
        ("--cluster http://a:1+", ["--cluster \"http://a:1+\"", "entry 1 lacks a URL"]),
        ("--cluster http://a:1,http://A:01", ["--cluster", "http://a:1 is listed twice"]),
        ("--cluster http://a:1+http://a:1", ["--cluster", "http://a:1 is listed twice"]),
        (&seventeen_urls, ["--cluster", "entry 1 has more than 16 URLs"]),
        ("--cluster http://a:1/", ["\"http://a:1/\" has a path", "looks like http://"]),
        ("--cluster a:1", ["\"a:1\" does not start", "looks like http://"]),
        ("--port 65536", ["--port \"65536\"", "from 0 to 65535"]),
        ("--port http", ["--port \"http\"", "from 0 to 65535"]),
        ("--listen 80", ["--listen \"80\": no port", "use HOST:PORT"]),
        ("--listen :80", ["--listen \":80\": no valid host", "0.0.0.0:9121"]),
        ("--listen ::1:80", ["--listen \"::1:80\": no valid host", "[::1]:9121"]),
        ("--listen a:-1", ["--listen \"a:-1\": no valid port", "use HOST:PORT"]),
        ("--allow-origin kv.example", ["--allow-origin \"kv.example\"", "https://HOST"]),
        ("--allow-origin https://a,https://b/c", ["\"https://b/c\" is not an origin", "https://HOST"]),
        ("--listen-peer http://a:1", ["--listen-peer \"http://a:1\": no valid host", "use HOST:PORT"]),
        ("--name=", ["--name \"\"", "use 1 to 253 bytes"]),
        ("--advertise-client https://a:1,b", ["\"b\" does not start", "looks like http://"]),
        ("--data-dir=", ["--data-dir has no value", "<DIR>"]),
        ("--tick 100", ["--tick \"100\"", "from 1ms to 10s"]),
        ("--tick 0ms", ["--tick \"0ms\"", "from 1ms to 10s"]),
        ("--tick 11s", ["--tick \"11s\"", "from 1ms to 10s"]),
        ("--tick 1.5s", ["--tick \"1.5s\"", "like 100ms, 5s or 1m"]),
        ("--tick s", ["--tick \"s\"", "like 100ms, 5s or 1m"]),
        ("--tick 18446744073709551615m", ["--tick", "from 1ms to 10s"]),
        ("--election-ticks 2", ["--election-ticks \"2\"", "from 3 to 1000"]),
        ("--election-ticks 1001", ["--election-ticks \"1001\"", "from 3 to 1000"]),
        ("--request-timeout 99ms", ["--request-timeout \"99ms\"", "from 100ms to 10m"]),
        ("--request-timeout 11m", ["--request-timeout \"11m\"", "from 100ms to 10m"]),
        ("--max-value-bytes 0", ["--max-value-bytes \"0\"", "from 1 to 4MiB"]),
        ("--max-value-bytes 4194305", ["--max-value-bytes \"4194305\"", "from 1 to 4MiB"]),
        ("--max-value-bytes 1MB", ["--max-value-bytes \"1MB\"", "64KiB or 1MiB"]),
        ("--wal-segment-bytes 15MiB", ["--wal-segment-bytes \"15MiB\"", "from 16MiB to 1GiB"]),
        ("--log-format xml", ["--log-format \"xml\"", "use text or json"]),
        ("--log-format TEXT\n", ["--log-format \"TEXT\\n\"", "use text or json"]),
        ("--tik 1s", ["unknown flag \"--tik\"", "did you mean --tick?"]),
        ("-prot 1", ["unknown flag \"-prot\"", "did you mean --port?"]),
        ("--qqqq", ["unknown flag \"--qqqq\"", "--help"]),
        ("-x", ["unknown flag \"-x\"", "--help"]),
        ("--join=yes", ["--join \"yes\"", "use the client URL of a member"]),
        ("--revision 5 get k", ["--revision needs a command in front", "--help"]),
        ("-o json", ["-o needs a command in front", "--help"]),
        ("--id 1 get my-key", ["unexpected argument \"get\"", "a command comes first"]),
        ("-- id", ["unexpected argument \"id\"", "--help"]),
        ("--help=me", ["--help takes no value", "\"me\""]),
    ] {
        let line = serve(typed).expect_err(typed);
        assert!(parts.iter().all(|part| line.contains(part)) && !line.contains('\n'), "{typed}: {line}");
    }
}

#[test]
fn wrong_client_argument_is_explained() {
    for (line, expected) in [
        ("get k -o yaml", "--output \"yaml\": use plain, table or json"),
        ("get k -o", "--output has no value; use plain, table or json"),
        ("completions sh", "shell \"sh\": use bash, elvish, fish, powershell or zsh"),
        ("lease revoke abc", "id \"abc\": use a whole number"),
        ("incr k x", "by \"x\": use a whole number"),
        ("get k --revision x", "--revision \"x\": use a whole number"),
        ("get a b", "unexpected argument \"b\"; usage: raftkv get [OPTIONS] <KEY>"),
        ("put k hello world", "unexpected argument \"world\"; usage: raftkv put [OPTIONS] <KEY> <VALUE>"),
        ("put", "<KEY> and <VALUE> are missing; usage: raftkv put <KEY> <VALUE>"),
        ("put k", "<VALUE> is missing; usage: raftkv put <KEY> <VALUE>"),
        ("delete k", "unknown command \"delete\"; did you mean del?"),
        ("gte k", "unknown command \"gte\"; did you mean get?"),
        ("lease gran 5s", "unknown command \"gran\"; did you mean grant?"),
        ("rm k", "unknown command \"rm\"; --help lists them"),
        ("lease", "a command is missing after \"lease\"; --help lists them"),
        ("lease --timeout 5s", "a command is missing after \"lease\"; --help lists them"),
        ("help serve get", "unknown command \"get\"; --help lists them"),
        ("put a -abc", "unknown flag \"-abc\"; --help lists them; put -- before a value that starts with a dash"),
        ("status -abc", "unknown flag \"-abc\"; --help lists them"),
        ("put k v --ttl 5", "--ttl \"5\": use a time like 100ms, 5s or 1m, from 1ms to 3660d"),
        ("lease grant 3661d", "ttl \"3661d\": use a time like 100ms, 5s or 1m, from 1ms to 3660d"),
        ("put k v --ttl 5s --lease 3", "--ttl <TIME> cannot be used with --lease <ID>"),
        ("get k --endpoint x", "unknown flag \"--endpoint\"; did you mean --endpoints?"),
    ] {
        assert_eq!(parse(line).unwrap_err(), expected, "{line}");
    }
    parse("put a -- -abc").unwrap();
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
    definition().debug_assert();
    check(&definition());
}

/// Only a first start needs an ID in the list. A member that joined later restarts with any
/// list.
#[test]
fn unlisted_id_is_refused_by_the_server_only() {
    let config = serve("--id 4 --cluster http://a:1,http://b:1").unwrap();
    let error = config.initial_urls().unwrap_err().to_string();
    assert!(error.contains("--id 4") && error.contains("members 1 to 2"), "{error}");
}

/// `scripts/cluster` starts the same members at the same addresses as the `Procfile`.
#[test]
fn procfile_and_script_start_same_members() {
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
    let procfile = std::fs::read_to_string(root.join("Procfile")).expect("read the Procfile");
    let script = std::fs::read_to_string(root.join("scripts/cluster")).expect("read scripts/cluster");
    let (mut ids, mut ports) = (Vec::new(), Vec::new());
    for line in procfile.lines() {
        let (_, flags) = line.split_once(" -- ").expect("flags after --");
        let config = serve(flags).unwrap();
        config.initial_urls().expect("the ID is in the list");
        let urls: Vec<_> = config.cluster.iter().flat_map(|member| &member.urls).map(ToString::to_string).collect();
        assert!(script.contains(&format!("readonly members={}\n", urls.join(","))), "{line}");
        ids.push(config.initial_member_id());
        ports.push(config.port);
    }
    assert_eq!((ids, ports), (vec![1, 2, 3], vec![12380, 22380, 32380]));
}
