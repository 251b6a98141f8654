//! Code that several test binaries share.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

pub mod gateway;
pub mod grpc;
pub mod harness;
pub mod pages;
pub mod redis_port;
pub mod requirements;
pub mod segments;
pub mod shell;
pub mod threads;
pub mod walkthrough;
