//! What the commands that write files share: the flag `--mode`, and the warnings.

use clap::Args;

use crate::error::warn;
use crate::files::Notice;
use crate::files::mirror::Mirror;
use crate::files::mode::Mode;
use crate::printer::escape_line;

#[derive(Debug, Clone, Copy, Args)]
pub struct ModeFlag {
    /// The octal mode of the files, regardless of the umask. 640 lets the group read them
    ///
    /// An executable file gets x wherever the mode has r.
    #[arg(long, value_name = "MODE", default_value = "600", requires = "files")]
    pub mode: Mode,
}

/// Prints what a mirror has noticed since the last call.
pub fn print_notices(mirror: &mut Mirror) {
    for notice in mirror.take_notices() {
        let text = match notice {
            Notice::Skipped(key, why) => format!("skipping the key \"{}\", because {why}", escape_line(&key)),
            Notice::Edited(path) => {
                format!("discarding another program's changes to the file \"{}\"", escape_line(path.as_bytes()))
            }
            Notice::Missing(path) => format!("restoring the missing file \"{}\"", escape_line(path.as_bytes())),
            Notice::Recovered => "the last update was interrupted; the previous files are back".to_owned(),
        };
        warn(format_args!("warning: {text}"));
    }
}
