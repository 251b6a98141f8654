//! Tracks which members cannot reach each other.

use std::collections::BTreeSet;

/// The partitions that commands have caused. They add up, and outlast the restart of a member.
#[derive(Clone, Default)]
pub struct Partitions {
    /// The members that are cut off from all others. This set is separate from `links`, so that an
    /// isolated member stays cut off when another member is reconnected or added.
    pub isolated: BTreeSet<u64>,
    /// Further blocked links, each with its sender and its receiver.
    pub links: BTreeSet<(u64, u64)>,
}

pub enum NetworkChange {
    Isolate(u64),
    Cut(Vec<(u64, u64)>),
    Reconnect(u64),
    ReconnectAll,
}

impl Partitions {
    /// Returns whether the messages from one member to another are lost.
    pub fn blocks(&self, from: u64, to: u64) -> bool {
        let has_isolated_end = self.isolated.contains(&from) || self.isolated.contains(&to);
        from != to && (has_isolated_end || self.links.contains(&(from, to)))
    }

    /// Applies a change, or fails if it would do nothing.
    pub fn apply(&mut self, change: NetworkChange) -> Result<(), String> {
        match change {
            NetworkChange::Isolate(id) => {
                if !self.isolated.insert(id) {
                    return Err(format!("member {id} is already cut off"));
                }
            }
            NetworkChange::Cut(links) => {
                if let Some((id, _)) = links.iter().find(|(from, to)| from == to) {
                    return Err(format!("member {id} cannot be cut off from itself"));
                }
                if links.iter().all(|&(from, to)| self.blocks(from, to)) {
                    return Err("these members are already cut off from each other".to_owned());
                }
                self.links.extend(links);
            }
            NetworkChange::Reconnect(_) | NetworkChange::ReconnectAll if self.is_empty() => {
                return Err("there is no partition".to_owned());
            }
            NetworkChange::Reconnect(id) => {
                let is_own = |&(from, to): &(u64, u64)| from == id || to == id;
                if !self.isolated.contains(&id) && !self.links.iter().any(is_own) {
                    return Err(format!("member {id} is not cut off; `reconnect` ends all partitions"));
                }
                self.isolated.remove(&id);
                self.links.retain(|link| !is_own(link));
            }
            NetworkChange::ReconnectAll => *self = Partitions::default(),
        }
        Ok(())
    }

    fn is_empty(&self) -> bool {
        self.isolated.is_empty() && self.links.is_empty()
    }
}
