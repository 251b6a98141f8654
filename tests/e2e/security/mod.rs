//! Tests TLS, authentication and permissions. Each module answers one question:
//!
//! | Module | Question | Client |
//! |---|---|---|
//! | [`listening`] | Which networks reach a port without TLS? | Raw connections |
//! | [`added_secret`] | When does a secret turn authentication on? | The client library |
//! | [`joining`] | Which machines may join? | Other members |
//! | [`tls`] | Which connections does a member accept? | Raw TLS connections |
//! | [`permissions`] | What may each user do? | Each protocol, without TLS |
//! | [`operator`] | Do the commands and the procedures work? | The `raftkv` command |
//! | [`third_party`] | Can existing clients connect and log in? | curl, etcdctl and others |

mod added_secret;
mod joining;
mod listening;
mod operator;
mod permissions;
mod third_party;
pub mod tls;
