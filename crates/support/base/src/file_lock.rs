//! A lock on a file that no child process can prolong.
//!
//! A `flock` belongs to the open file, and is released only when the last descriptor of that file
//! is closed. A child has a copy of each descriptor from `fork` until `exec`. So if another thread
//! starts a process while we close a locked file, the lock outlasts its owner. `FileLock` therefore
//! unlocks explicitly, which releases the lock for all copies.

use std::fs::{File, TryLockError};
use std::sync::Arc;

/// An advisory lock on a file or a directory. It is released when this value is dropped.
#[derive(Debug)]
#[must_use = "dropping a lock releases it"]
pub struct FileLock(Arc<File>);

impl FileLock {
    /// Takes the exclusive lock without waiting.
    ///
    /// # Errors
    ///
    /// Fails with [`TryLockError::WouldBlock`] if the file has any other lock.
    pub fn exclusive(file: Arc<File>) -> Result<Self, TryLockError> {
        file.try_lock().map(|()| FileLock(file))
    }

    /// Takes a shared lock without waiting.
    ///
    /// # Errors
    ///
    /// Fails with [`TryLockError::WouldBlock`] if the file has an exclusive lock.
    pub fn shared(file: Arc<File>) -> Result<Self, TryLockError> {
        file.try_lock_shared().map(|()| FileLock(file))
    }
}

impl Drop for FileLock {
    fn drop(&mut self) {
        // If this fails, closing the last descriptor still releases the lock.
        self.0.unlock().ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_ends_although_a_child_has_the_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let open = || Arc::new(file.reopen().unwrap());
        for take in [FileLock::exclusive, FileLock::shared] {
            let lock = take(open()).unwrap();
            let _copy_in_child = lock.0.try_clone().unwrap();
            assert!(matches!(FileLock::exclusive(open()), Err(TryLockError::WouldBlock)));
            drop(lock);
            drop(FileLock::exclusive(open()).unwrap());
        }
    }
}
