//! Handshakes in memory, between the configurations that this crate builds.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::sync::Arc;

use rustls::pki_types::UnixTime;
use rustls::server::Acceptor;
use rustls::{ClientConnection, ConnectionCommon, ServerConnection};
use tempfile::TempDir;

use super::*;
use crate::authority::CaKind;

const ONE: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";
const TWO: &str = "ffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff";

/// A member with a secret file.
struct Member {
    directory: TempDir,
    keyring: Keyring,
}

impl Member {
    fn new(secrets: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("secret");
        fs::write(&path, secrets).unwrap();
        let sources = TlsSources { secret: Some(SecretSource::File(path)), ..TlsSources::default() };
        Member { directory, keyring: Keyring::load(sources, Arc::default()).unwrap() }
    }

    fn reload(&mut self, secrets: &str) -> Reload {
        fs::write(self.directory.path().join("secret"), secrets).unwrap();
        self.keyring.reload(Trigger::Signal)
    }

    fn credentials(&self) -> MemberCredentials {
        self.keyring.credentials(&BTreeSet::from(["kv1".to_owned(), "[::1]".to_owned()])).unwrap()
    }
}

fn root(secrets: &str) -> Arc<ClientConfig> {
    let settings = ClientSettings { secrets: Some(Secrets::parse(secrets, "").unwrap()), ..ClientSettings::default() };
    Arc::new(settings.config().unwrap())
}

/// Returns the server's side of a completed handshake, or the explanation of the side that failed.
fn connect(client: Arc<ClientConfig>, host: &str, member: &Member, port: Port) -> Result<ServerConnection, String> {
    fn pass<A, B>(from: &mut ConnectionCommon<A>, to: &mut ConnectionCommon<B>) -> Result<(), String> {
        while from.wants_write() {
            let mut bytes = Vec::new();
            from.write_tls(&mut bytes).unwrap();
            to.read_tls(&mut &bytes[..]).unwrap();
            to.process_new_packets().map_err(|error| explain(&error).unwrap())?;
        }
        Ok(())
    }
    let mut client = ClientConnection::new(client, server_name(host).unwrap()).unwrap();
    let mut acceptor = Acceptor::default();
    let mut hello = Vec::new();
    client.write_tls(&mut hello).unwrap();
    acceptor.read_tls(&mut &hello[..]).unwrap();
    let hello = acceptor.accept().unwrap().unwrap();
    let (config, _) = member.credentials().accept(port, &hello.client_hello()).unwrap();
    let mut server = hello.into_connection(config).unwrap();
    pass(&mut server, &mut client)?;
    pass(&mut client, &mut server)?;
    assert!(!server.is_handshaking());
    Ok(server)
}

/// The values come from Python's `hmac` and from `openssl ec`.
#[test]
fn derivation_matches_test_vector() {
    let secret = Secret::from_hex(ONE).unwrap();
    assert_eq!(secret.fingerprint(), "91bd4512f49cda4d");
    for (kind, name) in
        [(CaKind::Client, "raftkv client CA 91bd4512f49cda4d"), (CaKind::Peer, "raftkv peer CA 13060e9eb092e719")]
    {
        assert_eq!(common_name(secret.authority(kind).certificate().unwrap().der()).unwrap(), name);
    }
}

#[test]
fn secret_is_exactly_64_hex_digits() {
    let secret = Secret::generate().unwrap();
    assert_eq!(Secret::from_hex(&secret.to_string().to_uppercase()).unwrap(), secret);
    assert_eq!(format!("{secret:?}"), "Secret(..)");
    for text in [&ONE[1..], &format!("{ONE}0"), &format!("+{}", &ONE[1..]), "correct horse battery staple"] {
        let error = Secrets::parse(&format!("{TWO}\r\n\n{text}\n"), "the file").unwrap_err().to_string();
        assert!(error.starts_with("line 3 of the file is not") && !error.contains(text), "{error}");
    }
    assert!(Secrets::parse(" \n", "the file").is_err());
}

#[test]
fn holder_of_secret_logs_in_as_root() {
    for host in ["kv1", "[::1]"] {
        let server = connect(root(ONE), host, &Member::new(ONE), Port::Client).unwrap();
        assert_eq!(common_name(&server.peer_certificates().unwrap()[0]).unwrap(), ROOT);
    }
}

