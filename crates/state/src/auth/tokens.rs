//! The tokens of logins. They are replicated, so a token works on every member and after a restart.

use crate::clocks::StoreInstant;
use crate::command::TokenHash;
use crate::map::deadlines::{Deadlines, prefixed};
use crate::map::key::Key;
use crate::map::tree::Tree;
use crate::result::AuthError;

/// A token expires after this time without a renewal.
pub const TOKEN_TTL_MILLIS: u64 = 3_600_000;

/// A token that is in use is renewed this often.
const RENEWAL_MILLIS: u64 = 10_000;

/// The most tokens that a user may have. At this limit, a login replaces the user's least recently
/// renewed token. The limit is high because etcd's clients log in for each new stream.
const TOKENS_PER_USER_MAX: usize = 10_000;

/// A token that was issued or renewed within this time may be in use, so a new login never replaces
/// it. The extra 5 s allow for a late renewal.
const IN_USE_MILLIS: u64 = RENEWAL_MILLIS + 5_000;

/// A login. The store knows only the hash of the token itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Token {
    /// The user that has logged in.
    pub user: String,
    /// The version of the users and roles at the login.
    pub auth_version: u64,
    /// When the token expires unless it is renewed.
    pub deadline: StoreInstant,
}

impl Token {
    /// Returns the time since the login or the last renewal.
    pub fn age_millis(&self, now: StoreInstant) -> u64 {
        TOKEN_TTL_MILLIS.saturating_sub(self.deadline.millis_since(now))
    }
}

/// All tokens, indexed by hash, by user and by deadline.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Tokens {
    by_hash: Tree<Token>,
    /// The hashes of each user's tokens, by deadline.
    by_user: Tree<Tree<TokenHash>>,
    deadlines: Deadlines,
}

impl Tokens {
    pub fn get(&self, hash: &TokenHash) -> Option<&Token> {
        self.by_hash.get(hash)
    }

    /// Returns whether a token that is in use is due for a renewal at the time `now`.
    pub fn needs_renewal(&self, hash: &TokenHash, now: StoreInstant) -> bool {
        self.get(hash).is_some_and(|token| token.age_millis(now) >= RENEWAL_MILLIS)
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

    /// Adds the token of a login at the time `now`. Fails if the user has too many tokens in use.
    pub(crate) fn issue(
        &mut self,
        hash: TokenHash,
        user: &str,
        auth_version: u64,
        now: StoreInstant,
    ) -> Result<(), AuthError> {
        if let Some(owned) = self.by_user.get(user.as_bytes())
            && owned.len() >= TOKENS_PER_USER_MAX
        {
            let &(_, oldest) = owned.iter().next().expect("the user has tokens");
            if self.get(&oldest).is_some_and(|token| token.age_millis(now) < IN_USE_MILLIS) {
                return Err(AuthError::TooManyTokens);
            }
            self.remove(&oldest);
        }
        let deadline = now.after(TOKEN_TTL_MILLIS);
        self.add(hash, Token { user: user.to_owned(), auth_version, deadline });
        Ok(())
    }

    pub(crate) fn add(&mut self, hash: TokenHash, token: Token) {
        self.remove(&hash);
        let user = token.user.as_bytes();
        let mut owned = self.by_user.remove(user).unwrap_or_default();
        owned.insert(prefixed(token.deadline.0, &hash), hash);
        self.by_user.insert(user.into(), owned);
        self.deadlines.add(&hash, token.deadline);
        self.by_hash.insert(hash[..].into(), token);
    }

    /// Restarts a token's countdown at the time `now`, unless the token has ended.
    pub(crate) fn renew(&mut self, hash: TokenHash, now: StoreInstant) {
        if let Some(token) = self.remove(&hash) {
            self.add(hash, Token { deadline: now.after(TOKEN_TTL_MILLIS), ..token });
        }
    }

    pub(crate) fn remove_of_user(&mut self, user: &str) {
        let Some(owned) = self.by_user.get(user.as_bytes()).cloned() else { return };
        for (_, hash) in owned.iter() {
            self.remove(hash);
        }
    }

    pub(super) fn count_of_user(&self, user: &str) -> usize {
        self.by_user.get(user.as_bytes()).map_or(0, Tree::len)
    }

    pub(crate) fn remove(&mut self, hash: &[u8]) -> Option<Token> {
        let token = self.by_hash.remove(hash)?;
        self.deadlines.remove(hash, token.deadline);
        let owned = self.by_user.get_mut(token.user.as_bytes()).expect("each token is listed with its user");
        owned.remove(&prefixed(token.deadline.0, hash));
        if owned.is_empty() {
            self.by_user.remove(token.user.as_bytes());
        }
        Some(token)
    }

    /// Drops up to `count_max` overdue tokens.
    pub(crate) fn expire(&mut self, now: StoreInstant, count_max: usize) {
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

    #[test]
    fn flood_of_logins_ends_only_own_unused_token() {
        let mut tokens = Tokens::default();
        let next = TOKENS_PER_USER_MAX as u64 + 2;
        tokens.issue(hash(1), "quiet", 1, StoreInstant(1)).unwrap();
        (2..next).for_each(|number| tokens.issue(hash(number), "busy", 1, StoreInstant(number)).unwrap());
        assert_eq!(tokens.issue(hash(next), "busy", 1, StoreInstant(15_001)), Err(AuthError::TooManyTokens));
        tokens.renew(hash(2), StoreInstant(2 + RENEWAL_MILLIS));
        tokens.issue(hash(next), "busy", 1, StoreInstant(15_003)).unwrap();
        assert_eq!([1, 2, 3, 4].map(|number| tokens.get(&hash(number)).is_some()), [true, true, false, true]);
        tokens.remove_of_user("busy");
        tokens.remove_of_user("quiet");
        assert_eq!(tokens, Tokens::default());
    }

    #[test]
    fn token_is_renewed_and_expires_on_time() {
        let mut tokens = Tokens::default();
        tokens.issue(hash(1), "app", 1, StoreInstant(5)).unwrap();
        assert_eq!([10_004, 10_005].map(|now| tokens.needs_renewal(&hash(1), StoreInstant(now))), [false, true]);
        tokens.renew(hash(1), StoreInstant(20));
        assert_eq!(tokens.deadlines().first(), Some(StoreInstant(TOKEN_TTL_MILLIS + 20)));
        for (millis, has_expired) in [(20, false), (21, true)] {
            tokens.expire(StoreInstant(TOKEN_TTL_MILLIS + millis), 1);
            assert_eq!(tokens.is_empty(), has_expired);
        }
    }
}
