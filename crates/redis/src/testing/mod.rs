//! Helpers for tests, the simulation and the fuzzer.

pub mod fuzzing;
mod programs;

pub use self::programs::{Reply, callable_commands, run_pipeline, run_programs};
