//! The command format: the first byte of an encoded envelope.
//!
//! A version that adds a command gives it a new format, which the leader rejects until all members
//! are upgraded. To test that before there is such a version, a debug build acts as one if
//! `RAFTKV_TEST_NEXT_FORMAT` is set. Its new command is a transaction that puts `next-format`.

use std::env;
use std::sync::LazyLock;

use super::{Command, Op};

/// The format of version 0.3. Lower formats were never released.
pub const FORMAT: u8 = 13;

/// The format of version 0.5, which opens and closes leases.
pub const OPEN_LEASES_FORMAT: u8 = 14;

/// Returns the newest format that this process can apply.
pub fn newest() -> u8 {
    static ACTS_AS_NEXT_VERSION: LazyLock<bool> = LazyLock::new(|| env::var_os("RAFTKV_TEST_NEXT_FORMAT").is_some());
    if cfg!(debug_assertions) && *ACTS_AS_NEXT_VERSION { OPEN_LEASES_FORMAT + 1 } else { OPEN_LEASES_FORMAT }
}

/// Returns the oldest format that has all of these commands.
pub fn required_by(commands: &[Command<'_>]) -> u8 {
    if newest() > OPEN_LEASES_FORMAT && commands.iter().any(is_test_command) {
        newest()
    } else if commands.iter().any(|command| matches!(command, Command::OpenLeases { .. } | Command::CloseLeases(_))) {
        OPEN_LEASES_FORMAT
    } else {
        FORMAT
    }
}

fn is_test_command(command: &Command<'_>) -> bool {
    let mut operations = command.blocks().iter().flat_map(|block| &block.then);
    operations.any(|op| matches!(op, Op::Put { key, .. } if **key == *b"next-format"))
}
