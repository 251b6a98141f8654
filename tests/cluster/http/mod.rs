//! Tests the HTTP API and the web console.

mod connections;
pub mod console;
mod data_model;
mod openapi;
mod proxy;
mod requests;
