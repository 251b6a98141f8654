//! Helpers for tests, benchmarks and the fuzzer.

mod frame;
pub mod fuzzing;

pub use self::frame::{FRAME_OVERHEAD_BYTES, decode_one};
