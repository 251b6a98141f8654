//! The job that reads retained files again to detect corruption. It adds a [`Marker::Corrupt`]
//! beside each corrupt file, which the next check of the target then reports, and removes the
//! marker of a repaired file. It skips manual backups, which are not part of the retention.

use std::time::Duration;

use futures_util::{Stream, StreamExt, TryStreamExt};
use tokio::time::sleep;
use tracing::{info, warn};
use xxhash_rust::xxh3::xxh3_64;

use super::jobs::Event;
use super::leader::Leader;
use super::planner::ROUNDS;
use crate::files::file::{FileCondition, Marker};
use crate::listing::timeline::Timeline;
use crate::reading::verify;
use crate::storage::room::DiskAmount;
use crate::{Damage, Error, FileKind, Identities, ListedFile, Target};

/// However short the interval is, the leader reads at most 100 files and 16 MiB per second.
const PAUSE_PER_FILE: Duration = Duration::from_millis(10);
const BYTES_PER_SECOND: f64 = (16 << 20) as f64;

/// Verifies the files that are marked as corrupt, and those of a `round`. The hash of a file's name
/// determines its round.
pub fn verify(leader: &Leader<'_>, timeline: Timeline, round: Option<u64>) -> impl Stream<Item = Event> {
    let events = async_stream::try_stream! {
        let target = leader.scheduler.target().await?;
        let mut changes = 0;
        let mut hours = leader.scan(target).hours();
        while let Some(mut files) = hours.try_next().await? {
            files.retain(|file| timeline.includes(&file.name) && is_due(file, round));
            for file in files {
                let was_intact = file.condition == FileCondition::Usable;
                if verify_file(leader, target, file).await? != was_intact {
                    // Each event causes a listing of the whole target. So report only the first
                    // change at once, and all others after the round.
                    if changes == 0 {
                        yield Event::ConditionChanged;
                    }
                    changes += 1;
                }
                sleep(PAUSE_PER_FILE + Duration::from_secs_f64(file.size_bytes as f64 / BYTES_PER_SECOND)).await;
            }
        }
        if changes > 1 {
            yield Event::ConditionChanged;
        }
        yield Event::Verified(Ok(()));
    };
    events.map(|event| {
        leader.report("cannot verify the backups", event).unwrap_or_else(|failure| Event::Verified(Err(failure)))
    })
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
