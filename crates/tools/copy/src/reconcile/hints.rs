//! Builds the commands that take a change back, ready to be pasted into a shell.

use raftkv_base::message::{is_control, quote};

/// A suggested revert names up to this many keys, and otherwise their common prefix.
const NAMES_MAX: usize = 5;

/// The keys of a suggested `raftkv revert`.
pub struct Selection {
    /// No name, or an empty one, selects the whole store.
    pub names: Vec<String>,
    pub are_prefixes: bool,
}

impl Selection {
    pub fn prefix(prefix: &str) -> Self {
        Selection { names: vec![prefix.to_owned()], are_prefixes: true }
    }

    /// Returns a short selection that contains these keys, which are in key order.
    pub fn covering(keys: &[&[u8]]) -> Self {
        let names = keys.iter().map(|key| Some(typeable(key)).filter(|name| name.len() == key.len()));
        if keys.len() <= NAMES_MAX
            && let Some(names) = names.map(|name| name.map(str::to_owned)).collect()
        {
            return Selection { names, are_prefixes: false };
        }
        let (first, last) = (keys[0], keys[keys.len() - 1]);
        let common = first.iter().zip(last).take_while(|(one, other)| one == other).count();
        Selection::prefix(typeable(&first[..common]))
    }

    /// Returns the advice to revert a selection that may be wider than the keys that it covers.
    ///
    /// A revert takes back every later write in its selection. So the advice says that for a prefix,
    /// and never offers a command for the whole store.
    pub fn advise_revert(&self, revision: u64, flags: &[String]) -> String {
        if self.names.iter().all(String::is_empty) {
            return format!("revert each affected key or prefix to revision {revision}");
        }
        let others = if self.are_prefixes { ", which also reverts all other keys with that prefix" } else { "" };
        format!("run `{}`{others}", self.revert(revision, flags))
    }

    /// Returns the command that reverts the keys to a revision. `flags` are already quoted.
    pub fn revert(&self, revision: u64, flags: &[String]) -> String {
        let flags = String::from_iter(flags.iter().map(|flag| format!(" {flag}")));
        if self.names.iter().all(String::is_empty) {
            return format!("raftkv revert --all --to {revision}{flags}");
        }
        let names = Vec::from_iter(self.names.iter().map(quote)).join(" ");
        let flags = format!("{}--to {revision}{flags}", if self.are_prefixes { "--prefix " } else { "" });
        if self.names.iter().any(|name| name.starts_with('-')) {
            format!("raftkv revert {flags} -- {names}")
        } else {
            format!("raftkv revert {names} {flags}")
        }
    }
}

/// Returns the longest start of a key that is plain text.
fn typeable(key: &[u8]) -> &str {
    let text = key.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    &text[..text.find(is_control).unwrap_or(text.len())]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggested_revert_covers_its_keys() {
        let cases: [(&[&[u8]], &str); 5] = [
            (&[b"a", b"b c"], "a 'b c' --to 7"),
            (&[b"-a"], "--to 7 -- -a"),
            (&[b"k/1", b"k/2", b"k/3", b"k/4", b"k/5", b"k/6"], "k/ --prefix --to 7"),
            (&[b"k/\xff1", b"k/\xff2"], "k/ --prefix --to 7"),
            (&[b"\0", b"a"], "--all --to 7"),
        ];
        for (keys, arguments) in cases {
            assert_eq!(Selection::covering(keys).revert(7, &[]), format!("raftkv revert {arguments}"));
        }
    }
}
