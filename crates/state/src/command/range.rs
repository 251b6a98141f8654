//! Key ranges and read options.

use std::borrow::Cow;
use std::fmt;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

/// The keys of a read, a deletion, a compare or a watch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant's comment covers its fields")]
pub enum KeyRange<'a> {
    /// Exactly this key.
    One(#[serde(borrow, with = "serde_bytes")] Cow<'a, [u8]>),
    /// All keys that begin with these bytes.
    Prefix(#[serde(borrow, with = "serde_bytes")] Cow<'a, [u8]>),
    /// The keys from `start` on that come before `end`. Without an end, all keys from `start` on.
    Span {
        #[serde(borrow, with = "serde_bytes")]
        start: Cow<'a, [u8]>,
        #[serde(borrow, with = "serde_bytes")]
        end: Option<Cow<'a, [u8]>>,
    },
}

impl KeyRange<'_> {
    /// All keys.
    pub const ALL: KeyRange<'static> = KeyRange::Prefix(Cow::Borrowed(&[]));

    /// Returns the keys from `start` on that come before `end`, or all from `start` on.
    pub fn between(start: Vec<u8>, end: Option<Vec<u8>>) -> KeyRange<'static> {
        // Prefer a prefix to an equal span, because it is shorter and reads better in a message.
        match end {
            Some(end) if prefix_end(&start).as_ref() == Some(&end) => KeyRange::Prefix(start.into()),
            end => KeyRange::Span { start: start.into(), end: end.map(Cow::Owned) },
        }
    }

    /// Returns a copy that owns its bytes.
    pub fn to_static(&self) -> KeyRange<'static> {
        let owned = |bytes: &[u8]| Cow::Owned(bytes.to_vec());
        match self {
            KeyRange::One(key) => KeyRange::One(owned(key)),
            KeyRange::Prefix(prefix) => KeyRange::Prefix(owned(prefix)),
            KeyRange::Span { start, end } => KeyRange::Span { start: owned(start), end: end.as_deref().map(owned) },
        }
    }

    /// Returns the first key that may be in the range.
    pub fn start(&self) -> &[u8] {
        match self {
            KeyRange::One(start) | KeyRange::Prefix(start) | KeyRange::Span { start, .. } => start,
        }
    }

    /// Returns whether the range extends as far as `key`, which must not be before
    /// [`KeyRange::start`]. An ascending scan stops at the first key that the range does not reach.
    pub fn reaches(&self, key: &[u8]) -> bool {
        match self {
            KeyRange::One(one) => key == &**one,
            // An empty slice has no valid address, for which glibc's `memcmp` can take 100 ns.
            KeyRange::Prefix(prefix) => prefix.is_empty() || key.starts_with(prefix),
            KeyRange::Span { end, .. } => end.as_ref().is_none_or(|end| key < &**end),
        }
    }

    /// Returns whether `key` is in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        (self.start().is_empty() || key >= self.start()) && self.reaches(key)
    }

    /// Returns the first key after the range, or `None` if it has no end.
    pub fn end(&self) -> Option<Vec<u8>> {
        match self {
            // Appending a zero byte gives the next possible key.
            KeyRange::One(one) => Some([&one[..], &[0]].concat()),
            KeyRange::Prefix(prefix) => prefix_end(prefix),
            KeyRange::Span { end, .. } => end.as_ref().map(|end| end.to_vec()),
        }
    }

    /// Returns the part of the range after a key, which need not be in the range.
    pub fn after(&self, key: &[u8]) -> KeyRange<'static> {
        let start = if key < self.start() { self.start().to_vec() } else { [key, &[0]].concat() };
        KeyRange::Span { start: start.into(), end: self.end().map(Cow::Owned) }
    }

    /// Returns the part of the range before a key, which need not be in the range.
    pub fn before(&self, key: &[u8]) -> KeyRange<'static> {
        let end = self.end().filter(|end| end.as_slice() < key).unwrap_or_else(|| key.to_vec());
        KeyRange::Span { start: self.start().to_vec().into(), end: Some(end.into()) }
    }
}

