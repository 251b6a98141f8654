//! Fuzz targets for the bytes that an unauthenticated client sends before any authentication.
//!
//! rustls parses them. This crate chooses a configuration from the ClientHello, and builds its error
//! messages from fields of certificates that are not verified yet.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};

use rustls::ClientConnection;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::Acceptor;

use crate::authority::{CaKind, ROOT};
use crate::certificate::verifier;
use crate::client::{ClientSettings, server_name};
use crate::credentials::{MemberCredentials, Port};
use crate::explain::explain;
use crate::fields::{common_name, host_names, validity};
use crate::secret::Secrets;

fn secrets() -> Secrets {
    Secrets::parse(&"17".repeat(32), "the fuzzer").expect("these are 64 hex digits")
}

static MEMBER: LazyLock<MemberCredentials> = LazyLock::new(|| {
    let keyring = crate::keyring::Keyring::with_secrets(secrets());
    keyring.credentials(&BTreeSet::new()).expect("a secret yields credentials")
});

/// Sends the bytes to each port. They never complete a handshake, which needs the server's random.
pub fn handshake(bytes: &[u8]) {
    for port in [Port::Client, Port::Redis, Port::Peer] {
        if let Err(error) = receive(port, bytes) {
            explain(&error).expect("every TLS error has a message");
        }
    }
}

fn receive(port: Port, mut bytes: &[u8]) -> Result<(), rustls::Error> {
    let mut acceptor = Acceptor::default();
    while matches!(acceptor.read_tls(&mut bytes), Ok(1..)) {
        let Some(hello) = acceptor.accept().map_err(|(error, _)| error)? else { continue };
        let (config, _) = MEMBER.accept(port, &hello.client_hello()).expect("a secret secures all ports");
        let mut server = hello.into_connection(config).map_err(|(error, _)| error)?;
        server.process_new_packets()?;
        while matches!(server.read_tls(&mut bytes), Ok(1..)) {
            server.process_new_packets()?;
        }
        assert!(server.is_handshaking());
        break;
    }
    Ok(())
}

/// Parses the bytes as a certificate. The only one that may pass as a client certificate is the
/// certificate for `root` in the seed corpus.
pub fn certificate(bytes: &[u8]) {
    static AUTHORITY: LazyLock<CertificateDer<'_>> =
        LazyLock::new(|| secrets().signer(CaKind::Client).certificate().expect("a CA signs itself").into());
    let certificate = CertificateDer::from(bytes);
    let (name, ..) = (common_name(&certificate), host_names(&certificate), validity(&certificate));
    let verifier = verifier(&vec![AUTHORITY.clone()], true).expect("the CA is valid");
    match verifier.verify_client_cert(&certificate, &[], UnixTime::now()) {
        Ok(_) => assert_eq!(name.as_deref(), Some(ROOT)),
        Err(error) => drop(explain(&error).expect("every TLS error has a message")),
    }
}

/// Returns the first bytes of a client and of a member, and each kind of derived certificate.
pub fn seeds() -> Vec<Vec<u8>> {
    let client = ClientSettings { secrets: Some(secrets()), ..ClientSettings::default() }.config();
    let configs = [Arc::new(client.expect("a secret is enough")), MEMBER.dial().expect("peers have TLS")];
    let hellos = configs.map(|config| {
        let mut hello = Vec::new();
        let client = ClientConnection::new(config, server_name("kv1").expect("a valid name"));
        client.expect("a valid configuration").write_tls(&mut hello).expect("a Vec takes all bytes");
        hello
    });
    let (clients, peers) = (secrets().signer(CaKind::Client), secrets().signer(CaKind::Peer));
    let issued = [clients.issue_user(ROOT), clients.issue_server(vec!["kv1".into(), "::1".into()]), peers.issue_peer()];
    let identities = issued.map(|issued| issued.and_then(|issued| issued.into_identity()).expect("a CA can sign"));
    hellos.into_iter().chain(identities.map(|identity| identity.cert[0].to_vec())).collect()
}
