//! Finds, checks and restores backups.
//!
//! `timelines` chooses a cluster and a timeline, and `catalog` lists its files. `fetch` finds the
//! files for a revision or a time, and `local` replays them. `restore` creates a data directory
//! from the result, or recovers a data directory after a disaster. `verify` checks the content of a
//! file, and `inspect` reports on a backup or a data directory. `strays` finds the backups that
//! a listing leaves out.

pub mod catalog;
pub mod fetch;
pub mod first_start;
pub mod inspect;
pub mod local;
pub mod restore;
mod strays;
pub mod timelines;
pub mod verify;
