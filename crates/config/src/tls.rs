//! The flags for TLS.

use std::path::PathBuf;

use clap::Args;
use raftkv_tls::{ClientPolicy, KeyFiles, NamePattern, PeerFiles, SecretSource, Tls12Suite, TlsSources};

use crate::kind::Declare;
use crate::values::{cipher_suites, hosts, patterns, value};

// clap treats a `Vec` field as a flag with multiple occurrences. These aliases prevent that.
type HostList = Vec<String>;
type Suites = Vec<Tls12Suite>;
type Patterns = Vec<NamePattern>;

/// How a server secures its ports. Without any of these flags, all ports are plain.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Security")]
pub struct TlsFlags {
    /// File with the cluster secret, from `raftkv secret new`. It turns on TLS on all ports
    ///
    /// Use the same secret on all members. The variable RAFTKV_SECRET can hold it instead. If the
    /// file has several lines, the first signs and all are trusted. The server reloads this file
    /// and all certificate files when they change.
    #[arg(long, protective(), value_name = "FILE")]
    pub secret_file: Option<PathBuf>,

    /// Additional host names or IP addresses for the server certificate that is generated from the
    /// secret, such as a load balancer's
    #[arg(long, value_name = "NAME,NAME", value_parser = value(hosts), conflicts_with = "tls_cert")]
    #[arg(additive(|list| hosts(list).is_ok()))]
    pub tls_name: Option<HostList>,

    /// Also accept connections without TLS, and connect to members without TLS. Use it while
    /// enabling TLS in a running cluster
    ///
    /// The cluster stays open to unauthenticated clients until all members run without this flag.
    #[arg(long, switch())]
    pub allow_plain: bool,

    /// Certificate chain for the client and Redis ports, as PEM [default: from the secret]
    #[arg(long, protective(), value_name = "FILE", requires = "tls_key")]
    pub tls_cert: Option<PathBuf>,

    /// Private key of --tls-cert, as PEM
    #[arg(long, protective(), value_name = "FILE", requires = "tls_cert")]
    pub tls_key: Option<PathBuf>,

    /// CAs that sign client certificates, as PEM. The CA generated from the secret is trusted, too
    #[arg(long, protective(), value_name = "FILE")]
    pub tls_client_ca: Option<PathBuf>,

    /// Reject the handshake of a client without a certificate, even if it has a password
    #[arg(long, protective(), switch())]
    pub tls_require_client_cert: bool,

    /// Use the common name (CN) of a client certificate as the user name
    #[arg(long, protective(), boolean(), value_name = "BOOL", default_value_t = true)]
    pub tls_cert_login: bool,

    /// Cipher suites for clients with TLS 1.2, or `none` to require TLS 1.3 [default: all with
    /// ECDHE and AEAD]
    #[arg(long, protective(), value_name = "NAME,NAME", value_parser = value(cipher_suites))]
    #[arg(additive(|list| cipher_suites(list).is_ok()))]
    pub tls12_cipher_suites: Option<Suites>,

    /// Certificate chain for connections between members, as PEM [default: from the secret]
    #[arg(long, protective(), value_name = "FILE", requires_all = ["peer_tls_key", "peer_tls_ca"])]
    pub peer_tls_cert: Option<PathBuf>,

    /// Private key of --peer-tls-cert, as PEM
    #[arg(long, protective(), value_name = "FILE", requires = "peer_tls_cert")]
    pub peer_tls_key: Option<PathBuf>,

    /// CAs of the members' certificates, as PEM
    ///
    /// A member's certificate must also allow server and client authentication, and be issued for a
    /// host in the member list, --cluster or --peer-tls-name. So the same CA can also sign client
    /// certificates.
    #[arg(long, protective(), value_name = "FILE", requires = "peer_tls_cert")]
    pub peer_tls_ca: Option<PathBuf>,

    /// Additional host names to accept in peer certificates, such as kv-*.example.com or 10.0.0.*
    #[arg(long, value_name = "PATTERN,PATTERN", value_parser = value(patterns), requires = "peer_tls_cert")]
    #[arg(additive(|list| patterns(list).is_ok()))]
    pub peer_tls_name: Option<Patterns>,

    /// Whether the variable `RAFTKV_SECRET` holds the secret if there is no `secret_file`. This is
    /// not a flag: the `raftkv` program sets it.
    #[arg(skip)]
    pub reads_secret_variable: bool,
}

impl TlsFlags {
    /// Returns where the secrets and certificates come from.
    pub fn sources(&self) -> TlsSources {
        let secret = if self.reads_secret_variable {
            SecretSource::find(self.secret_file.as_deref())
        } else {
            self.secret_file.clone().map(SecretSource::File)
        };
        TlsSources {
            secret,
            server: self.server_files(),
            client_ca: self.tls_client_ca.clone(),
            peer: self.peer_files(),
        }
    }

    fn server_files(&self) -> Option<KeyFiles> {
        Some(KeyFiles { certificate: self.tls_cert.clone()?, key: self.tls_key.clone()? })
    }

    fn peer_files(&self) -> Option<PeerFiles> {
        let own = KeyFiles { certificate: self.peer_tls_cert.clone()?, key: self.peer_tls_key.clone()? };
        Some(PeerFiles { own, ca: self.peer_tls_ca.clone()? })
    }

    /// Returns the TLS handshake policy of the client ports. As in etcd, the drop-in replacement
    /// grants no client access to a peer certificate that comes from a file.
    pub fn client_policy(&self, is_drop_in: bool) -> ClientPolicy {
        ClientPolicy {
            requires_certificate: self.tls_require_client_cert,
            excludes_members: is_drop_in && self.peer_tls_cert.is_some(),
            tls12_suites: self.tls12_cipher_suites.clone(),
        }
    }

    /// Checks that the flags fit together.
    /// `https` is a flag with an `https://` peer URL, if there is one.
    pub(crate) fn check(&self, https: Option<&str>) -> Result<(), String> {
        // A program that embeds a member bypasses clap's checks. A certificate without its key must
        // not silently turn TLS off.
        if self.tls_cert.is_some() != self.tls_key.is_some() {
            return Err("--tls-cert and --tls-key must be set together".to_owned());
        }
        let peer_files = [&self.peer_tls_cert, &self.peer_tls_key, &self.peer_tls_ca];
        if peer_files.iter().any(|file| file.is_some() != self.peer_tls_cert.is_some()) {
            return Err("--peer-tls-cert, --peer-tls-key and --peer-tls-ca must be set together".to_owned());
        }

        let TlsSources { secret, server, client_ca, peer } = self.sources();
        // A secret provides every certificate and CA that the other flags need.
        if secret.is_some() {
            return Ok(());
        }
        let problem = if let Some(flag) = https
            && peer.is_none()
        {
            format!("{flag} has an https:// URL; add --secret-file or --peer-tls-cert, or use an http:// peer URL")
        } else if client_ca.is_some() && server.is_none() {
            "--tls-client-ca needs a certificate for the server; add --tls-cert and --tls-key, or --secret-file".into()
        } else if self.tls_require_client_cert && client_ca.is_none() {
            "--tls-require-client-cert needs a CA for clients; add --tls-client-ca or --secret-file".into()
        } else if self.tls_name.is_some() {
            "--tls-name applies only to the certificate that is generated from the cluster secret; add --secret-file"
                .into()
        } else {
            return Ok(());
        };
        Err(problem)
    }
}
