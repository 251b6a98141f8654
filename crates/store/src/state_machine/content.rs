//! What a store holds: its state, or only some metadata while a snapshot replaces that state.
//!
//! A member has enough memory for only one state. So it frees the old state before it loads a
//! snapshot from the leader. During the load, the member has no [`State`] at all, so no reader can
//! mistake the store for an empty store. The member keeps the old users and roles, so
//! authentication still works, as on any lagging member.

use std::sync::Arc;
use std::time::Duration;

use raftkv_base::blocking;
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::copies::SnapshotCopies;
use crate::state::{Auth, State, Summary};

/// How long loading a snapshot waits for the long reads and scripts that still use the old state.
/// Those have their own limits, but a script can get stuck.
const READERS_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

#[derive(Debug, Clone)]
#[expect(clippy::large_enum_variant, reason = "a member has one, and it is nearly always loaded")]
pub enum Content {
    Loaded(State),
    /// A snapshot is being loaded. The fields are kept from the old state.
    Loading {
        summary: Summary,
        auth: Auth,
        backup_record: String,
    },
}

impl Content {
    pub fn loaded_mut(&mut self) -> Result<&mut State, Loading> {
        match self {
            Content::Loaded(state) => Ok(state),
            Content::Loading { .. } => Err(Loading),
        }
    }

    /// Returns what remains of `state` while a snapshot loads.
    pub fn loading(state: &State) -> Self {
        let backup_record = state.backup_record().to_owned();
        Content::Loading { summary: state.summary(), auth: state.auth().clone(), backup_record }
    }
}

/// The member has no state, because it is loading a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Loading;

/// Frees a state, aborts its snapshots and backups, and waits until its last reader has finished.
pub async fn free(state: State, copies: Arc<SnapshotCopies>) {
    let readers = blocking::run(move || {
        while !copies.is_empty() {
            copies.abort_oldest("this member has fallen behind and is loading a snapshot from the leader");
        }
        state.free()
    })
    .await;

    let deadline = Instant::now() + READERS_TIMEOUT;
    while readers.strong_count() > 0 {
        if Instant::now() >= deadline {
            warn!(
                "a Lua script or a long read is still using the old data; loading the snapshot anyway, which takes \
                 extra memory"
            );
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}
