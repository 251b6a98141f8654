//! Exposes private parts to the tests of other crates and to the simulation.

mod extensions;

pub use crate::apply::{Applier, View};
pub use crate::data_dir::{DataDir, Opened, SET_ASIDE};
pub use crate::seen::WINDOW_SIZE;
pub use crate::state_machine::apply_entry;
pub use crate::wiring::{WireOptions, Wired, wire};

pub mod startup {
    pub use crate::startup::*;
}
