//! `raftkv unmark`.

use std::path::PathBuf;

use clap::Args;
use raftkv_base::typed_path;
use raftkv_data_dir::member_directory::find_store;
use raftkv_log::{Remedy, offline};

use crate::confirm::Confirmation;
use crate::error::{CommandError, Result, succeed, warn_in_lines};

const EXAMPLES: &str = "\
A member marks its data directory when it learns that the directory is unsafe, and never starts with it again. Clear
the mark only if the member was wrong, or if you have repaired the cause:
  - You have put back the file that was corrupt or missing.
  - You have stopped the other cluster, or a copy of the member that has never served.

A member that votes with an outdated directory can erase acknowledged writes on all members. If in doubt, move the
directory aside instead, and let the member rejoin.

Examples:
  Show the mark, and remove it:
    raftkv inspect /var/lib/raftkv
    raftkv unmark --data-dir /var/lib/raftkv";

/// Let a member start with a data directory that it has marked as unsafe
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Unmark {
    /// The data directory of a stopped member
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,

    #[command(flatten)]
    confirmation: Confirmation,
}

impl Unmark {
    pub fn run(self) -> Result<()> {
        let store = find_store(&self.data_dir).map_err(CommandError::Failed)?;
        let data_dir = typed_path::shown(&self.data_dir);
        let data_dir = data_dir.display();
        let marked = match offline::marked(&store).map_err(CommandError::failed)? {
            // This mark comes from an interrupted operation, such as a restore. The operator must
            // finish the operation instead of clearing the mark.
            Some(marked) if matches!(marked.mark.remedy(), Remedy::Finish(_)) => {
                return Err(CommandError::failed(marked));
            }
            Some(marked) => marked,
            None if self.data_dir.is_dir() => return succeed(format_args!("{data_dir} is not marked as unsafe")),
            None => return Err(CommandError::Failed(format!("{data_dir} does not exist"))),
        };
        warn_in_lines(format_args!("{marked}\nStarting with an outdated directory can lose acknowledged writes."));
        self.confirmation.ask("clearing the unsafe mark")?;
        offline::clear_marks(&store).map_err(CommandError::failed)?;
        succeed(format_args!("cleared the unsafe mark from {data_dir}"))
    }
}
