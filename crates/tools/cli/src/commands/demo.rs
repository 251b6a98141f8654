//! `raftkv demo`.

use clap::Args;
use raftkv_demo::language::COMMANDS;

use super::{CommandError, Result};
use crate::client::block_on;

/// Start a temporary cluster of three members on this machine, and break it
///
/// It starts with sample keys, Redis ports, and a web console that shows the log of each member.
/// It then reads commands from stdin. It needs no root privileges.
#[derive(Debug, Args)]
#[command(after_help = COMMANDS)]
pub struct Demo {}

impl Demo {
    pub fn run(self) -> Result<()> {
        let demo = async { raftkv_demo::run().await.map_err(CommandError::failed) };
        block_on(demo).map_err(CommandError::failed)
    }
}
