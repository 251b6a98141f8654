//! Helpers for tests, the simulation and the fuzzer.

pub mod fuzzing;
mod member;
mod tampering;

pub use self::member::{Member, caller, payload};
