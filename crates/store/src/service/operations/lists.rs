//! Long lists, which a front end streams part by part. All parts are from one revision.
//!
//! A list reads from a *pinned* state: a copy-on-write clone of the store. The clone costs nothing
//! at first, but keeps the values that later writes replace. That memory is charged to the client.

use std::sync::Arc;
use std::time::Duration;

use raftkv_base::rare_paths::Threshold;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use crate::command::Query;
use crate::service::session::Guarded;
use crate::service::{Caller, Consistency, Error, Result, Service, Session};
use crate::state::{Page, Requirement, State, WorkLimit};

const PART_KEYS_MAX: Threshold<u64> = Threshold { normal: 1000, tiny: 2 };
const PART_BYTES_MAX: Threshold = Threshold { normal: 256 << 10, tiny: 120 };

/// How often the charge for a copy of the state is updated.
pub(crate) const CHARGE_INTERVAL: Duration = Duration::from_millis(100);

impl Session<'_> {
    /// Lists a range in key order from a copy of the state, so that no compaction can interrupt it.
    pub async fn parts(&self, query: Query<'static>, consistency: Consistency) -> Result<Parts> {
        self.service.wait_for_defragmentation().await;
        self.wait_for(consistency).await?;
        let copy = self.read_local(|state| {
            let state = state.require(Requirement::Read(&query.keys))?;
            if let Some(revision) = query.revision {
                state.check_revision(revision)?;
            }
            Ok(self.pin(state.clone(), 0))
        })?;
        let service = self.service.clone();
        let caller = self.caller.clone();
        Ok(copy.map(|copy| Parts { service, caller, copy: Arc::new(copy), rest: Some(query) }))
    }

    /// Keeps a copy of the state for a client. Later writes make the copy hold memory of its own,
    /// which counts toward the client's account above `free_bytes`.
    pub(crate) fn pin(&self, state: State, free_bytes: u64) -> PinnedState {
        let log = self.service.log.clone();
        let mut charge = self.account().charge(0);
        let state = Arc::new(state);
        let copy = Arc::downgrade(&state);
        let charging = tokio::spawn(async move {
            while let Some(copy) = copy.upgrade() {
                let unshared_bytes = log.read_stale(|current| copy.unshared_bytes(current));
                // This task must not keep the copy alive while it sleeps.
                drop(copy);
                let charged_bytes = unshared_bytes.saturating_sub(free_bytes) as usize;
                charge.resize(charge.bytes().max(charged_bytes));
                sleep(CHARGE_INTERVAL).await;
            }
        });
        PinnedState { state: Some(state), _charging: AbortOnDropHandle::new(charging) }
    }
}

/// A copy of the state that a client holds.
#[derive(Debug)]
pub(crate) struct PinnedState {
    /// `None` only during `drop`.
    state: Option<Arc<State>>,
    _charging: AbortOnDropHandle<()>,
}

impl Drop for PinnedState {
    fn drop(&mut self) {
        // The copy may be the last owner of a million deleted keys.
        raftkv_base::blocking::drop_later(self.state.take());
    }
}

/// The rest of a list. A clone continues from the same position, at the same revision.
#[derive(Debug, Clone)]
pub struct Parts {
    service: Service,
    caller: Caller,
    copy: Arc<PinnedState>,
    rest: Option<Query<'static>>,
}

impl Parts {
    /// Returns the next part, or `None` after the last one. Only the first part has the count.
    pub async fn next(&mut self) -> Option<std::result::Result<Page, Error>> {
        let rest = self.rest.take()?;
        let part = Query { limit: rest.limit.min(PART_KEYS_MAX.get()), ..rest.clone() };
        let copy = self.copy.clone();
        let read = move |current: Guarded<'_>, work_limit: &WorkLimit| {
            // The permissions come from the current state, and the keys from the copy.
            current.require(Requirement::Read(&part.keys))?;
            copy.state.as_ref().expect("the copy is in use").read(&part, PART_BYTES_MAX.get(), work_limit)
        };
        // One part is small, but the whole list is not. So each part queues as a long read.
        let page = self.service.session(&self.caller).read_long(read).await.map(|page| page.value).map_err(Error::from);
        if let Ok(page) = &page {
            self.rest = rest_after(rest, page);
        }
        Some(page)
    }

    /// Returns whether the last part has been returned.
    pub fn is_done(&self) -> bool {
        self.rest.is_none()
    }
}

/// Returns the query for the keys after `page`, or `None` if the list is complete.
pub fn rest_after(query: Query<'static>, page: &Page) -> Option<Query<'static>> {
    let limit = query.limit - page.entries.len() as u64;
    if !page.more || limit == 0 {
        return None;
    }
    let last = page.entries.last()?;
    Some(Query { keys: query.keys.after(&last.key), limit, count: false, ..query })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Command, KeyRange};
    use crate::testing::Member;

    /// A client opens a list and does not read it, while others overwrite all values.
    #[tokio::test(start_paused = true)]
    async fn unread_list_is_charged_for_replaced_values() {
        let member = Member::start();
        let value = vec![7; 100_000];
        let write_all = |first: u64| {
            (0..10).for_each(|key| member.apply(first + key, Command::Put { key: &[key as u8], value: &value }))
        };
        write_all(2);
        let session = member.session();
        let list = session.parts(Query::new(KeyRange::ALL), Consistency::Stale).await.unwrap();
        sleep(2 * CHARGE_INTERVAL).await;
        assert_eq!(session.account().bytes(), 0, "the copy shares everything");
        write_all(12);
        sleep(2 * CHARGE_INTERVAL).await;
        assert!(session.account().bytes() >= 1_000_000, "{}", session.account().bytes());
        drop(list);
        sleep(CHARGE_INTERVAL).await;
        assert_eq!(session.account().bytes(), 0);
    }
}
