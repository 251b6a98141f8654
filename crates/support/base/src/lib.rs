//! Building blocks that the other raftkv crates share. This crate depends on none of them.
//!
//! - [`Backoff`] computes the delays between retries.
//! - [`counted()`] writes a count with its noun, for messages.
//! - [`FileLock`] locks a file until it is dropped.
//! - [`KeyedLocks`] serializes the tasks that have the same key.
//! - [`LogThrottle`] limits the rate of a log message.
//! - [`Preemptible`] lets a test switch threads before each access to a value.
//! - [`WRITE_AGE_MAX`] limits how late a write may take effect.
//! - [`hex()`] encodes bytes as text.
//! - [`blocking`] keeps blocking work off the async threads.
//! - [`message`] quotes and escapes users' text for messages.
//! - [`rare_paths`] lets the simulation reach code that a real workload seldom runs.
//! - [`text`] reads the text files that people write.
//! - [`typed_path`] rejects paths that are evidently a mistake.
//! - [`window`] detects duplicates in a sequence of numbers.

mod backoff;
pub mod blocking;
mod counted;
mod file_lock;
mod hex;
mod keyed_locks;
mod log_throttle;
pub mod message;
pub mod preemptible;
pub mod rare_paths;
pub mod text;
pub mod typed_path;
pub mod window;
mod write_age;

pub use self::backoff::Backoff;
pub use self::counted::counted;
pub use self::file_lock::FileLock;
pub use self::hex::hex;
pub use self::keyed_locks::KeyedLocks;
pub use self::log_throttle::LogThrottle;
pub use self::preemptible::Preemptible;
pub use self::write_age::*;
