//! Keeps a member's secrets and certificates current, and builds its [`MemberCredentials`] from
//! them.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::UnixTime;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::CertifiedKey;

use crate::authority::CaKind;
use crate::certificate::{Certificates, KeyFiles, invalid, read_authorities, validity};
use crate::client::server_name;
use crate::credentials::MemberCredentials;
use crate::error::Error;
use crate::explain::describe_certificate;
use crate::peer::{PeerNames, PeerVerifier};
use crate::policy::ClientPolicy;
use crate::secret::{SecretSource, Secrets};

/// Where a member's secrets and certificates come from. Certificate files take precedence over
/// the certificates that are derived from the secret.
#[derive(Debug, Clone, Default)]
pub struct Sources {
    pub secret: Option<SecretSource>,
    /// The certificate of the client ports.
    pub server: Option<KeyFiles>,
    /// The CAs of client certificates, in addition to those of the secret.
    pub client_ca: Option<PathBuf>,
    pub peer: Option<PeerFiles>,
}

/// The certificate that a member shows to its peers, and the CAs of theirs.
#[derive(Debug, Clone)]
pub struct PeerFiles {
    pub own: KeyFiles,
    pub ca: PathBuf,
}

impl PeerFiles {
    /// Reads the files, and checks that a peer with the same CAs would accept the certificate.
    fn read(&self) -> Result<PeerCertificates, Error> {
        let own = Identity::read(&self.own)?;
        let authorities = read_authorities(&self.ca)?;
        let (certificate, intermediates) = own.key.cert.split_first().expect("a chain is not empty");
        // A member with an expired certificate or a wrong clock still starts, and warns. So the
        // check uses the nearest time within the validity period.
        let now = UnixTime::now().as_secs();
        let time = validity(certificate).map_or(now, |valid| now.max(*valid.start()).min(*valid.end()));
        let time = UnixTime::since_unix_epoch(Duration::from_secs(time));
        let verifier = PeerVerifier::new(&authorities, None, Vec::new())?;
        let why = match verifier.verify_client_cert(certificate, intermediates, time) {
            Ok(_) => return Ok(PeerCertificates { own, authorities }),
            Err(rustls::Error::InvalidCertificate(why)) => describe_certificate(&why),
            Err(error) => format!("was rejected: {error}"),
        };
        Err(invalid(&own.path, format!("is not a member's certificate from {}: it {why}", self.ca.display())))
    }
}

/// The content of [`PeerFiles`].
#[derive(PartialEq)]
struct PeerCertificates {
    own: Identity,
    authorities: Certificates,
}

/// The last valid content of each source. A failed reload leaves it in use.
pub struct Keyring {
    secrets: Option<Loaded<Secrets>>,
    server: Option<Loaded<Identity>>,
    client_ca: Option<Loaded<Certificates>>,
    peer: Option<Loaded<PeerCertificates>>,
    peer_names: Arc<PeerNames>,
    policy: ClientPolicy,
}

/// Why the sources are read again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trigger {
    /// A file may be half written, so new content counts only once two polls in a row return it.
    Poll,
    /// The operator has finished writing the files.
    Signal,
}

/// The outcome of [`Keyring::reload`].
#[derive(Debug, Default)]
pub struct Reload {
    pub has_changed: bool,
    /// The failures that the previous reload did not have. Their sources keep the old content.
    pub new_errors: Vec<Error>,
    /// The messages of all failures, new or not.
    pub failures: Vec<String>,
}

impl Keyring {
    /// Reads all sources. Peer certificates from files must name one of `peer_names`.
    pub fn load(sources: Sources, peer_names: Arc<PeerNames>) -> Result<Self, Error> {
        // Only regular files are reloaded later. A pipe or the environment is read once.
        let secrets = |source: SecretSource| {
            let is_regular = matches!(&source, SecretSource::File(path) if path.is_file());
            Loaded::new(is_regular, move || source.read())
        };
        let is_regular = |files: &KeyFiles| files.certificate.is_file() && files.key.is_file();
        let identity = |files: KeyFiles| Loaded::new(is_regular(&files), move || Identity::read(&files));
        let authorities = |path: PathBuf| Loaded::new(path.is_file(), move || read_authorities(&path));
        let peer = |files: PeerFiles| Loaded::new(is_regular(&files.own) && files.ca.is_file(), move || files.read());
        let secrets = sources.secret.map(secrets).transpose()?;
        let server = sources.server.map(identity).transpose()?;
        let client_ca = sources.client_ca.map(authorities).transpose()?;
        let peer = sources.peer.map(peer).transpose()?;
        Ok(Keyring { secrets, server, client_ca, peer, peer_names, policy: ClientPolicy::default() })
    }

    /// Restricts the handshakes of clients.
    pub fn with_policy(self, policy: ClientPolicy) -> Self {
        Keyring { policy, ..self }
    }

    /// Returns a keyring whose secrets never change.
    #[cfg(any(debug_assertions, feature = "testing"))]
    pub(crate) fn with_secrets(secrets: Secrets) -> Self {
        let secrets = Loaded::new(false, move || Ok(secrets.clone())).ok();
        Keyring {
            secrets,
            server: None,
            client_ca: None,
            peer: None,
            peer_names: Arc::default(),
            policy: ClientPolicy::default(),
        }
    }

