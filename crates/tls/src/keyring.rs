//! Keeps a member's secrets and certificates current, and builds its [`Credentials`] from them.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use rustls::sign::CertifiedKey;

use crate::authority::Realm;
use crate::certificate::{Certificates, KeyFiles, read_authorities};
use crate::client::server_name;
use crate::credentials::Credentials;
use crate::error::Error;
use crate::peer::PeerNames;
use crate::secret::{SecretSource, Secrets};

/// Where a member's secrets and certificates come from. Certificate files take precedence over
/// those that the secret yields.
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

/// The last good content of each source.
pub struct Keyring {
    secrets: Option<Loaded<Secrets>>,
    server: Option<Loaded<Identity>>,
    client_ca: Option<Loaded<Certificates>>,
    peer: Option<(Loaded<Identity>, Loaded<Certificates>)>,
    peer_names: Arc<PeerNames>,
}

/// The outcome of [`Keyring::reload`].
#[derive(Debug, Default)]
pub struct Reload {
    pub has_changed: bool,
    /// The failures that the previous reload did not have. Their sources keep the old content.
    pub new_errors: Vec<Error>,
}

impl Keyring {
    /// Reads all sources. Peer certificates from files must name one of `peer_names`.
    pub fn load(sources: Sources, peer_names: Arc<PeerNames>) -> Result<Self, Error> {
        let identity = |files: KeyFiles| Loaded::new(move || files.read().map(Identity));
        let authorities = |path: PathBuf| Loaded::new(move || read_authorities(&path));
        let peer = |files: PeerFiles| Ok::<_, Error>((identity(files.own)?, authorities(files.ca)?));
        Ok(Keyring {
            secrets: sources.secret.map(|source| Loaded::new(move || source.read())).transpose()?,
            server: sources.server.map(identity).transpose()?,
            client_ca: sources.client_ca.map(authorities).transpose()?,
            peer: sources.peer.map(peer).transpose()?,
            peer_names,
        })
    }

    /// Returns a keyring whose secrets never change.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn with_secrets(secrets: Secrets) -> Self {
        let secrets = Loaded::new(move || Ok(secrets.clone())).ok();
        Keyring { secrets, server: None, client_ca: None, peer: None, peer_names: Arc::default() }
    }

    /// Reads all sources again. It compares their content, so it also notices a swapped symlink.
    pub fn reload(&mut self) -> Reload {
        let mut reload = Reload::default();
        self.secrets.iter_mut().for_each(|secrets| secrets.reload(&mut reload));
        self.server.iter_mut().for_each(|server| server.reload(&mut reload));
        self.client_ca.iter_mut().for_each(|authorities| authorities.reload(&mut reload));
        if let Some((own, authorities)) = &mut self.peer {
            own.reload(&mut reload);
            authorities.reload(&mut reload);
        }
        reload
    }

    /// Builds the credentials. Derived certificates get new keys, and that of the client ports
    /// names `hosts`. It leaves out hosts that no client could verify.
    pub fn credentials(&self, hosts: &BTreeSet<String>) -> Result<Credentials, Error> {
        let secrets = self.secrets.as_ref().map(|secrets| &secrets.content);
        let derived = |realm| -> Result<Certificates, Error> {
            let authorities = secrets.into_iter().flat_map(|secrets| secrets.authorities(realm));
            authorities.map(|authority| Ok(authority.certificate()?.into())).collect()
        };
        let mut credentials = Credentials::default();
        credentials.fingerprints = secrets.map(Secrets::fingerprints).unwrap_or_default();

        let mut authorities = derived(Realm::Clients)?;
        authorities.extend(self.client_ca.iter().flat_map(|file| file.content.clone()));
        if let Some(own) = &self.server {
            credentials.serve_clients(own.content.0.clone(), &authorities)?;
        } else if let Some(secrets) = secrets {
            let hosts = hosts.iter().filter_map(|host| Some(server_name(host).ok()?.to_str().into_owned()));
            let own = secrets.signer(Realm::Clients).issue_server(BTreeSet::from_iter(hosts).into_iter().collect())?;
            credentials.serve_clients(own.into_identity()?, &authorities)?;
        }

        if let Some((own, authorities)) = &self.peer {
            credentials.serve_peers(own.content.0.clone(), &authorities.content, Some(self.peer_names.clone()))?;
        } else if let Some(secrets) = secrets {
            let own = secrets.signer(Realm::Peers).issue_peer()?;
            credentials.serve_peers(own.into_identity()?, &derived(Realm::Peers)?, None)?;
        }
        Ok(credentials)
    }
}

/// A certificate chain and its key. The chain determines the key.
struct Identity(Arc<CertifiedKey>);

impl PartialEq for Identity {
    fn eq(&self, other: &Self) -> bool {
        self.0.cert == other.0.cert
    }
}

/// The last good content of one source.
struct Loaded<T> {
    read: Box<dyn Fn() -> Result<T, Error> + Send>,
    content: T,
    /// The message of the last read, if it failed.
    failure: Option<String>,
}

impl<T: PartialEq> Loaded<T> {
    fn new(read: impl Fn() -> Result<T, Error> + Send + 'static) -> Result<Self, Error> {
        Ok(Loaded { content: read()?, read: Box::new(read), failure: None })
    }

    fn reload(&mut self, reload: &mut Reload) {
        match (self.read)() {
            Ok(content) => {
                reload.has_changed |= content != self.content;
                (self.content, self.failure) = (content, None);
            }
            Err(error) => {
                if self.failure.replace(error.to_string()) != self.failure {
                    reload.new_errors.push(error);
                }
            }
        }
    }
}
