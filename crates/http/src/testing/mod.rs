//! Helpers for tests and the fuzzer.

pub mod fuzzing;
