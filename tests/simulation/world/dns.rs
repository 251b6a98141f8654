//! Finds the host to which a URL leads. The name `kv3` stands for the address of host 3.

use raftkv_log::PeerUrl;

use crate::world::{Millis, World};

/// The DNS faults of a host.
#[derive(Default)]
pub struct Dns {
    /// The host can resolve no names.
    pub is_broken: bool,
    /// How long each of its lookups takes, which delays each connection that it opens.
    pub delay_millis: Millis,
    /// Its own name resolves to this old address until this time.
    pub stale_record: Option<(PeerUrl, Millis)>,
}

pub fn name_url(host: u64) -> PeerUrl {
    PeerUrl::parse(&format!("http://kv{host}:9021")).expect("the URL is valid")
}

impl World {
    /// Returns the host to which a URL currently leads from host `from`.
    pub fn resolve(&self, from: u64, url: &PeerUrl) -> Option<u64> {
        let address = match url.host().strip_prefix("kv") {
            Some(_) if self.hosts[&from].dns.is_broken => return None,
            Some(number) => {
                let host = self.hosts.get(&number.parse().ok()?)?;
                match &host.dns.stale_record {
                    Some((old_address, until)) if self.now() < *until => old_address,
                    _ => &host.urls[0],
                }
            }
            None => url,
        };
        self.hosts.values().find(|host| host.urls.contains(address)).map(|host| host.id)
    }
}
