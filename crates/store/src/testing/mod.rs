//! Helpers for tests and the simulation.

mod member;

pub use self::member::{Member, caller, payload};
