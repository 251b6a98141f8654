//! The command format: the first byte of an encoded envelope.
//!
//! A version that adds a command gives that command a new format number. The leader rejects such
//! commands until all members are upgraded.
//!
//! A client's write carries the format that the cluster uses. The state remembers the highest format
//! that it has applied, and follows the rules of that format. So a format can also change what an
//! old command does, as format 15 does, and all members switch at the same entry.

use super::{AuthChange, Block, Command, LeaseOption, Op};

/// The format of version 0.3. Lower formats were never released.
pub const FORMAT: u8 = 13;

/// The format of version 0.5, which opens and closes leases.
pub const OPEN_LEASES_FORMAT: u8 = 14;

/// The format of version 0.8. From the first envelope in this format on, the store follows two new
/// rules:
///
/// - A key with [`LeaseOption::UnixMillis`] expires by Unix time, and not by the store's clock.
/// - A put without a value shares the bytes of the previous version instead of copying them.
pub const TTL_FORMAT: u8 = 15;

/// The newest format that this version can apply.
pub const NEWEST_FORMAT: u8 = TTL_FORMAT;

/// Returns the oldest format that has all of these commands.
pub fn required_by(commands: &[Command<'_>]) -> u8 {
    commands.iter().map(format_of_command).fold(FORMAT, u8::max)
}

/// Returns whether the effect of any of these commands depends on the state's format.
pub fn depends_on_format(commands: &[Command<'_>]) -> bool {
    let mut ops = commands.iter().flat_map(Command::blocks).flat_map(Block::ops);
    ops.any(|op| matches!(op, Op::Put { value: None, .. } | Op::Put { lease: LeaseOption::UnixMillis(_), .. }))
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
