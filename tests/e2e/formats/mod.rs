//! Tests what this version does with the files of other versions.

mod from_0_2;
mod unknown;
