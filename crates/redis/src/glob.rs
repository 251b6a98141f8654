//! Glob patterns for `KEYS` and `SCAN`: `*`, `?`, `[a-z]`, `[^a]` and `\` before any
//! of these.

use parking_lot::Mutex;
use raftkv_base::blocking::offload;
use raftkv_memory_budget::Account;
use raftkv_store::KeyEntry;
use tokio::sync::Semaphore;

use super::resp::{ErrorCode, Frame};

/// Limits the work of a match, in *steps* per byte of the key. A step reads one byte of the
/// pattern. Without a limit, one command could keep a server thread busy for hours.
const STEPS_PER_BYTE_MAX: usize = 64;
/// A shorter key gets as many steps as one of this length.
const KEY_BYTES_MIN: usize = 16;

/// Matching more bytes of keys than this may take milliseconds, so it is offloaded: it must not
/// hold up other async tasks.
const INLINE_BYTES_MAX: usize = 16 << 10;

/// Long matches run one at a time, so that they leave CPUs for other clients. Each waiting one
/// blocks a thread.
static LONG_MATCH: Mutex<()> = Mutex::new(());
/// Bounds the long matches that run or wait. Any more get `TRYAGAIN`.
static WAITING_MATCHES: Semaphore = Semaphore::const_new(64);

/// Returns the bytes with which all matching keys begin.
pub fn prefix(pattern: &[u8]) -> &[u8] {
    let end = pattern.iter().position(|byte| b"*?[\\".contains(byte));
    &pattern[..end.unwrap_or(pattern.len())]
}

/// Returns the array of the keys that match, or an error if the pattern takes too many steps.
pub fn filter(pattern: &[u8], entries: Vec<KeyEntry>, account: &Account) -> Result<Frame, Frame> {
    let bytes = entries.iter().map(KeyEntry::size_bytes).sum();
    let _held = account.charge(bytes);
    // A prefix pattern such as `user:*` never counts as a long match, because matching it costs
    // less than reading the keys did.
    let is_long = bytes > INLINE_BYTES_MAX && pattern[prefix(pattern).len()..] != *b"*";
    let _waiting = if is_long {
        let busy = |_| ErrorCode::TryAgain.reply("too many KEYS or SCAN commands are running; retry later");
        Some(WAITING_MATCHES.try_acquire().map_err(busy)?)
    } else {
        None
    };

    offload(bytes > INLINE_BYTES_MAX, || {
        let _turn = if is_long { Some(LONG_MATCH.lock()) } else { None };
        let mut matching = Vec::new();
        for KeyEntry { key, .. } in entries {
            if matches(pattern, &key)
                .ok_or_else(|| Frame::unsupported("the pattern takes too long; use a simpler one"))?
            {
                matching.push(Frame::Bulk(key));
            }
        }
        Ok(Frame::Array(matching))
    })
}

/// Returns whether a key matches, or `None` if that takes too many steps.
pub fn matches(pattern: &[u8], key: &[u8]) -> Option<bool> {
    let mut steps_left = STEPS_PER_BYTE_MAX * key.len().max(KEY_BYTES_MIN);
    let mut in_pattern = 0;
    let mut in_key = 0;
    let mut last_star = None;
    while in_key < key.len() {
        let (is_match, len) = match_element(&pattern[in_pattern..], key[in_key]);
        steps_left = steps_left.checked_sub(len)?;
        if pattern.get(in_pattern) == Some(&b'*') {
            // A star first matches nothing.
            in_pattern += 1;
            last_star = Some(Star { pattern_end: in_pattern, key_end: in_key });
        } else if is_match {
            in_pattern += len;
            in_key += 1;
        } else if let Some(star) = &mut last_star {
            // Backtrack, and let the last star match one more byte.
            star.key_end += 1;
            in_pattern = star.pattern_end;
            in_key = star.key_end;
        } else {
            return Some(false);
        }
    }

    // The key has ended, so only stars may remain.
    let stars = pattern[in_pattern..].iter().take_while(|byte| **byte == b'*').count();
    if stars > steps_left {
        return None;
    }
    Some(in_pattern + stars == pattern.len())
}

/// The offsets after a `*` in the pattern, and after the bytes of the key that it matches so far.
struct Star {
    pattern_end: usize,
    key_end: usize,
}

/// Returns whether the first element of a pattern matches a byte, and the length of the element.
fn match_element(pattern: &[u8], byte: u8) -> (bool, usize) {
    match pattern {
        [] => (false, 0),
        [b'?', ..] => (true, 1),
        [b'\\', escaped, ..] => (*escaped == byte, 2),
        [b'[', rest @ ..] => {
            let (is_negated, rest) = match rest {
                [b'^', rest @ ..] => (true, rest),
                rest => (false, rest),
            };
            let mut at = 0;
            let mut found = false;
            // A `]` in the first position is a member, and does not end the set.
            while at < rest.len() && (rest[at] != b']' || at == 0) {
                let (is_member, len) = match &rest[at..] {
                    [b'\\', escaped, ..] => (*escaped == byte, 2),
                    [first, b'-', last, ..] if *last != b']' => {
                        ((*first.min(last)..=*first.max(last)).contains(&byte), 3)
                    }
                    [single, ..] => (*single == byte, 1),
                    [] => unreachable!("the condition of the loop"),
                };
                found |= is_member;
                at += len;
            }
            // The length covers `[`, any `^`, the members and `]`. A set without an end reaches to
            // the end of the pattern.
            let len = 1 + usize::from(is_negated) + at.min(rest.len()) + 1;
            (found != is_negated, len.min(pattern.len()))
        }
        [literal, ..] => (*literal == byte, 1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_redis() {
        for (pattern, yes, no) in [
            ("user:*", &["user:", "user:1"][..], &["user", "xuser:1"][..]),
            ("h?llo", &["hello", "hallo"], &["hllo", "heello"]),
            ("h[ae]llo", &["hello", "hallo"], &["hillo"]),
            ("h[^e]llo", &["hallo"], &["hello"]),
            ("h[a-c]llo", &["hbllo"], &["hdllo"]),
            ("a\\*b", &["a*b"], &["aab"]),
            ("[a\\]]", &["a", "]"], &["\\", "a]"]),
            ("*a*b", &["ab", "xaxab"], &["aba", ""]),
            ("", &[""], &["a"]),
            ("[a", &["a"], &["b"]),
        ] {
            yes.iter().for_each(|key| assert!(matches(pattern.as_bytes(), key.as_bytes()).unwrap(), "{pattern} {key}"));
            no.iter().for_each(|key| assert!(!matches(pattern.as_bytes(), key.as_bytes()).unwrap(), "{pattern} {key}"));
        }
        assert_eq!((prefix(b"user:*"), prefix(b"a\\*"), prefix(b"abc")), (&b"user:"[..], &b"a"[..], &b"abc"[..]));
        // Matching would take years if each star were tried with each length.
        assert!(!matches("a*".repeat(50).as_bytes(), "a".repeat(49).as_bytes()).unwrap());
    }

    #[test]
    fn pattern_with_too_many_steps_is_rejected() {
        let long = "a".repeat(1000);
        for pattern in [format!("*[^{long}]"), format!("*{long}b"), "*".repeat(1 << 20)] {
            assert_eq!(matches(pattern.as_bytes(), &[b'a'; 4096]), None);
        }
    }
}
