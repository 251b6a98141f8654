//! Advice that the errors of several modules share.

/// The page that explains how to move a cluster's data from version 0.2.
pub const UPGRADE_FROM_0_2: &str = "docs/upgrade-from-0.2.md";
