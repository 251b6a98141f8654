//! Tracks the peer URLs that differ from the URLs in the log, because a member has moved.
//!
//! Recording a new URL in the log requires a quorum, and the members may need the new URL to form
//! that quorum. Until the log has the URL, `Members` looks it up here. In the methods below,
//! `listed` holds the members according to the log.

use std::collections::BTreeMap;

use raftkv_cluster::{Member, MemberId, PeerUrl};

#[derive(Debug, Default)]
pub struct AddressBook {
    /// The URLs at which this process listens.
    pub advertised: Vec<PeerUrl>,
    /// True until the log lists the advertised URLs. It then stays false, so that this member does
    /// not undo a later change by an operator.
    is_moving: bool,
    /// The peers that discovery found at a URL that the log does not list for them.
    located: BTreeMap<MemberId, PeerUrl>,
}

impl AddressBook {
    /// Sets the URLs at which this process listens.
    pub fn advertise(&mut self, urls: &[PeerUrl]) {
        self.advertised = urls.to_vec();
        self.is_moving = true;
    }

    /// Returns the advertised URLs until the log has listed them.
    pub fn unlisted_urls(&self) -> Option<&[PeerUrl]> {
        if self.is_moving { Some(&self.advertised) } else { None }
    }

    /// Returns a member at the URLs where it can be reached.
    pub fn look_up(&self, member: &Member) -> Member {
        match self.located.get(&member.id) {
            Some(url) => Member { id: member.id, urls: vec![url.clone()] },
            None => member.clone(),
        }
    }

    /// Records where discovery found a peer. Returns whether its address has changed.
    pub fn locate(&mut self, peer: MemberId, url: PeerUrl, listed: &BTreeMap<MemberId, Member>) -> bool {
        let before = self.located.insert(peer, url);
        self.forget_listed(listed);
        self.located.get(&peer) != before.as_ref()
    }

    /// Forgets the addresses that the log now lists.
    pub fn on_members_changed(&mut self, own_id: MemberId, listed: &BTreeMap<MemberId, Member>) {
        if listed.get(&own_id).is_some_and(|own| own.urls == self.advertised) {
            self.is_moving = false;
        }
        self.forget_listed(listed);
    }

    fn forget_listed(&mut self, listed: &BTreeMap<MemberId, Member>) {
        self.located.retain(|id, url| listed.get(id).is_some_and(|member| !member.urls.contains(url)));
    }
}
