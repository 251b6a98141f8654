//! Finds the locks that are in use. The store has no list of them, so this searches the keys of all
//! leases for queue keys.

use std::collections::BTreeSet;

use super::queue_key;
use crate::service::session::Guarded;
use crate::service::{Consistency, Result, Session};
use crate::state::{KeyEntry, Requirement, WorkLimit};

impl Session<'_> {
    /// Returns the names of the locks that a lease holds or waits for. Like the list of leases, it
    /// needs permission to read the keys of all leases.
    pub async fn lock_names(&self) -> Result<BTreeSet<Vec<u8>>> {
        self.wait_for(Consistency::Linearizable).await?;
        self.read(move |guarded: Guarded<'_>, work_limit: &WorkLimit| {
            let leases = guarded.require(Requirement::User)?.leases();
            let mut names = BTreeSet::new();
            for (id, _) in leases.granted() {
                work_limit.visit(1)?;
                guarded.require(Requirement::ReadLease(id))?;
                let suffix = queue_key(b"", id);
                for key in leases.keys(id) {
                    work_limit.visit(1)?;
                    if let Some(name) = key.strip_suffix(&suffix[..]) {
                        work_limit.copy(KeyEntry::OVERHEAD_BYTES + name.len())?;
                        names.insert(name.to_vec());
                    }
                }
            }
            Ok(names)
        })
        .await
    }
}
