//! The newest command format that this process applies.
//!
//! To test an upgrade with one binary, a debug build acts as an older version if
//! `RAFTKV_TEST_FORMAT_MAX` names that version's format. The previous release cannot replace this,
//! unless it lacks a format of this version.

use std::env;
use std::sync::LazyLock;

use crate::command::NEWEST_FORMAT;

/// Returns the newest format that this process can apply.
pub fn newest() -> u8 {
    static TEST_MAX: LazyLock<Option<u8>> = LazyLock::new(|| {
        let number = env::var("RAFTKV_TEST_FORMAT_MAX").ok()?;
        Some(number.parse().expect("RAFTKV_TEST_FORMAT_MAX is a number"))
    });
    if cfg!(debug_assertions) { TEST_MAX.unwrap_or(NEWEST_FORMAT) } else { NEWEST_FORMAT }
}
