//! A role: a set of permissions on key ranges.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use crate::command::{Access, Bounds};

/// What a role may do with each range of keys. Ranges may overlap.
pub type Permissions = BTreeMap<Bounds, Access>;

/// A set of permissions, indexed for lookups by key.
#[derive(Debug, Clone, Default)]
pub struct Role {
    permissions: Permissions,
    /// The first lookup after a change builds the index, so that a series of grants builds it once.
    ranges: OnceLock<Ranges>,
}

impl Role {
    /// Returns a role with these permissions.
    pub fn new(permissions: Permissions) -> Self {
        Role { permissions, ranges: OnceLock::new() }
    }

    /// Returns the permissions as they were granted.
    pub fn permissions(&self) -> &Permissions {
        &self.permissions
    }

    pub(super) fn permissions_mut(&mut self) -> &mut Permissions {
        self.ranges.take();
        &mut self.permissions
    }

    pub(super) fn ranges(&self) -> &Ranges {
        let union_of = |wanted: Access| {
            let granted = self.permissions.iter().filter(|(_, access)| [wanted, Access::ReadWrite].contains(access));
            union(granted.map(|(keys, _)| keys))
        };
        self.ranges.get_or_init(|| Ranges { readable: union_of(Access::Read), writable: union_of(Access::Write) })
    }
}

/// Roles are equal regardless of whether they are indexed yet.
impl PartialEq for Role {
    fn eq(&self, other: &Self) -> bool {
        self.permissions == other.permissions
    }
}

impl Eq for Role {}

/// The readable keys and the writable keys, each as sorted ranges that neither overlap nor touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Ranges {
    readable: Vec<Bounds>,
    writable: Vec<Bounds>,
}

impl Ranges {
    /// Returns what these roles permit together.
    pub fn merge(roles: &[&Ranges]) -> Self {
        let union_of = |ranges: fn(&Ranges) -> &[Bounds]| {
            let mut all = Vec::from_iter(roles.iter().flat_map(|role| ranges(role)));
            all.sort_unstable();
            union(all.into_iter())
        };
        Ranges { readable: union_of(|role| &role.readable), writable: union_of(|role| &role.writable) }
    }

    /// Returns the largest readable range that contains `key`.
    pub fn readable(&self, key: &[u8]) -> Option<&Bounds> {
        containing(&self.readable, key)
    }

    /// Returns whether any key is writable.
    pub fn writes_any_key(&self) -> bool {
        !self.writable.is_empty()
    }

    /// Returns the largest writable range that contains `key`.
    pub fn writable(&self, key: &[u8]) -> Option<&Bounds> {
        containing(&self.writable, key)
    }

    /// Returns the approximate memory usage.
    pub fn size_bytes(&self) -> usize {
        let size_bytes =
            |range: &Bounds| size_of::<Bounds>() + range.start.len() + range.end.as_ref().map_or(0, Vec::len);
        self.readable.iter().chain(&self.writable).map(size_bytes).sum()
    }
}

/// Returns the range that contains `key`. The ranges must be sorted and disjoint.
fn containing<'r>(ranges: &'r [Bounds], key: &[u8]) -> Option<&'r Bounds> {
    let first_after = ranges.partition_point(|range| *range.start <= *key);
    let candidate = ranges[..first_after].last()?;
    let reaches_key = candidate.end.as_deref().is_none_or(|end| key < end);
    reaches_key.then_some(candidate)
}

/// Merges ranges that are sorted by their start.
fn union<'r>(ranges: impl Iterator<Item = &'r Bounds>) -> Vec<Bounds> {
    let mut merged: Vec<Bounds> = Vec::new();
    for range in ranges {
        if let Some(last) = merged.last_mut()
            && last.end.as_ref().is_none_or(|end| range.start <= *end)
        {
            last.end = match (&last.end, &range.end) {
                (Some(one), Some(other)) => Some(one.max(other).clone()),
                // One of the ranges has no end.
                (None, _) | (_, None) => None,
            };
        } else {
            merged.push(range.clone());
        }
    }
    merged
}
