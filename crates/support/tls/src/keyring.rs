//! Keeps a member's secrets and certificates current, and builds its [`MemberCredentials`] from
//! them.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::authority::CaKind;
use crate::certificate::{Certificates, KeyFiles};
use crate::client::server_name;
use crate::credentials::MemberCredentials;
use crate::error::Error;
use crate::peer::PeerNames;
use crate::policy::ClientPolicy;
use crate::reload::{Reload, Reloadable, Trigger};
use crate::secret::SecretSource;
use crate::sources::{CaFile, PeerCertificates, PeerFiles, TlsSources};

/// The last valid content of each of the [`TlsSources`]. A failed reload leaves it in use.
pub struct Keyring {
    secrets: Option<Reloadable<SecretSource>>,
    server: Option<Reloadable<KeyFiles>>,
    client_ca: Option<Reloadable<CaFile>>,
    peer: Option<Reloadable<PeerFiles>>,
    peer_names: Arc<PeerNames>,
    policy: ClientPolicy,
}

impl Keyring {
    /// Reads all sources. Peer certificates from files must name one of `peer_names`.
    pub fn load(sources: TlsSources, peer_names: Arc<PeerNames>) -> Result<Self, Error> {
        Ok(Keyring {
            secrets: sources.secret.map(Reloadable::load).transpose()?,
            server: sources.server.map(Reloadable::load).transpose()?,
            client_ca: sources.client_ca.map(CaFile).map(Reloadable::load).transpose()?,
            peer: sources.peer.map(Reloadable::load).transpose()?,
            peer_names,
            policy: ClientPolicy::default(),
        })
    }

    /// Restricts the handshakes of clients.
    pub fn with_policy(self, policy: ClientPolicy) -> Self {
        Keyring { policy, ..self }
    }

    /// Returns a keyring whose secrets never change.
    #[cfg(any(debug_assertions, feature = "testing"))]
    pub(crate) fn with_secrets(secrets: crate::secret::Secrets) -> Self {
        Keyring {
            secrets: Some(Reloadable::fixed(secrets)),
            server: None,
            client_ca: None,
            peer: None,
            peer_names: Arc::default(),
            policy: ClientPolicy::default(),
        }
    }

    /// Reads all sources again. It compares their content, so it also notices a swapped symlink.
    pub fn reload(&mut self, trigger: Trigger) -> Reload {
        let mut outcome = Reload::default();
        if let Some(secrets) = &mut self.secrets {
            secrets.reload(trigger, &mut outcome);
        }
        if let Some(server) = &mut self.server {
            server.reload(trigger, &mut outcome);
        }
        if let Some(client_ca) = &mut self.client_ca {
            client_ca.reload(trigger, &mut outcome);
        }
        if let Some(peer) = &mut self.peer {
            peer.reload(trigger, &mut outcome);
        }
        outcome
    }

    /// Builds the credentials. Each derived certificate gets a new key. The server certificate is
    /// issued for `hosts`, except for those that are neither a valid DNS name nor an IP address.
    pub fn credentials(&self, hosts: &BTreeSet<String>) -> Result<MemberCredentials, Error> {
        let mut credentials = MemberCredentials::default();
        if let Some(secrets) = &self.secrets {
            credentials.fingerprints = secrets.content.fingerprints();
        }
        self.secure_client_ports(&mut credentials, hosts)?;
        self.secure_peer_port(&mut credentials)?;
        Ok(credentials)
    }

    fn secure_client_ports(&self, credentials: &mut MemberCredentials, hosts: &BTreeSet<String>) -> Result<(), Error> {
        let mut authorities = self.derived_authorities(CaKind::Client)?;
        if let Some(client_ca) = &self.client_ca {
            authorities.extend(client_ca.content.clone());
        }
        if let Some(server) = &self.server {
            credentials.serve_clients(server.content.key.clone(), &authorities, &self.policy)?;
        } else if let Some(secrets) = &self.secrets {
            let own = secrets.content.signer(CaKind::Client).issue_server(certificate_names(hosts))?;
            credentials.serve_clients(own.into_identity()?, &authorities, &self.policy)?;
        }
        Ok(())
    }

    fn secure_peer_port(&self, credentials: &mut MemberCredentials) -> Result<(), Error> {
        if let Some(peer) = &self.peer {
            let PeerCertificates { own, authorities } = &peer.content;
            credentials.serve_peers(own.key.clone(), authorities, Some(self.peer_names.clone()))?;
        } else if let Some(secrets) = &self.secrets {
            let own = secrets.content.signer(CaKind::Peer).issue_peer()?;
            credentials.serve_peers(own.into_identity()?, &self.derived_authorities(CaKind::Peer)?, None)?;
        }
        Ok(())
    }

    /// Returns the CA certificate that is derived from each secret.
    fn derived_authorities(&self, kind: CaKind) -> Result<Certificates, Error> {
        let mut certificates = Certificates::new();
        if let Some(secrets) = &self.secrets {
            for authority in secrets.content.authorities(kind) {
                certificates.push(authority.certificate()?.into());
            }
        }
        Ok(certificates)
    }
}

/// Returns the hosts that are DNS names or IP addresses, normalized and without duplicates.
fn certificate_names(hosts: &BTreeSet<String>) -> Vec<String> {
    let valid = hosts.iter().filter_map(|host| server_name(host).ok());
    let names = BTreeSet::from_iter(valid.map(|name| name.to_str().into_owned()));
    Vec::from_iter(names)
}
