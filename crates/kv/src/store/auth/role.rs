//! A role: a set of permissions on key ranges.

use std::collections::BTreeMap;

use crate::command::{Access, Bounds};

/// What a role may do with each range of keys. Ranges may overlap.
pub type Permissions = BTreeMap<Bounds, Access>;

/// A set of permissions, indexed for lookups by key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Role {
    permissions: Permissions,
    /// The union of the permissions, as sorted ranges that do not touch.
    readable: Vec<Bounds>,
    writable: Vec<Bounds>,
}

impl Role {
    /// Builds the index of `permissions`.
    pub fn new(permissions: Permissions) -> Self {
        let union_without =
            |other: Access| union(permissions.iter().filter(|(_, access)| **access != other).map(|(keys, _)| keys));
        Role { readable: union_without(Access::Write), writable: union_without(Access::Read), permissions }
    }

    /// Returns the permissions as they were granted.
    pub fn permissions(&self) -> &Permissions {
        &self.permissions
    }

    /// Returns the largest readable range that contains `key`.
    pub(crate) fn readable(&self, key: &[u8]) -> Option<&Bounds> {
        containing(&self.readable, key)
    }

    /// Returns whether any key is writable.
    pub(crate) fn writes_any_key(&self) -> bool {
        !self.writable.is_empty()
    }

    /// Returns the largest writable range that contains `key`.
    pub(crate) fn writable(&self, key: &[u8]) -> Option<&Bounds> {
        containing(&self.writable, key)
    }
}

fn containing<'r>(ranges: &'r [Bounds], key: &[u8]) -> Option<&'r Bounds> {
    let last = ranges[..ranges.partition_point(|range| *range.start <= *key)].last()?;
    last.end.as_deref().is_none_or(|end| key < end).then_some(last)
}

/// Merges ranges that are sorted by their start.
fn union<'r>(ranges: impl Iterator<Item = &'r Bounds>) -> Vec<Bounds> {
    let mut merged: Vec<Bounds> = Vec::new();
    for range in ranges {
        match merged.last_mut().filter(|last| last.end.as_ref().is_none_or(|end| range.start <= *end)) {
            Some(last) => last.end = last.end.take().zip(range.end.clone()).map(|(one, other)| one.max(other)),
            None => merged.push(range.clone()),
        }
    }
    merged
}
