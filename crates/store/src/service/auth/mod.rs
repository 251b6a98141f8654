//! Authentication and the management of users. The store decides what a user may do.

pub mod enable;
pub(super) mod login;
pub(super) mod passwords;
pub(super) mod policy;
pub(super) mod users;
mod whoami;
