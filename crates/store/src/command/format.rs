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

/// Returns the newest format that this process can apply.
pub fn newest() -> u8 {
    static ACTS_AS_NEXT_VERSION: LazyLock<bool> = LazyLock::new(|| env::var_os("RAFTKV_TEST_NEXT_FORMAT").is_some());
    if cfg!(debug_assertions) && *ACTS_AS_NEXT_VERSION { FORMAT + 1 } else { FORMAT }
}

/// Returns the oldest format that has all of these commands.
pub fn required_by(commands: &[Command<'_>]) -> u8 {
    if newest() > FORMAT && commands.iter().any(is_test_command) { newest() } else { FORMAT }
}

fn is_test_command(command: &Command<'_>) -> bool {
    let mut operations = command.blocks().iter().flat_map(|block| &block.then);
    operations.any(|op| matches!(op, Op::Put { key, .. } if **key == *b"next-format"))
}