    /// Reads all sources again. It compares their content, so it also notices a swapped symlink.
    pub fn reload(&mut self, trigger: Trigger) -> Reload {
        let mut reload = Reload::default();
        reload.update(&mut self.secrets, trigger, |_, _| Ok(()));
        reload.update(&mut self.server, trigger, Identity::check_successor);
        reload.update(&mut self.client_ca, trigger, |_, _| Ok(()));
        reload.update(&mut self.peer, trigger, |old, new| old.own.check_successor(&new.own));
        reload
    }

    /// Builds the credentials. Each derived certificate gets a new key. The server certificate is
    /// issued for `hosts`, except for those that are neither a valid DNS name nor an IP address.
    pub fn credentials(&self, hosts: &BTreeSet<String>) -> Result<MemberCredentials, Error> {
        let secrets = self.secrets.as_ref().map(|secrets| &secrets.content);
        let derived = |kind| -> Result<Certificates, Error> {
            let authorities = secrets.into_iter().flat_map(|secrets| secrets.authorities(kind));
            authorities.map(|authority| Ok(authority.certificate()?.into())).collect()
        };
        let mut credentials = MemberCredentials::default();
        credentials.fingerprints = secrets.map(Secrets::fingerprints).unwrap_or_default();

        let mut authorities = derived(CaKind::Client)?;
        authorities.extend(self.client_ca.iter().flat_map(|file| file.content.clone()));
        if let Some(own) = &self.server {
            credentials.serve_clients(own.content.key.clone(), &authorities, &self.policy)?;
        } else if let Some(secrets) = secrets {
            let hosts = hosts.iter().filter_map(|host| Some(server_name(host).ok()?.to_str().into_owned()));
            let own = secrets.signer(CaKind::Client).issue_server(BTreeSet::from_iter(hosts).into_iter().collect())?;
            credentials.serve_clients(own.into_identity()?, &authorities, &self.policy)?;
        }

        if let Some(Loaded { content: PeerCertificates { own, authorities }, .. }) = &self.peer {
            credentials.serve_peers(own.key.clone(), authorities, Some(self.peer_names.clone()))?;
        } else if let Some(secrets) = secrets {
            let own = secrets.signer(CaKind::Peer).issue_peer()?;
            credentials.serve_peers(own.into_identity()?, &derived(CaKind::Peer)?, None)?;
        }
        Ok(credentials)
    }
}

/// A certificate chain and its key. Equal chains have equal keys.
struct Identity {
    key: Arc<CertifiedKey>,
    /// The certificate file.
    path: PathBuf,
}

impl Identity {
    fn read(files: &KeyFiles) -> Result<Self, Error> {
        Ok(Identity { key: files.read()?, path: files.certificate.clone() })
    }

    /// Fails if this certificate is valid now, and `next` is not.
    fn check_successor(&self, next: &Self) -> Result<(), Error> {
        let now = UnixTime::now().as_secs();
        let is_valid = |identity: &Self| validity(&identity.key.cert[0]).is_some_and(|valid| valid.contains(&now));
        if is_valid(self) && !is_valid(next) {
            return Err(invalid(&next.path, "has expired or is not valid yet"));
        }
        Ok(())
    }
}

impl PartialEq for Identity {
    fn eq(&self, other: &Self) -> bool {
        self.key.cert == other.key.cert
    }
}

/// The last good content of one source.
struct Loaded<T> {
    read: Box<dyn Fn() -> Result<T, Error> + Send>,
    /// Whether the source has only regular files. A second read of a pipe is empty, or blocks.
    is_regular: bool,
    content: T,
    /// New content that only the last poll has returned.
    unconfirmed: Option<T>,
    /// The message of the last read, if it failed.
    failure: Option<String>,
}

impl<T> Loaded<T> {
    fn new(is_regular: bool, read: impl Fn() -> Result<T, Error> + Send + 'static) -> Result<Self, Error> {
        Ok(Loaded { content: read()?, read: Box::new(read), is_regular, unconfirmed: None, failure: None })
    }

    fn read_checked(&self, check: Check<T>) -> Result<T, Error> {
        let content = (self.read)()?;
        check(&self.content, &content)?;
        Ok(content)
    }
}

/// Checks that new content, the second argument, may replace the current one.
type Check<T> = fn(&T, &T) -> Result<(), Error>;

impl Reload {
    /// Reads one source again, and records whether it has changed or newly failed.
    fn update<T: PartialEq>(&mut self, source: &mut Option<Loaded<T>>, trigger: Trigger, check: Check<T>) {
        let Some(loaded) = source else { return };
        if !loaded.is_regular {
            return;
        }
        let unconfirmed = loaded.unconfirmed.take();
        let failure = loaded.failure.take();
        match loaded.read_checked(check) {
            Ok(content) if content == loaded.content => {}
            Ok(content) if trigger == Trigger::Signal || unconfirmed.as_ref() == Some(&content) => {
                loaded.content = content;
                self.has_changed = true;
            }
            Ok(content) => loaded.unconfirmed = Some(content),
            Err(error) => {
                self.failures.push(error.to_string());
                loaded.failure = Some(error.to_string());
                if loaded.failure != failure {
                    self.new_errors.push(error);
                }
            }
        }
    }
}
