//! The key or command of a request, as the log and the table of clients show it.
//!
//! Only a few requests are ever shown. So a `Subject` only refers to data that the request already
//! has, and the key is extracted on demand.

use std::borrow::Cow;

use bytes::Bytes;
use hyper::Uri;

/// The log shows at most this much of a key.
const LOGGED_BYTES_MAX: usize = 64;

/// Returns the name of a Redis command and its first key. The key is empty if the command has none.
type DescribeCommand = fn(&[Bytes]) -> (&'static str, &[u8]);

/// Where to find the first key or the prefix of a request.
#[derive(Debug)]
pub enum Subject<'a> {
    None,
    Key(Bytes),
    /// The target of an HTTP request, and a function that extracts the key from it. The key is
    /// empty if the request has none.
    Target(&'a Uri, fn(&Uri) -> Vec<u8>),
    /// The arguments of a Redis command.
    Command(&'a [Bytes], DescribeCommand),
}

impl Subject<'_> {
    /// Returns the name of the request and its key, which is empty if the request has no key. The
    /// name is `operation`, unless the protocol has a more specific name.
    pub(super) fn describe(&self, operation: &'static str) -> (&'static str, Cow<'_, [u8]>) {
        match self {
            Subject::None => (operation, Cow::default()),
            Subject::Key(key) => (operation, Cow::Borrowed(&key[..])),
            Subject::Target(uri, key) => (operation, Cow::Owned(key(uri))),
            Subject::Command(arguments, describe) => {
                let (name, key) = describe(arguments);
                (name, Cow::Borrowed(key))
            }
        }
    }
}

/// Returns the part of a key that the log may show, followed by `*` if there is more.
///
/// Keys often contain session IDs and tokens, which must not be logged. So this keeps only the
/// first segment, or the first two after a leading slash. A segment is shown only if it ends with
/// `/` or `:`, because the last segment is usually the ID.
pub(super) fn redact(key: &[u8]) -> String {
    let separators_max = if key.starts_with(b"/") { 3 } else { 1 };
    let separators = (0..key.len().min(LOGGED_BYTES_MAX)).filter(|index| matches!(key[*index], b'/' | b':'));
    let shown = separators.take(separators_max).last().map_or(0, |index| index + 1);
    format!("{}{}", key[..shown].escape_ascii(), if shown < key.len() { "*" } else { "" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_shows_only_the_leading_segments() {
        for (key, shown) in [
            ("orders/17/items", "orders/*"),
            ("session:f00d", "session:*"),
            ("pods/", "pods/"),
            ("/registry/pods/default/web", "/registry/pods/*"),
            ("/sessions/f00d", "/sessions/*"),
            ("/f00d", "/*"),
            ("f00d", "*"),
            (":1:f00d", ":*"),
            ("a\n\"b/c", r#"a\n\"b/*"#),
            (&format!("{}/a", "x".repeat(64)), "*"),
            ("", ""),
        ] {
            assert_eq!(redact(key.as_bytes()), shown);
        }
    }
}
