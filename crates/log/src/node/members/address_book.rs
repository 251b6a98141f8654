//! The peer URLs that differ from those in the log, because a member has moved.

use std::collections::BTreeMap;

use crate::cluster::{Member, PeerUrl};

#[derive(Debug, Default)]
pub struct AddressBook {
    /// The URLs at which this process listens.
    pub advertised: Vec<PeerUrl>,
    /// Whether the log has not listed those URLs yet. After that, an operator may change them.
    is_moving: bool,
    /// The peers that discovery found at a URL that the log does not list for them.
    located: BTreeMap<u64, PeerUrl>,
}

impl AddressBook {
    /// Sets the URLs at which this process listens.
    pub fn advertise(&mut self, urls: &[PeerUrl]) {
        self.advertised = urls.to_vec();
        self.is_moving = true;
    }

    /// Returns the advertised URLs until the log has listed them.
    pub fn unlisted_urls(&self) -> Option<&[PeerUrl]> {
        self.is_moving.then_some(&self.advertised)
    }

    /// Returns a member at the URLs where it can be reached.
    pub fn look_up(&self, member: &Member) -> Member {
        let urls = self.located.get(&member.id).map_or_else(|| member.urls.clone(), |url| vec![url.clone()]);
        Member { id: member.id, urls }
    }

    /// Records where discovery found a peer. Returns whether its address has changed.
    pub fn locate(&mut self, peer: u64, url: PeerUrl, listed: &BTreeMap<u64, Member>) -> bool {
        let before = self.located.insert(peer, url);
        self.forget_listed(listed);
        self.located.get(&peer) != before.as_ref()
    }

    /// Forgets the addresses that the log has caught up with.
    pub fn settle(&mut self, own_id: u64, listed: &BTreeMap<u64, Member>) {
        self.is_moving &= listed.get(&own_id).is_none_or(|own| own.urls != self.advertised);
        self.forget_listed(listed);
    }

    fn forget_listed(&mut self, listed: &BTreeMap<u64, Member>) {
        self.located.retain(|id, url| listed.get(id).is_some_and(|member| !member.urls.contains(url)));
    }
}
