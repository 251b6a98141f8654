//! The path of an endpoint, with placeholders.
//!
//! `{name}` matches one segment. `{*name}` matches the rest of the path, with its slashes, and must
//! be the only placeholder. Both also match an empty text, so that the handler can explain the error.

use std::iter::zip;

pub struct Pattern {
    /// The text before the first placeholder. Comparing it rules out most paths.
    prefix: &'static str,
    /// The text from the first placeholder on.
    rest: &'static str,
}

impl Pattern {
    pub const fn new(text: &'static str) -> Self {
        let mut length = 0;
        while length < text.len() && text.as_bytes()[length] != b'{' {
            length += 1;
        }
        let (prefix, rest) = text.split_at(length);
        Pattern { prefix, rest }
    }

    pub fn matches(&self, path: &str) -> bool {
        if self.rest.is_empty() {
            return path == self.prefix;
        }
        path.strip_prefix(self.prefix).is_some_and(|rest| self.takes_rest() || self.matches_segments(rest))
    }

    fn takes_rest(&self) -> bool {
        self.rest.starts_with("{*")
    }

    fn matches_segments(&self, rest: &str) -> bool {
        let (wanted, given) = (self.rest.split('/'), rest.split('/'));
        wanted.clone().count() == given.clone().count()
            && zip(wanted, given).all(|(wanted, given)| wanted.starts_with('{') || wanted == given)
    }

    /// Returns the undecoded part of a matching path that `{*name}` stands for.
    pub fn rest<'p>(&self, path: &'p str) -> &'p str {
        &path[self.prefix.len()..]
    }

    /// Returns the undecoded part of a matching path that the placeholder `name` stands for.
    pub fn argument<'p>(&self, path: &'p str, name: &str) -> Option<&'p str> {
        let is_named = |wanted: &str| wanted.starts_with('{') && wanted.trim_matches(['{', '*', '}']) == name;
        let rest = self.rest(path);
        let (_, segment) = zip(self.rest.split('/'), rest.split('/')).find(|(wanted, _)| is_named(wanted))?;
        Some(if self.takes_rest() { rest } else { segment })
    }

    #[cfg(test)]
    pub fn text(&self) -> String {
        [self.prefix, self.rest].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholder_matches_a_segment_or_the_rest() {
        for (pattern, path, argument) in [
            ("/a/{x}", "/a/1", Some("1")),
            ("/a/{x}", "/a/", Some("")),
            ("/a/{x}", "/a", None),
            ("/a/{x}", "/a/1/", None),
            ("/a/{y}/x/{x}", "/a/1/x/2%2F", Some("2%2F")),
            ("/a/{y}/x/{x}", "/a/1/z/2", None),
            ("/a/{*x}", "/a/1//2", Some("1//2")),
            ("/a", "/ab", None),
        ] {
            let pattern = Pattern::new(pattern);
            assert_eq!(pattern.matches(path).then(|| pattern.argument(path, "x").unwrap()), argument, "{path}");
        }
    }
}
