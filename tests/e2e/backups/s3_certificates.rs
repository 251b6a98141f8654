//! Tests S3 servers with self-signed certificates.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::{fs, thread};

use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::kx_group::SECP384R1;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use tempfile::NamedTempFile;

use crate::harness::raftkv;

/// Starts a server with an empty bucket. Returns its URL, and its certificate as PEM.
fn start(change: fn(&mut CertificateParams)) -> (String, String) {
    start_with(raftkv_tls::provider(), change)
}

fn start_with(provider: Arc<CryptoProvider>, change: fn(&mut CertificateParams)) -> (String, String) {
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    change(&mut params);
    let key = KeyPair::generate().unwrap();
    let certificate = params.self_signed(&key).unwrap();
    let config = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = config.unwrap().with_no_client_auth().with_single_cert(vec![certificate.der().clone()], key.into());
    let config = Arc::new(config.unwrap());

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            // The client may reject the certificate.
            respond(StreamOwned::new(ServerConnection::new(config.clone()).unwrap(), client)).ok();
        }
    });
    (url, certificate.pem())
}

fn respond(mut stream: StreamOwned<ServerConnection, TcpStream>) -> io::Result<()> {
    for line in BufReader::new(&mut stream).lines() {
        if line?.is_empty() {
            break;
        }
    }
    let body = "<ListBucketResult></ListBucketResult>";
    write!(stream, "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len())?;
    stream.flush()
}

#[track_caller]
fn check((url, trusted): (String, String), message: &str) {
    let file = NamedTempFile::new().unwrap();
    fs::write(&file, trusted).unwrap();
    let mut inspect = raftkv(&["inspect", "s3://bucket/prefix/"]);
    inspect.envs([("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "key"), ("NO_PROXY", "127.0.0.1")]);
    let output = inspect.env("AWS_ENDPOINT_URL", url).env("SSL_CERT_FILE", file.path()).output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(error.contains(message), "{error}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "macOS verifies certificates with its keychain")]
fn self_signed_certificate_works_or_gets_advice() {
    let (url, valid) = start(|params| params.is_ca = IsCa::ExplicitNoCa);
    check((url, valid.clone()), "has no backups");
    let (impostor, _) = start(|_| {});
    check((impostor, valid), "set SSL_CERT_FILE");

    check(start(|params| params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained)), "CA:FALSE");
    check(start(|params| params.subject_alt_names.clear()), "subjectAltName=DNS:HOST");
    check(start(|params| *params = CertificateParams::new(["nas".to_owned()]).unwrap()), "a host name that");
    check(start(|params| params.not_after = date_time_ymd(2020, 1, 1)), "renew");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "macOS verifies certificates with its keychain")]
fn server_that_requires_p384_works() {
    let provider = CryptoProvider { kx_groups: vec![SECP384R1], ..(*raftkv_tls::provider()).clone() };
    check(start_with(provider.into(), |params| params.is_ca = IsCa::ExplicitNoCa), "has no backups");
}
