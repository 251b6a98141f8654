//! Exposes the private modules to the tests of other crates, the simulation and the fuzzer.

mod extensions;

pub mod replica {
    pub use crate::replica::*;
}

pub mod state_machine {
    pub use crate::state_machine::*;
}
