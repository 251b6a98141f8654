//! `raftkv completions`.

use std::io::{self, Write};

use clap::Args;
use clap_complete::Shell;

use crate::error::{Result, printed};

const EXAMPLES: &str = "\
Examples:
  Complete commands in this bash:
    eval \"$(raftkv completions bash)\"
  Complete commands in this zsh:
    autoload -U compinit && compinit
    eval \"$(raftkv completions zsh)\"";

/// Print a shell completion script
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Completions {
    /// Your shell
    shell: Shell,
}

impl Completions {
    pub fn run(self, mut definition: clap::Command) -> Result<()> {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut definition, "raftkv", &mut script);
        printed(io::stdout().write_all(&script))
    }
}
