//! `raftkv man`.

use std::fs;
use std::path::PathBuf;

use clap::Args;

use super::{CommandError, Result};

const EXAMPLES: &str = "\
Examples:
  Install the pages for `man raftkv` and `man raftkv-serve`:
    raftkv man ~/.local/share/man/man1";

/// Write a man page for each command
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Man {
    /// Directory for the pages; it is created if necessary
    dir: PathBuf,
}

impl Man {
    pub fn run(self, definition: clap::Command) -> Result<()> {
        let failed = |error| CommandError::Failed(format!("cannot write to {}: {error}", self.dir.display()));
        fs::create_dir_all(&self.dir).map_err(failed)?;
        clap_mangen::generate_to(definition, &self.dir).map_err(failed)
    }
}
