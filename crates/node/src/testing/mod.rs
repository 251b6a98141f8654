//! Helpers for tests and the fuzzer.

pub mod fake_peers;
pub mod fuzzing;
