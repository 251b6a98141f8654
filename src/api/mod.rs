//! The front ends: one folder for each protocol. They translate requests to [`raftkv_kv`], and decide
//! nothing themselves. [`port`] finds out which protocol a client speaks.

mod budget;
pub mod etcd;
pub mod http;
mod large_responses;
pub mod port;
pub mod redis;
