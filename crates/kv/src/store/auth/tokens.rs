//! The tokens of logins. They are replicated, so a token works on every member and after a restart.

use crate::command::TokenHash;
use crate::store::deadlines::{Deadlines, prefixed};
use crate::store::key::Key;
use crate::store::tree::Tree;

/// A token expires after this time without a renewal.
pub const TOKEN_TTL_MILLIS: u64 = 3_600_000;

/// A further login of a user ends its oldest token. Clients of etcd log in for each new stream.
const TOKENS_PER_USER_MAX: usize = 10_000;

/// A login. The store knows only the hash of the token itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Token {
    /// The user that has logged in.
    pub user: String,
    /// The index of the entry that has issued it.
    pub issued: u64,
    /// The version of the users and roles at that time.
    pub auth_version: u64,
    /// When the token expires unless it is renewed, on the store's clock.
    pub deadline_millis: u64,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Tokens {
    by_hash: Tree<Token>,
    /// The hashes of each user's tokens, oldest first.
    by_user: Tree<Tree<TokenHash>>,
    deadlines: Deadlines,
}

impl Tokens {
    pub fn get(&self, hash: &TokenHash) -> Option<&Token> {
        self.by_hash.get(hash)
    }

    /// Returns whether a token has used up half of its time to live at this time of the store's clock.
    pub fn needs_renewal(&self, hash: &TokenHash, now_millis: u64) -> bool {
        self.get(hash).is_some_and(|token| token.deadline_millis.saturating_sub(now_millis) < TOKEN_TTL_MILLIS / 2)
    }

    pub fn len(&self) -> usize {
        self.by_hash.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_hash.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &(Key, Token)> {
        self.by_hash.iter()
    }

    pub(crate) fn deadlines(&self) -> &Deadlines {
        &self.deadlines
    }

    pub(crate) fn add(&mut self, hash: TokenHash, token: Token) {
        self.remove(&hash);
        let user = token.user.as_bytes();
        let full = self.by_user.get(user).filter(|owned| owned.len() >= TOKENS_PER_USER_MAX);
        if let Some(oldest) = full.and_then(|owned| owned.iter().next()).map(|(_, oldest)| *oldest) {
            self.remove(&oldest);
        }
        let mut owned = self.by_user.remove(user).unwrap_or_default();
        owned.insert(prefixed(token.issued, &hash), hash);
        self.by_user.insert(user.into(), owned);
        self.deadlines.add(&hash, token.deadline_millis);
        self.by_hash.insert(hash[..].into(), token);
    }

    /// Restarts a token's countdown at the time `now`, unless the token has ended.
    pub(crate) fn renew(&mut self, hash: TokenHash, now: u64) {
        if let Some(token) = self.remove(&hash) {
            self.add(hash, Token { deadline_millis: now.saturating_add(TOKEN_TTL_MILLIS), ..token });
        }
    }

    pub(crate) fn remove_of_user(&mut self, user: &str) {
        for (_, hash) in self.by_user.get(user.as_bytes()).cloned().unwrap_or_default().iter() {
            self.remove(hash);
        }
    }

    fn remove(&mut self, hash: &[u8]) -> Option<Token> {
        let token = self.by_hash.remove(hash)?;
        self.deadlines.remove(hash, token.deadline_millis);
        let owned = self.by_user.get_mut(token.user.as_bytes()).expect("each token is listed with its user");
        owned.remove(&prefixed(token.issued, hash));
        if owned.is_empty() {
            self.by_user.remove(token.user.as_bytes());
        }
        Some(token)
    }

    /// Drops up to `count_max` overdue tokens.
    pub(crate) fn expire(&mut self, now: u64, count_max: usize) {
        for _ in 0..count_max {
            let Some(hash) = self.deadlines.first_overdue(now) else { return };
            self.remove(&hash);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(number: u64) -> TokenHash {
        let mut hash = [0; 32];
        hash[..8].copy_from_slice(&number.to_le_bytes());
        hash
    }

    fn issue(tokens: &mut Tokens, user: &str, index: u64) {
        tokens.add(hash(index), Token { user: user.into(), issued: index, auth_version: 1, deadline_millis: index });
    }

    #[test]
    fn flood_of_logins_ends_only_own_oldest_token() {
        let mut tokens = Tokens::default();
        issue(&mut tokens, "quiet", 1);
        (2..=TOKENS_PER_USER_MAX as u64 + 2).for_each(|index| issue(&mut tokens, "busy", index));
        assert_eq!([1, 2, 3].map(|index| tokens.get(&hash(index)).is_some()), [true, false, true]);
        tokens.remove_of_user("busy");
        tokens.remove_of_user("quiet");
        assert_eq!(tokens, Tokens::default());
    }
}
