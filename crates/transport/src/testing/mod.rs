//! Helpers for the fuzzer.

pub mod fuzzing;
