//! Lists the users of each role, so that deleting a role does not visit all users.

use crate::map::deadlines::prefixed;
use crate::map::key::Key;
use crate::map::tree::Tree;

/// The pairs of a role and a user who has it, sorted by role. They follow from the users, so a
/// snapshot omits them.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Holders(Tree<()>);

impl Holders {
    /// Adds a pair, which must not be present.
    pub fn add(&mut self, role: &str, user: &str) {
        self.0.insert(key(role, user), ());
    }

    /// Removes a pair, which must be present.
    pub fn remove(&mut self, role: &str, user: &str) {
        self.0.remove_existing(&key(role, user), ());
    }

    /// Returns the names of the users who have a role.
    pub fn of(&self, role: &str) -> impl Iterator<Item = String> {
        let prefix = key(role, "");
        let pairs = self.0.range(&prefix);
        pairs.map_while(move |(pair, ())| Some(String::from_utf8_lossy(pair.strip_prefix(&prefix[..])?).into_owned()))
    }
}

/// The length of the role's name comes first, because one name may begin with another.
fn key(role: &str, user: &str) -> Key {
    prefixed(role.len() as u64, [role, user].concat().as_bytes())
}
