//! The flags that `revert`, `import` and `undo` share.

use clap::Args;
use raftkv_base::counted;
use raftkv_base::message::{escape_line, flag_with_value};
use raftkv_store::undo::{Counts, Leased};

use super::report::{Detail, Preview};
use crate::confirm::Confirmation;
use crate::error::{CommandError, Result, warn};
use crate::printer::Printer;

#[derive(Debug, Args)]
pub struct ReconcileOptions {
    /// Show the differences, and change nothing
    #[arg(long)]
    pub(super) dry_run: bool,

    /// Print the values that differ. This is the default in a dry run and on a terminal, except with
    /// `import --files`
    #[arg(long)]
    diff: bool,

    /// Print only the sizes of the values, which may be secrets
    #[arg(long, conflicts_with = "diff")]
    no_diff: bool,

    /// Also change keys that have a lease or a TTL in the source or the cluster. This can break
    /// locks
    ///
    /// With `revert` and `import`, a key from the source keeps the lease that it has in the
    /// cluster. Without one, it never expires. `undo` attaches a key to its earlier lease.
    #[arg(long)]
    pub(super) include_leased: bool,

    /// Leave out all keys that have a lease or a TTL in the source or the cluster
    #[arg(long, conflicts_with = "include_leased")]
    pub(super) exclude_leased: bool,

    /// Skip this key, given by its name or as the --dry-run output spells it. Can be repeated
    #[arg(long, value_name = "KEY")]
    pub(super) exclude: Vec<String>,

    #[command(flatten)]
    pub confirmation: Confirmation,

    #[arg(skip)]
    are_files: bool,
}

impl ReconcileOptions {
    /// Treats the keys as files. `--exclude` can then name a directory, and only `--diff` shows their
    /// contents, because a tree often has private keys.
    pub fn use_for_files(&mut self) {
        self.are_files = true;
    }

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

    pub(super) fn preview(&self, out: &Printer) -> Preview {
        let detail = if self.diff {
            Detail::Values
        } else if !self.dry_run && !out.is_terminal() {
            // Values stay out of the log of a script, because they may be secrets.
            Detail::Names
        } else if self.no_diff || self.are_files {
            Detail::Sizes
        } else {
            Detail::Values
        };
        Preview { is_dry_run: self.dry_run, detail }
    }

    /// Returns the flags that decide which keys are written, for a suggested command.
    pub fn selecting_flags(&self) -> Vec<String> {
        let leased = [(self.include_leased, "--include-leased"), (self.exclude_leased, "--exclude-leased")];
        let leased = leased.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag.to_owned());
        leased.chain(self.exclude.iter().map(|name| flag_with_value("--exclude", name))).collect()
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
    pub(super) fn check_excludes<'k>(&self, keys: impl Iterator<Item = &'k [u8]> + Clone) -> Result<()> {
        for name in self.exclude.iter().filter(|name| name.ends_with(['/', '*'])) {
            let prefix = name.trim_end_matches('*');
            let is_key = keys.clone().any(|key| self.selects(name, key));
            let is_prefix =
                keys.clone().any(|key| key.starts_with(prefix.as_bytes()) || escape_line(key).starts_with(prefix));
            if is_prefix && !is_key {
                return Err(CommandError::Usage(format!("--exclude {name} cannot be a prefix; list each key")));
            }
        }
        for name in self.exclude.iter().filter(|name| !keys.clone().any(|key| self.selects(name, key))) {
            warn(format_args!("warning: --exclude {name:?} matches no key that this command would change"));
        }
        Ok(())
    }

    /// Asks the user to confirm these writes.
    pub(super) fn confirm(&self, Counts { created, updated, deleted, .. }: Counts) -> Result<()> {
        self.confirmation
            .ask(&format!("creating {created}, updating {updated} and deleting {}", counted(deleted, "key")))
    }
}

/// Returns whether `name` is the key itself, or its escaped form.
fn is_name_of(name: &str, key: &[u8]) -> bool {
    name.as_bytes() == key || (name.contains('\\') && name == escape_line(key))
}
