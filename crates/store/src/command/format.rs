//! The command format: the first byte of an encoded envelope.
//!
//! A version that adds a command gives that command a new format number. The leader rejects such
//! commands until all members are upgraded.
//!
//! To test this before such a version exists, a debug build acts as the next version if
//! `RAFTKV_TEST_NEXT_FORMAT` is set. Its new command is a transaction that puts the key
//! `next-format`.

use std::env;
use std::sync::LazyLock;

use super::{AuthChange, Block, Command, Op};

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
        return newest();
    }
    commands.iter().map(format_of_command).fold(FORMAT, u8::max)
}

/// Returns the format that has introduced a command.
///
/// These matches have no wildcard arm, so that each new variant needs a decision. If a new variant
/// got an old format, the leader would accept it during an upgrade, and the members that are not
/// upgraded yet would stop.
fn format_of_command(command: &Command<'_>) -> u8 {
    match command {
        Command::Txn(_) | Command::Script(_) => {
            command.blocks().iter().flat_map(Block::ops).map(format_of_op).fold(FORMAT, u8::max)
        }
        Command::Put { .. }
        | Command::Compact { .. }
        | Command::Grant { .. }
        | Command::Revoke { .. }
        | Command::Renew { .. }
        | Command::Settings { .. }
        | Command::Alarm { .. }
        | Command::IssueToken(_)
        | Command::RenewTokens(_)
        | Command::RecordBackup { .. }
        | Command::RevokeToken(_) => FORMAT,
        Command::Auth(change) => format_of_auth_change(change),
        Command::OpenLeases { .. } | Command::CloseLeases(_) => OPEN_LEASES_FORMAT,
    }
}

fn format_of_op(op: &Op<'_>) -> u8 {
    match op {
        Op::Put { .. }
        | Op::Delete { .. }
        | Op::Get(_)
        | Op::Add { .. }
        | Op::Append { .. }
        | Op::Txn(_)
        | Op::Step(_) => FORMAT,
    }
}

fn format_of_auth_change(change: &AuthChange) -> u8 {
    match change {
        AuthChange::Bootstrap
        | AuthChange::Enable
        | AuthChange::Disable
        | AuthChange::AddUser { .. }
        | AuthChange::DeleteUser { .. }
        | AuthChange::SetPassword { .. }
        | AuthChange::GrantRole { .. }
        | AuthChange::RevokeRole { .. }
        | AuthChange::AddRole { .. }
        | AuthChange::DeleteRole { .. }
        | AuthChange::GrantPermission { .. }
        | AuthChange::RevokePermission { .. } => FORMAT,
    }
}

fn is_test_command(command: &Command<'_>) -> bool {
    let mut operations = command.blocks().iter().flat_map(|block| &block.then);
    operations.any(|op| matches!(op, Op::Put { key, .. } if **key == *b"next-format"))
}
