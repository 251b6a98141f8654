//! Many writes at once, in their order.

use super::writes::unexpected;
use super::{Error, Result, Revisioned, Session};
use crate::command::{Block, Command};
use crate::store::{CommandResult, Done, OpResult, TxnResult};

/// A write of a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Write<'a> {
    Put { key: &'a [u8], value: &'a [u8] },
    Txn(Vec<Block<'a>>),
}

impl<'a> Write<'a> {
    fn command(self) -> Command<'a> {
        match self {
            Write::Put { key, value } => Command::Put { key, value },
            Write::Txn(blocks) => Command::Txn(blocks),
        }
    }
}

impl Session<'_> {
    /// Runs writes one after the other. Each succeeds or fails alone, at a revision of its own.
    ///
    /// They are one command of the log, so a retry cannot change their order. If that command
    /// fails, none of them was applied, or the outcome of all is unknown.
    pub async fn write_all(&self, writes: Vec<Write<'_>>) -> Result<Vec<std::result::Result<TxnResult, Error>>> {
        // A full store still takes deletions.
        let mut commands: Vec<_> = writes.into_iter().map(Write::command).collect();
        let is_refused: Vec<_> = commands.iter().map(|command| self.service.quota.rejects(command)).collect();
        let mut refused = is_refused.iter();
        commands.retain(|_| refused.next() == Some(&false));
        let Revisioned { header, value } = match commands.len() {
            0 => Revisioned { header: self.service.position(), value: Vec::new() },
            1 => match self.write(commands.remove(0), None).await {
                Ok(Revisioned { header, value }) => Revisioned { header, value: vec![Ok(value)] },
                Err(Revisioned { header, value: Error::Apply(refused) }) => {
                    Revisioned { header, value: vec![Err(refused)] }
                }
                Err(error) => return Err(error),
            },
            _ => {
                let encoded: Option<Vec<_>> = commands.iter().map(Command::encode).collect();
                let encoded = encoded.ok_or_else(|| self.reject(Error::TxnTooLarge))?;
                let many = encoded.iter().map(|command| serde_bytes::Bytes::new(command)).collect();
                self.write(Command::Batch(many), None).await?.map(|done| match done {
                    Done::Batch(answers) => answers.into_iter().map(|CommandResult { result, .. }| result).collect(),
                    other => unexpected(&other),
                })
            }
        };
        let answer = |done| match done {
            Done::Put => TxnResult { succeeded: true, results: vec![OpResult::Put { prev: None }] },
            Done::Txn(answer) => answer,
            other => unexpected(&other),
        };
        let mut applied = value.into_iter();
        let outcomes = is_refused.into_iter().map(|is_refused| match is_refused {
            true => Err(Error::StoreFull),
            false => applied.next().expect("each command has an answer").map(answer).map_err(Error::from),
        });
        let outcomes: Vec<_> = outcomes.collect();
        self.note_deletions(header, outcomes.iter().flatten().flat_map(|answer| &answer.results));
        Ok(Revisioned { header, value: outcomes })
    }

    /// Returns why a write is never accepted, whatever the state is.
    pub fn check(&self, write: &Write<'_>) -> std::result::Result<(), Error> {
        match write {
            Write::Put { key, value } => super::writes::check_key(key).and_then(|()| self.service.check_value(value)),
            Write::Txn(blocks) => self.service.check_txn(blocks),
        }
    }
}
