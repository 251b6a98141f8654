//! The log format of membership changes.
//!
//! Raft's `ConfChangeV2` has only member IDs. Its context field carries the rest as JSON: the
//! request ID, and the full [`ClusterChange`] with its URLs.

use std::collections::BTreeMap;

use protobuf::Message as _;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2, Entry, EntryType};
use raftkv_channels::{ClusterChange, JoinRequest, RequestId};
use raftkv_cluster::{Member, MemberId};
use serde::{Deserialize, Serialize};

/// A membership change as stored in the context field of raft's `ConfChangeV2`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LoggedChange {
    pub request: RequestId,
    pub change: ClusterChange,
}

impl LoggedChange {
    /// Reads the context of a change in the log. Returns `None` if this version cannot read it.
    pub fn of(change: &ConfChangeV2) -> Option<Self> {
        let logged: LoggedChange = serde_json::from_slice(change.get_context()).ok()?;
        // Raft skips changes of ID 0, and no snapshot could record a member with this ID.
        if logged.change.member() == MemberId(0) {
            return None;
        }
        Some(logged)
    }

    /// Returns the change for raft. A replacement first removes the old member.
    pub fn to_raft(&self, kind: ConfChangeType, id: MemberId) -> ConfChangeV2 {
        let single =
            |change_type, id: MemberId| ConfChangeSingle { change_type, node_id: id.0, ..ConfChangeSingle::default() };
        let mut changes = Vec::new();
        if let Some(old) = self.change.removed()
            && old != id
        {
            changes.push(single(ConfChangeType::RemoveNode, old));
        }
        changes.push(single(kind, id));

        let context = serde_json::to_vec(self).expect("a change is serializable");
        ConfChangeV2 { changes: changes.into(), context: context.into(), ..ConfChangeV2::default() }
    }
}

/// Returns `members` with the additions and new URLs that `entries` contain.
///
/// Removed members stay in the list.
pub fn members_with<'a>(members: Vec<Member>, entries: impl Iterator<Item = &'a Entry>) -> Vec<Member> {
    let mut members: BTreeMap<MemberId, Member> = members.into_iter().map(|member| (member.id, member)).collect();
    for entry in entries.filter(|entry| entry.get_entry_type() == EntryType::EntryConfChangeV2) {
        let mut change = ConfChangeV2::default();
        if change.merge_from_bytes(&entry.data).is_err() {
            continue;
        }
        let Some(logged) = LoggedChange::of(&change) else { continue };
        let member = match logged.change {
            ClusterChange::Add(member) | ClusterChange::Move(member) => member,
            ClusterChange::Join(JoinRequest { id, urls, .. }) => Member { id, urls },
            ClusterChange::Remove(_) | ClusterChange::Promote(_) | ClusterChange::Lead(_) => continue,
        };
        members.insert(member.id, member);
    }
    members.into_values().collect()
}

#[cfg(test)]
mod tests {
    use raftkv_cluster::PeerUrl;

    use super::*;

    fn member(id: u64, port: u64) -> Member {
        Member { id: MemberId(id), urls: vec![PeerUrl::parse(&format!("http://127.0.0.1:{port}")).unwrap()] }
    }

    /// Logs on disk contain these bytes, so the format must not change.
    #[test]
    fn change_keeps_its_format() {
        let request = RequestId { node: MemberId(1), boot: 2, counter: 3 };
        let text = |change| serde_json::to_string(&LoggedChange { request, change }).unwrap();
        let request = r#"{"request":{"node":1,"boot":2,"counter":3},"change":"#;
        assert_eq!(
            text(ClusterChange::Add(member(4, 9004))),
            format!(r#"{request}{{"add":{{"id":4,"urls":["http://127.0.0.1:9004"]}}}}}}"#)
        );
        assert_eq!(text(ClusterChange::Remove(MemberId(4))), format!(r#"{request}{{"remove":4}}}}"#));
        assert_eq!(text(ClusterChange::Promote(MemberId(4))), format!(r#"{request}{{"promote":4}}}}"#));
    }

    #[test]
    fn members_in_the_log_have_their_newest_address() {
        let entry = |member: Member| {
            let request = RequestId { node: MemberId(1), boot: 1, counter: 1 };
            let change = LoggedChange { request, change: ClusterChange::Add(member) }
                .to_raft(ConfChangeType::AddNode, MemberId(2));
            let data = change.write_to_bytes().unwrap().into();
            Entry { entry_type: EntryType::EntryConfChangeV2, data, ..Entry::default() }
        };
        let open = [entry(member(2, 1)), entry(member(3, 1)), entry(member(2, 2))];
        let found = members_with(vec![member(1, 9), member(2, 9)], open.iter());
        assert_eq!(found, [member(1, 9), member(2, 2), member(3, 1)]);
    }
}
