//! The JSON types of the HTTP API under `/v1`.
//!
//! The server (`raftkv-http`) and the client (`raftkv-client`) both import this crate, so neither
//! depends on the other.
//!
//! The names of serialized fields are part of the API, and must not change.
//! `crates/http/src/rest/v1/openapi.json` records them, and a test compares the server's responses
//! with that file.

#![warn(missing_docs, clippy::missing_errors_doc)]

mod field;
mod permission;
mod range;
mod responses;

pub use self::field::{Field, FieldError};
pub use self::permission::{Access, Permission, Role, User};
pub use self::range::Range;
pub use self::responses::{Change, Entry, Event, HistoryPage, Lease, Level, Lock, Member, OldestMoment, Page};
