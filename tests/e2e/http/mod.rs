//! Tests the HTTP API and the web console.

mod connections;
pub mod console;
mod openapi;
mod proxy;
mod requests;
mod rust_client;