/// The text of an audit line.
impl fmt::Display for KeyRange<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            KeyRange::One(key) => write!(f, "the key {}", quote_key(key)),
            KeyRange::Prefix(prefix) => write!(f, "the prefix {}", quote_key(prefix)),
            KeyRange::Span { start, end: None } => write!(f, "the keys from {}", quote_key(start)),
            KeyRange::Span { start, end: Some(end) } => {
                write!(f, "the keys from {} to {}", quote_key(start), quote_key(end))
            }
        }
    }
}

/// Escapes a key for a log line. `…` marks a key that is truncated.
pub fn quote_key(key: &[u8]) -> String {
    const CHARS_MAX: usize = 200;
    let mut escaped = key.escape_ascii().map(char::from);
    let shown = String::from_iter(escaped.by_ref().take(CHARS_MAX));
    format!("\"{shown}{}\"", if escaped.next().is_some() { "…" } else { "" })
}

/// Returns the first key after all keys with this prefix, or `None` if there is no such key.
///
/// For example, the prefixes `ab` and `ab\xff` both end at `ac`.
fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end)
}

/// A read of some keys, with all options of etcd's `RangeRequest`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Query<'a> {
    /// The range to read.
    #[serde(borrow)]
    pub keys: KeyRange<'a>,
    /// The revision to read. `None` reads the newest state.
    pub revision: Option<u64>,
    /// The largest number of entries to return.
    pub limit: u64,
    /// The order of the result. The limit applies after sorting.
    pub order: Order,
    /// Return only keys that were created at one of these revisions.
    pub created: RangeInclusive<u64>,
    /// Return only keys that were last written at one of these revisions.
    pub modified: RangeInclusive<u64>,
    /// Return no values.
    pub keys_only: bool,
    /// Count all keys in the range, regardless of limit and filters.
    pub count: bool,
}

impl<'a> Query<'a> {
    /// Returns a query for all these keys at the current revision.
    pub fn new(keys: KeyRange<'a>) -> Self {
        Query {
            keys,
            revision: None,
            limit: u64::MAX,
            order: Order::default(),
            created: 0..=u64::MAX,
            modified: 0..=u64::MAX,
            keys_only: false,
            count: false,
        }
    }

    /// Returns whether the query filters by revision.
    pub fn has_filter(&self) -> bool {
        let any_revision = 0..=u64::MAX;
        self.created != any_revision || self.modified != any_revision
    }
}

/// The sort order of a read. Ties are ordered by key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// The field to sort by.
    pub by: OrderBy,
    /// Whether the largest comes first.
    pub descending: bool,
}

/// The field by which a [`Query`] sorts its keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names describe the variants")]
pub enum OrderBy {
    #[default]
    Key,
    Value,
    CreateRevision,
    ModRevision,
    Version,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rest_of_range_ends_where_range_ends() {
        let prefix = KeyRange::Prefix(b"a"[..].into()).after(b"ab");
        let one = KeyRange::One(b"a"[..].into()).after(b"a");
        assert_eq!([&b"ab"[..], b"ab\0", b"ac", b"b"].map(|key| prefix.contains(key)), [false, true, true, false]);
        assert_eq!(prefix.to_static(), prefix);
        assert!(!one.contains(b"a") && !one.contains(b"a\0"));
        assert!(KeyRange::ALL.after(b"a").contains(&[255; 9]));
    }

    /// A client can pass the cursor of another list.
    #[test]
    fn key_before_range_does_not_widen_it() {
        let rest = KeyRange::Prefix(b"public/"[..].into()).after(b"a/1");
        assert_eq!([&b"private/1"[..], b"public/", b"public/1"].map(|key| rest.contains(key)), [false, true, true]);
    }

    #[test]
    fn prefix_ends_before_the_next_key() {
        for (prefix, end) in [(&b"ab"[..], Some(&b"ac"[..])), (&[1, 255], Some(&[2])), (&[255, 255], None), (&[], None)]
        {
            assert_eq!(prefix_end(prefix).as_deref(), end);
        }
    }
}
