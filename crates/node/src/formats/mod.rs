//! The node's own formats.
//!
//! `logged_change` and `notice` are the log entries other than writes. `forward`, `call` and
//! `integrity_report` are what nodes send each other besides raft's messages.

pub mod call;
pub mod forward;
pub mod integrity_report;
pub mod logged_change;
pub mod notice;
#[cfg(test)]
mod tests;
