//! [`TestCluster`], and the private parts that the simulation and the tests of other crates need.

mod cluster;
mod counter;
mod extensions;

pub use self::cluster::TestCluster;
pub use self::counter::{Counter, counter_cluster};
pub use crate::apply::{Applier, View};
pub use crate::data_dir::{DataDir, Opened, SET_ASIDE};
pub use crate::offline::new_cluster::NewCluster;
pub use crate::seen::WINDOW_SIZE;
pub use crate::state_machine::apply_entry;
pub use crate::wiring::{WireOptions, Wired, wire};

pub mod startup {
    pub use crate::startup::*;
}
