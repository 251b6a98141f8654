//! The options that `revert`, `import` and `undo` share.

use raftkv_base::message::{escape_line, flag_with_value};
use raftkv_store::undo::Leased;

use crate::error::{CopyError, Result};
use crate::observer::Observer;

/// Which differences a command writes.
#[derive(Debug, Default)]
pub struct ReconcileOptions {
    /// Whether the command only reports the differences.
    pub dry_run: bool,
    /// Whether keys with a lease or a TTL are changed, too.
    pub include_leased: bool,
    /// Whether the command succeeds although it skips those keys.
    pub exclude_leased: bool,
    /// The names of the keys to skip, which may be escaped.
    pub exclude: Vec<String>,
    /// Whether the keys are files. A name in `exclude` can then be a directory.
    pub are_files: bool,
    /// The quoted flags with which a suggested command reaches the same cluster as the same user.
    pub connection_flags: Vec<String>,
}

impl ReconcileOptions {
    pub fn excludes(&self, key: &[u8]) -> bool {
        self.exclude.iter().any(|name| self.selects(name, key))
    }

    fn selects(&self, name: &str, key: &[u8]) -> bool {
        if !self.are_files {
            return is_name_of(name, key);
        }
        let mut ends = (0..=key.len()).filter(|end| key.get(*end).is_none_or(|byte| *byte == b'/'));
        is_name_of(name, key) || ends.any(|end| is_name_of(name.trim_end_matches('/'), &key[..end]))
    }

    /// Returns the flags with which a suggested command writes the same keys of the same cluster.
    pub fn suggested_flags(&self) -> Vec<String> {
        let leased = [(self.include_leased, "--include-leased"), (self.exclude_leased, "--exclude-leased")];
        let leased = leased.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag.to_owned());
        let excluded = self.exclude.iter().map(|name| flag_with_value("--exclude", name));
        leased.chain(excluded).chain(self.connection_flags.iter().cloned()).collect()
    }

    pub(super) fn leased(&self) -> Leased {
        match (self.include_leased, self.exclude_leased) {
            (true, _) => Leased::Include,
            (false, true) => Leased::Exclude,
            (false, false) => Leased::Refuse,
        }
    }

    /// Fails if an `--exclude` is not one of `keys`, and looks like a prefix of some. Warns about
    /// any other name that matches nothing, which may be a typo.
    pub(super) fn check_excludes<'k>(
        &self,
        keys: impl Iterator<Item = &'k [u8]> + Clone,
        observer: Observer,
    ) -> Result<()> {
        for name in self.exclude.iter().filter(|name| name.ends_with(['/', '*'])) {
            let prefix = name.trim_end_matches('*');
            let is_key = keys.clone().any(|key| self.selects(name, key));
            let is_prefix =
                keys.clone().any(|key| key.starts_with(prefix.as_bytes()) || escape_line(key).starts_with(prefix));
            if is_prefix && !is_key {
                return Err(CopyError::Usage(format!("--exclude {name} cannot be a prefix; list each key")));
            }
        }
        for name in self.exclude.iter().filter(|name| !keys.clone().any(|key| self.selects(name, key))) {
            observer.warn(format_args!("warning: --exclude {name:?} matches no key that this command would change"));
        }
        Ok(())
    }
}

/// Returns whether `name` is the key itself, or its escaped form.
fn is_name_of(name: &str, key: &[u8]) -> bool {
    name.as_bytes() == key || (name.contains('\\') && name == escape_line(key))
}
