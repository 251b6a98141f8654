//! Runs a `DEL` with more keys or bytes than a transaction can have, as several transactions.
//!
//! Such a deletion is not atomic. It is supported because cache libraries clear a cache with `KEYS`
//! and a single `DEL`, however many keys there are.

use bytes::Bytes;
use raftkv_store::command::Command;
use raftkv_store::{Block, Error, KeyRange, OPS_MAX, Requirement, Session, check_key, fits_log_entry};
use tracing::info;

use super::commands::keys::deleted_count;
use super::commands::{CommandSpec, Flag};
use super::database::Database;
use super::resp::Frame;
use super::step::delete;

/// Keys per transaction. Even the longest keys fit into a log entry.
const BATCH_KEYS: usize = 1000;

/// Returns whether a command is a deletion that does not fit into one transaction.
pub fn is_needed(command: &CommandSpec, arguments: &[Bytes], database: Database) -> bool {
    let keys = &arguments[1..];
    if !command.has(Flag::DeletesKeys) || keys.len() <= BATCH_KEYS {
        return false;
    }
    // Check the exact size, so that every deletion that fits into one transaction stays atomic.
    keys.len() > OPS_MAX
        || command.step(arguments, database).is_ok_and(|step| !fits_log_entry(&Command::Txn(vec![step.block])))
}

/// Deletes the keys, and returns how many existed. Nothing is deleted if a key is invalid or
/// forbidden. A failure after the first batch is reported as [`Error::Unknown`], because some keys
/// may already be deleted.
pub async fn run(kv: &Session<'_>, database: Database, keys: &[Bytes]) -> Result<Frame, Error> {
    let prefix = match database.prefix() {
        Ok(prefix) => prefix,
        Err(error) => return Ok(error),
    };
    for key in keys {
        let key = prefix.key(key);
        check_key(&key)?;
        kv.authorize(Requirement::Write(&KeyRange::One(key.into()))).await?;
        tokio::task::consume_budget().await;
    }

    let mut deleted = 0;
    for (nth, batch) in keys.chunks(BATCH_KEYS).enumerate() {
        let stored_keys: Vec<_> = batch.iter().map(|key| prefix.key(key)).collect();
        let then = stored_keys.iter().map(|key| delete(key, false)).collect();
        match kv.transact(vec![Block { then, ..Block::default() }], None).await.map_err(Error::from) {
            Ok(result) => deleted += deleted_count(&result.value),
            Err(error) if nth == 0 => return Err(error),
            Err(error) => {
                info!(
                    %error,
                    "a Redis client's DEL stopped after {} of {} keys; the rest may still exist",
                    nth * BATCH_KEYS,
                    keys.len()
                );
                return Err(Error::Unknown);
            }
        }
    }
    Ok(Frame::Integer(deleted))
}

#[cfg(test)]
mod tests {
    use raftkv_store::testing::{Member, caller};

    use crate::testing::run_pipeline;

    #[tokio::test(start_paused = true)]
    async fn failure_after_the_first_batch_is_unknown() {
        let del = format!("DEL{}", " k".repeat(10_001));
        let commands = [del.as_str()];
        for (committed_batches, expected) in [(0, "-TRYAGAIN "), (1, "-UNKNOWN "), (11, ":0")] {
            let mut member = Member::start();
            let client = run_pipeline(member.service.clone(), caller(), &commands);
            let mut requests = 0;
            let reply = member.serve(client, |member, request| {
                requests += 1;
                // The first request is the read barrier.
                if requests <= 1 + committed_batches {
                    member.commit(request);
                } else {
                    member.reject_for_full_disk(request);
                }
            });
            let reply = reply.await;
            assert!(reply.starts_with(expected), "{reply}");
        }
    }
}
