//! Helpers for tests, the simulation and the fuzzer.

pub mod fuzzing;
mod manual_writer;
mod memory_disk;

pub use self::manual_writer::ManualWriter;
pub use self::memory_disk::MemoryDisk;
