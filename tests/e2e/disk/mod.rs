//! Tests corrupt, full and hung disks.

mod corruption;
pub mod data_directory;
mod erase;
mod full;
mod hung;
mod loop_disk;
mod replaced;
mod system_calls;
