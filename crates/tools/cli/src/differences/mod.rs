//! What `revert`, `import` and `undo` share: their flags, their preview and their question.

mod report;
mod value_diff;

use clap::Args;
use raftkv_base::counted;
use raftkv_copy::reconcile::{ReconcileOptions, Report};
use raftkv_store::undo::Counts;

use self::report::PrintedReport;
use self::value_diff::Detail;
use crate::confirm::Confirmation;
use crate::error::Result;
use crate::printer::Printer;

#[derive(Debug, Args)]
pub struct DifferenceArgs {
    /// Show the differences, and change nothing
    #[arg(long)]
    dry_run: bool,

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
    include_leased: bool,

    /// Leave out all keys that have a lease or a TTL in the source or the cluster
    #[arg(long, conflicts_with = "include_leased")]
    exclude_leased: bool,

    /// Skip this key, given by its name or as the --dry-run output spells it. Can be repeated
    #[arg(long, value_name = "KEY")]
    exclude: Vec<String>,

    #[command(flatten)]
    pub confirmation: Confirmation,

    #[arg(skip)]
    are_files: bool,
    #[arg(skip)]
    pub connection_flags: Vec<String>,
}

impl DifferenceArgs {
    /// Treats the keys as files. `--exclude` can then name a directory, and only `--diff` shows their
    /// contents, because a tree often has private keys.
    pub fn use_for_files(&mut self) {
        self.are_files = true;
    }

    pub fn options(&self) -> ReconcileOptions {
        let DifferenceArgs { dry_run, include_leased, exclude_leased, are_files, .. } = *self;
        let (exclude, connection_flags) = (self.exclude.clone(), self.connection_flags.clone());
        ReconcileOptions { dry_run, include_leased, exclude_leased, exclude, are_files, connection_flags }
    }

    /// Returns a report that prints the differences to `out`.
    pub fn report<'a>(&self, out: &'a mut Printer) -> impl Report + use<'a> {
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
        PrintedReport { out, is_dry_run: self.dry_run, detail }
    }

    /// Asks the user to confirm these writes.
    pub fn confirm(&self, Counts { created, updated, deleted, .. }: Counts) -> Result<()> {
        self.confirmation
            .ask(&format!("creating {created}, updating {updated} and deleting {}", counted(deleted, "key")))
    }
}