#[test]
fn failed_handshake_says_what_is_wrong() {
    let error = |secret, host| connect(root(secret), host, &Member::new(ONE), Port::Client).unwrap_err();
    assert!(error(TWO, "kv1").contains("the secret or the CA file is wrong"));
    let error = error(ONE, "balancer");
    assert!(error.contains("::1, kv1;"), "{error}");
    assert!(error.ends_with("--tls-name balancer"), "{error}");
}

#[test]
fn peer_port_rejects_client_certificate() {
    let member = Member::new(ONE);
    let peer = member.credentials().dial().unwrap();
    connect(peer.clone(), "any", &member, Port::Peer).unwrap();
    connect(peer.clone(), "any", &member, Port::Client).unwrap();
    let mut intruder = ClientConfig::clone(&peer);
    intruder.client_auth_cert_resolver = root(ONE).client_auth_cert_resolver.clone();
    for port in [Port::Peer, Port::Client] {
        assert!(connect(Arc::new(intruder.clone()), "any", &member, port).unwrap_err().contains("unknown CA"));
    }
}

#[test]
fn reload_trusts_all_lines_and_skips_bad_file() {
    let mut member = Member::new(ONE);
    let server = connect(root(ONE), "kv1", &member, Port::Client).unwrap();
    let chain = server.peer_certificates().unwrap();
    let is_trusted = |member: &Member| member.credentials().still_trusts(Remote::Client, chain, UnixTime::now());
    assert!(!member.reload(ONE).has_changed);
    assert!(member.reload(&format!("{TWO}\n{ONE}")).has_changed && is_trusted(&member));
    for errors in [1, 0] {
        let reload = member.reload("oops");
        assert_eq!((reload.has_changed, reload.new_errors.len(), is_trusted(&member)), (false, errors, true));
    }
    assert!(member.reload(TWO).has_changed && !is_trusted(&member));
}

#[test]
fn poll_skips_half_written_file() {
    let mut member = Member::new(&format!("{ONE}\n{TWO}"));
    let whole = format!("{TWO}\n{ONE}");
    for (content, has_changed) in [(TWO, false), (&whole, false), (&whole, true), (&whole, false)] {
        fs::write(member.directory.path().join("secret"), content).unwrap();
        assert_eq!(member.keyring.reload(Trigger::Poll).has_changed, has_changed);
    }
}

#[test]
fn secret_from_pipe_is_read_once() {
    let (reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(ONE.as_bytes()).unwrap();
    drop(writer);
    let secret = Some(SecretSource::File(format!("/dev/fd/{}", reader.as_raw_fd()).into()));
    let mut keyring = Keyring::load(TlsSources { secret, ..TlsSources::default() }, Arc::default()).unwrap();
    assert!(keyring.reload(Trigger::Poll).new_errors.is_empty());
}

#[test]
fn certificate_and_key_may_share_a_pipe() {
    let own = rcgen::generate_simple_self_signed(["ann".to_owned()]).unwrap();
    let (reader, mut writer) = std::io::pipe().unwrap();
    write!(writer, "{}{}", own.cert.pem(), own.signing_key.serialize_pem()).unwrap();
    drop(writer);
    let path = format!("/dev/fd/{}", reader.as_raw_fd());
    KeyFiles { certificate: path.clone().into(), key: path.into() }.read().unwrap();
}

#[test]
fn secret_in_place_of_path_is_not_repeated() {
    let error = SecretSource::File(ONE.into()).read().unwrap_err().to_string();
    assert!(error.contains("RAFTKV_SECRET") && !error.contains(ONE), "{error}");
}

#[test]
fn client_at_peer_port_is_told_so() {
    let error = connect(root(ONE), "kv1", &Member::new(ONE), Port::Peer).unwrap_err();
    assert!(error.ends_with("connect to the client port"), "{error}");
}

#[test]
fn star_matches_within_one_label() {
    for (pattern, name, matches) in [
        ("KV4", "kv4", true),
        ("kv-*.example.com", "kv-12.example.com", true),
        ("10.0.0.*", "10.0.0.7", true),
        ("*.example.com", "a.b.example.com", false),
        ("10.0.0.*", "10.0.0.7.example.com", false),
        ("a*a", "a", false),
    ] {
        assert_eq!(pattern.parse::<NamePattern>().unwrap().matches(name), matches, "{pattern} {name}");
    }
}
