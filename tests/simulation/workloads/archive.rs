//! Archives the journal at whichever member leads, and restores random revisions from the archive.
//! Each result must equal the model.

use std::collections::BTreeMap;
use std::time::Duration;

use fastrand::Rng;
use raftkv_store::state::{State, read_snapshot, write_snapshot};
use raftkv_store::{JournalChange, JournalPosition, Moment, Service};
use tokio::time::{sleep, timeout};

use crate::workloads::operations::{CLIENT_TIMEOUT, service};
use crate::world::faults::pick;
use crate::world::{Millis, Shared, lock};

/// The files that a target would have.
#[derive(Default)]
struct Archive {
    /// The restored state at the end of each file, by the hash of the log and the offset.
    states: BTreeMap<(u64, u64), State>,
}

/// Starts the archiver. It stops at the time `until`.
pub fn start(world: &Shared, until: Millis) {
    let (world, mut rng) = (world.clone(), lock(world).rng.fork());
    tokio::spawn(async move {
        let mut archive = Archive::default();
        while let Some(service) = service(&world, until, &mut rng).await {
            // This member may have been deposed without knowing it.
            if service.leadership().leader == Some(service.id()) {
                timeout(CLIENT_TIMEOUT, archive.upload(&world, &service, &mut rng)).await.ok();
            }
            sleep(Duration::from_millis(rng.u64(1..600))).await;
        }
    });
}

impl Archive {
    async fn upload(&mut self, world: &Shared, service: &Service, rng: &mut Rng) {
        let term = service.leadership().term;
        let Some(state) = service.state() else { return };
        let (journal, id) = (state.journal(), |position: JournalPosition| (position.log_hash, position.offset));
        let change = match self.states.get(&id(journal.start())) {
            _ if journal.size_bytes() == 0 && !journal.is_recording() => {
                JournalChange::Reset { bytes_max: pick(rng, &[4000, 1 << 20]) }
            }
            Some(_) if journal.size_bytes() == 0 => return,
            Some(base) => {
                let restore = |until: Option<Moment>| {
                    let (mut state, records) = (base.clone(), Vec::from_iter(journal.blocks()).concat());
                    let replayed =
                        state.replay([journal.start(), journal.end()], &records, until, &|_| false, &mut drop);
                    let mut world = lock(world);
                    let expected = world.oracle.model().all_at(state.revision());
                    let is_exact = until.is_none_or(|until| until == Moment::Revision(state.revision()))
                        && state.iter().map(|(key, found)| (key.to_vec(), found)).eq(expected);
                    if replayed.is_err() || !is_exact {
                        world.oracle.fail(format!("a restore to {until:?} differs from the model: {replayed:?}"));
                    }
                    state
                };
                restore(Some(Moment::Revision(rng.u64(journal.start().revision..=journal.end().revision))));
                let restored = restore(None);
                self.states.insert(id(journal.end()), restored);
                JournalChange::Release(journal.end())
            }
            // The journal has just started. If it has stopped again, no backup fits its end.
            None => {
                if journal.is_recording() {
                    self.states.insert(id(journal.end()), back_up(&state));
                }
                JournalChange::Release(journal.end())
            }
        };
        drop(state);
        // If this fails, the next leader uploads the same records again.
        service.backup_source().replicate(term, "", change).await.ok();
    }
}

/// Returns the content of a backup file. Unlike a clone, it does not count as a reader of the
/// member's state, for which a snapshot would wait.
fn back_up(state: &State) -> State {
    let mut file = Vec::new();
    write_snapshot(&state.for_backup(), &mut file).expect("the state is sound");
    read_snapshot(&file[..]).expect("the file is new")
}
