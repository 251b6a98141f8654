//! The leader's task that periodically reads all retained files to detect corruption. It adds a
//! [`Marker::Corrupt`] beside each corrupt file, which the next check of the target then reports.
//! It skips manual backups, which are not part of the schedule's retention.
//!
//! Each file belongs to one of [`ROUNDS`] rounds, chosen by the hash of the file's name. So the
//! reads spread over the interval, and a new leader needs only the number of the next round.

use std::time::Duration;

use futures_util::TryStreamExt;
use raftkv_base::Backoff;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};
use xxhash_rust::xxh3::xxh3_64;

use super::{Leader, Poller, VerifyInterval};
use crate::files::file::{FileCondition, Marker};
use crate::reading::verify;
use crate::storage::room::DiskAmount;
use crate::writing::status::VerificationRound;
use crate::{Damage, Error, FileKind, Identities, ListedFile, Target};

const ROUNDS: u64 = 16;

/// However short the interval is, the leader reads at most 100 files and 16 MiB per second.
const PAUSE_PER_FILE: Duration = Duration::from_millis(10);
const BYTES_PER_SECOND: f64 = (16 << 20) as f64;

/// A failed round starts over, after a delay that doubles between these.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(60);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(6 * 3600);

/// The leader spends about 1 % of its time looking for repaired files.
const REPAIR_PAUSE_FACTOR: u32 = 100;
const REPAIR_PAUSE_MIN: Duration = Duration::from_secs(10);
const REPAIR_PAUSE_MAX: Duration = Duration::from_secs(3600);

pub async fn run(leader: &Leader<'_>) {
    let scheduler = leader.scheduler;
    let pause = || match scheduler.schedule.verify_interval {
        VerifyInterval::Retention => scheduler.policy().retention / ROUNDS as u32,
        VerifyInterval::Every(interval) => interval / ROUNDS as u32,
        VerifyInterval::Never => Duration::MAX,
    };
    if scheduler.schedule.verify_interval == VerifyInterval::Never {
        leader.record.lock().verify_error = None;
        return;
    }

    let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
    let mut poller = Poller::new();
    poller.until(|| leader.record.lock().last.is_some()).await;
    loop {
        let previous = leader.record.lock().round.unwrap_or_default();
        let elapsed = || Duration::from_millis(scheduler.source.clock_millis().saturating_sub(previous.clock_millis));
        poller.until(|| elapsed() >= pause()).await;
        let round =
            VerificationRound { number: (previous.number + 1) % ROUNDS, clock_millis: scheduler.source.clock_millis() };
        match verify_round(leader, Some(round.number)).await {
            Ok(()) => {
                backoff.reset();
                let mut record = leader.record.lock();
                record.round = Some(round);
                record.verify_error = None;
                // The first round has the number 1, so round 0 completes a pass over all files.
                if round.number == 0 {
                    record.verified = Some(leader.now());
                }
            }
            Err(error) => {
                warn!(%error, "cannot verify the backups; retrying");
                let failure = leader.failure(&error);
                leader.record.lock().verify_error = Some(failure);
                sleep(backoff.next_delay().min(pause())).await;
            }
        }
    }
}

/// Rereads the corrupt files periodically, and removes the marker of each repaired file. So an
/// operator only has to put good copies back.
pub async fn watch_repairs(leader: &Leader<'_>) {
    let mut poller = Poller::new();
    loop {
        poller.until(|| leader.record.lock().damaged_files > 0).await;
        let began = Instant::now();
        if let Err(error) = verify_round(leader, None).await {
            warn!(%error, "cannot check whether the damaged backups are repaired; retrying");
        }
        sleep((REPAIR_PAUSE_FACTOR * began.elapsed()).clamp(REPAIR_PAUSE_MIN, REPAIR_PAUSE_MAX)).await;
    }
}

/// Verifies the files that are marked as corrupt, and those of a `round`.
async fn verify_round(leader: &Leader<'_>, round: Option<u64>) -> Result<(), Error> {
    let target = leader.scheduler.target().await?;
    let timeline = leader.record.lock().timeline.clone();
    let mut changes = 0;
    let mut hours = leader.scan(target).hours();
    while let Some(mut files) = hours.try_next().await? {
        files.retain(|file| timeline.includes(&file.name) && is_due(file, round));
        for file in files {
            let was_intact = file.condition == FileCondition::Usable;
            let is_intact = verify_file(leader, target, file).await?;
            if is_intact != was_intact {
                // Each check lists the whole target. So request one only at the first change and
                // after the round. Otherwise a bad disk would cause a listing for each file.
                if changes == 0 {
                    leader.scheduler.needs_check.set();
                }
                changes += 1;
            }
            sleep(PAUSE_PER_FILE + Duration::from_secs_f64(file.size_bytes as f64 / BYTES_PER_SECOND)).await;
        }
    }
    if changes > 1 {
        leader.scheduler.needs_check.set();
    }
    Ok(())
}

fn is_due(file: &ListedFile, round: Option<u64>) -> bool {
    match file.condition {
        FileCondition::Usable => {
            file.name.kind != FileKind::Manual && Some(xxh3_64(file.name.to_string().as_bytes()) % ROUNDS) == round
        }
        FileCondition::Damaged(Damage::Corrupt) => true,
        FileCondition::Damaged(Damage::Missing | Damage::WrongSize)
        | FileCondition::Unfinished
        | FileCondition::Absent => false,
    }
}

/// Reads a file, and adds or removes its `.corrupt` marker. Returns whether the file is intact.
pub async fn verify_file(leader: &Leader<'_>, target: &Target, file: ListedFile) -> Result<bool, Error> {
    // Members have no private keys. The checksum covers the encrypted bytes, so verifying it needs
    // no key.
    let no_decryption_keys = Identities::default();
    let mut damage = verify::find_damage(target, file, &no_decryption_keys).await?;
    if damage != file.damage() {
        // Read the file again, in case the network has corrupted the download.
        damage = verify::find_damage(target, file, &no_decryption_keys).await?;
    }
    let url = target.url_of(file.name);
    match (file.damage(), damage) {
        (None, Some(Damage::Corrupt)) => {
            warn!(url, "marking a backup as corrupt; `raftkv inspect` shows what can still be restored");
            leader.scheduler.check_room(target, DiskAmount { bytes: 0, files: 1 }).await?;
            target.add_marker(file.name, Marker::Corrupt).await?;
        }
        (Some(_), None) => {
            info!(url, "a corrupt backup was repaired");
            target.remove_marker(file.name, Marker::Corrupt).await?;
        }
        // A file that has disappeared may have expired. The next check decides that.
        (None, None | Some(Damage::Missing | Damage::WrongSize)) | (Some(_), Some(_)) => {}
    }
    Ok(damage.is_none())
}
