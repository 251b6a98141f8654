//! The flag `--mode` of the commands that write files.

use clap::Args;
use raftkv_copy::files::mode::Mode;

#[derive(Debug, Clone, Copy, Args)]
pub struct ModeFlag {
    /// The octal mode of the files, regardless of the umask. 640 lets the group read them
    ///
    /// An executable file gets x wherever the mode has r.
    #[arg(long, value_name = "MODE", default_value = "600", requires = "files")]
    pub mode: Mode,
}
