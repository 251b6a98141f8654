//! What a program works on. A program is a command that calls other commands.

use bytes::Bytes;
use raftkv_kv::TxnContext;

use super::database::Database;
use super::resp::Frame;
use super::scripts::Scripts;

/// Runs a command. If it returns `Err`, its writes are discarded.
pub type Program = fn(&mut Context<'_, '_>, &[Bytes]) -> Result<Frame, Frame>;

/// Looks up a command in the command table and runs it. The flag says whether it may write.
pub type Dispatch = fn(&mut Context<'_, '_>, &[Bytes], bool) -> Result<Frame, Frame>;

pub struct Context<'c, 'w> {
    pub txn: &'c mut TxnContext<'w>,
    pub database: Database,
    pub scripts: &'c Scripts,
    pub dispatch: Dispatch,
}

impl Context<'_, '_> {
    /// Runs a command. If it fails, it has changed nothing.
    pub fn call(&mut self, arguments: &[&[u8]]) -> Result<Frame, Frame> {
        let arguments: Vec<_> = arguments.iter().map(|argument| Bytes::copy_from_slice(argument)).collect();
        (self.dispatch)(self, &arguments, true)
    }

    /// Runs `part`, and discards its writes if it fails.
    pub fn atomically<T>(&mut self, part: impl FnOnce(&mut Context<'_, '_>) -> Result<T, Frame>) -> Result<T, Frame> {
        let (database, scripts, dispatch) = (self.database, self.scripts, self.dispatch);
        self.txn.atomically(|txn| part(&mut Context { txn, database, scripts, dispatch }))
    }
}
