//! Writes the settings as people and templates do, and runs them in the container image.

use std::path::Path;

use fastrand::Rng;

use super::*;
use crate::values::{host_ports, members};

fn meaning(variable: &str, value: &str) -> String {
    format!("{:?}", parse(&[], &[(variable, value)]).unwrap())
}

#[test]
fn usual_spelling_means_the_same_as_the_plain_one() {
    for (variable, plain, spellings) in [
        ("RAFTKV_AUTO_REJOIN", "false", &["False", "FALSE", "0", "no", "off", "false\r"][..]),
        ("RAFTKV_ALLOW_PLAIN", "true", &["True", "1", "yes", "On"]),
        ("RAFTKV_JOIN", "true", &["True", "yes"]),
        ("RAFTKV_JOIN", "http://a:1,http://b:1", &["http://a:1/, http://b:1/", "HTTP://A:1 ,\n http://b:1\n"]),
        ("RAFTKV_LISTEN", "127.0.0.1:1,[::1]:1", &["127.0.0.1:1, [::1]:1", "127.0.0.1:1,[::1]:1,127.0.0.1:1"]),
        ("RAFTKV_LISTEN_PEER", "[::]:1", &["0.0.0.0:1,[::]:1", "[::]:1, 0.0.0.0:1", "127.0.0.1:1,[::]:1"]),
        ("RAFTKV_ADVERTISE_CLIENT", "https://a:1,https://b:1", &["https://a:1/, https://b:1"]),
        ("RAFTKV_ALLOW_ORIGIN", "https://a,https://b", &["https://a/, https://B:443"]),
        ("RAFTKV_TLS_NAME", "a,b", &["a, b"]),
        ("RAFTKV_PORT", "1", &[" 1", "1\r"]),
        ("RAFTKV_LOG_FORMAT", "json", &["JSON"]),
    ] {
        for spelling in spellings {
            assert_eq!(meaning(variable, spelling), meaning(variable, plain), "{variable}={spelling:?}");
        }
    }
}

#[test]
fn white_space_never_changes_a_member_list() {
    let mut rng = Rng::with_seed(1);
    for _ in 0..200 {
        let (mut plain, mut spaced) = (String::new(), String::new());
        for port in 1..rng.u16(2..8) {
            let separator = if port == 1 { "" } else { rng.choice([",", "+"]).unwrap() };
            let [a, b] = [(); 2].map(|()| rng.choice(["", " ", "\t", "\r\n"]).unwrap());
            plain += &format!("{separator}http://kv:{port}");
            spaced += &format!("{separator}{a}http://kv:{port}{}{b}", rng.choice(["", "/"]).unwrap());
        }
        assert_eq!(members(&spaced).unwrap(), members(&plain).unwrap(), "{spaced:?}");
    }
}

#[test]
fn distinct_listen_addresses_are_all_kept() {
    for list in ["0.0.0.0:1,[::]:2", "0.0.0.0:1,[::1]:1", "[::]:0,0.0.0.0:0", "127.0.0.1:1,10.0.0.1:1"] {
        assert_eq!(host_ports(list).unwrap().join(","), list);
    }
}

#[test]
fn mistaken_path_is_refused_in_every_source() {
    let (_file, config) = file("data-dir = '~/kv'");
    for (args, variables, expected) in [
        (&["--data-dir='kv'"][..], &[][..], "--data-dir: the path includes quotes"),
        (&[], &[("RAFTKV_DATA_DIR", "/kv # data")], "RAFTKV_DATA_DIR: the path includes a # comment"),
        (&[&config], &[], "line 1: the path starts with ~"),
        (&["--secret-file=hunter2\nhunter3"], &[], "--secret-file has several lines"),
    ] {
        let error = parse(args, variables).unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("hunter"), "{error}");
    }
    assert!(parse(&["--backup-to=/backups "], &[]).unwrap().check().unwrap_err().contains("white space"));
}

fn in_image(volume: &Path, toml: &str, variables: &[(&str, &str)]) -> Result<Config, String> {
    let (_file, config) = file(toml);
    let args = ["raftkv", "serve", &config].map(OsString::from).to_vec();
    let mut variables =
        sources::Variables::from_iter(variables.iter().map(|(name, value)| (name.into(), value.into())));
    variables.insert("RAFTKV_IMAGE_DATA_DIR".into(), volume.into());
    let (matches, mut settings) = sources::parse(Command::new("raftkv").subcommand(serve()), args, &variables).unwrap();
    let mut config = Config::from_arg_matches(matches.subcommand_matches("serve").unwrap()).unwrap();
    config.apply_image_defaults(&mut settings, &variables).map(|()| config)
}

#[test]
fn defaults_of_the_image_rank_below_the_file() {
    let volume = Path::new("/no/such/volume");
    for (toml, variables, data_dir, listen) in [
        ("", &[][..], volume, Some("0.0.0.0:9121")),
        ("port = 1", &[], volume, Some("0.0.0.0:1")),
        ("data-dir = '/own'\nlisten = '127.0.0.1:1'", &[], Path::new("/own"), Some("127.0.0.1:1")),
        // The chart.
        ("", &[("RAFTKV_LISTEN", "")], volume, None),
    ] {
        let config = in_image(volume, toml, variables).unwrap();
        assert_eq!((&*config.data_dir(), config.listen.as_ref().map(|list| &*list[0])), (data_dir, listen), "{toml}");
        assert!(config.listens_on_all_interfaces);
    }
}

#[test]
fn file_cannot_abandon_the_store_in_the_volume() {
    let volume = tempfile::tempdir().unwrap();
    fs::write(volume.path().join(raftkv_log::offline::IDENTITY), "").unwrap();
    let error = in_image(volume.path(), "data-dir = '/own'", &[]).unwrap_err();
    assert!(error.contains("has a member's data") && error.contains("RAFTKV_DATA_DIR=/own"), "{error}");
    in_image(volume.path(), "data-dir = '/own'", &[("RAFTKV_DATA_DIR", "/own")]).unwrap();
    in_image(volume.path(), &format!("data-dir = '{}/'", volume.path().display()), &[]).unwrap();
}
