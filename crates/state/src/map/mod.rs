//! The sorted map that holds the keys, and the other collections of the state.
//!
//! `tree` is the map, with the types in `key` and `value`. `deadlines` orders items by their
//! expiry. `relocation` moves each part to a new allocation, to defragment the memory. `steps`
//! counts the work for tests.

pub mod deadlines;
pub mod key;
pub mod relocation;
pub mod steps;
pub mod tree;
pub mod value;
