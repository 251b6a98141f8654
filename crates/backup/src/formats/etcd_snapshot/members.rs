//! The member list in etcd's database.

use std::io;
use std::path::Path;

use raftkv_log::{Member, MemberId, PeerUrl};
use raftkv_store::ListedMember;
use serde::{Deserialize, Serialize};

use super::EtcdSnapshot;
use crate::formats::bolt::{BoltWriter, corrupt};

const MEMBERS: &[u8] = b"members";

/// A member as etcd stores it.
#[derive(Serialize, Deserialize)]
pub struct EtcdMember {
    id: u64,
    /// Empty for a member that has never started.
    #[serde(default)]
    pub name: String,
    #[serde(rename = "peerURLs")]
    pub peer_urls: Vec<String>,
}

/// Returns the members that a snapshot, or the database of a stopped etcd, lists.
pub fn read_members(path: &Path) -> io::Result<Vec<EtcdMember>> {
    EtcdSnapshot::open(path)?.stored_members()
}

impl EtcdSnapshot {
    /// Returns the members, without the URLs that raftkv does not support, such as Unix sockets.
    pub(super) fn members(&self) -> io::Result<Vec<Member>> {
        let convert = |EtcdMember { id, peer_urls, .. }| Member {
            id: MemberId(id),
            urls: peer_urls.iter().filter_map(|url| PeerUrl::parse(url).ok()).collect(),
        };
        Ok(self.stored_members()?.into_iter().map(convert).collect())
    }

    fn stored_members(&self) -> io::Result<Vec<EtcdMember>> {
        let mut members = Vec::new();
        self.database.visit_if_exists(MEMBERS, &mut |_, json| {
            members.push(serde_json::from_slice(json).map_err(|_| corrupt("it is corrupt: a member is invalid"))?);
            Ok(())
        })?;
        Ok(members)
    }
}

/// Writes the `members` bucket, sorted by key. The key is the member ID in hexadecimal.
pub(super) fn write_members(members: &[ListedMember], out: &mut BoltWriter<'_>) -> io::Result<()> {
    let mut by_key = Vec::from_iter(members.iter().map(|member| (format!("{:x}", member.status.id.0), member)));
    by_key.sort_by(|(key, _), (other, _)| key.cmp(other));
    for (key, ListedMember { status, peer_urls, .. }) in by_key {
        let member = EtcdMember { id: status.id.0, name: status.profile.name.clone(), peer_urls: peer_urls.clone() };
        out.put(key, serde_json::to_vec(&member)?)?;
    }
    out.end_bucket(MEMBERS)
}
