//! Tests what this version does with the files and the members of other versions.

mod other_versions;
mod unknown;
