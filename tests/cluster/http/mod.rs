//! Tests the HTTP API and the web console.

mod connections;
mod console;
mod data_model;
mod proxy;
mod requests;
