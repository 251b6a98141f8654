//! Tests that count the round trips and fsyncs of requests, in a cluster without faults.
//!
//! | Module | Content |
//! |---|---|
//! | [`round_trips`] | One request at a time |
//! | [`request_pairs`] | Two kinds of request in flight together |

mod request_pairs;
pub mod round_trips;
