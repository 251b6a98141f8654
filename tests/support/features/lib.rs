//! This package has no code. Its manifest enables the features that only tests need.
//!
//! Cargo combines the features of all default members, so `cargo run` compiles each library as
//! `cargo test` needs it. No crate depends on this one, so other programs do not get the features.
