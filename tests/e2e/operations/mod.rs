//! Tests what operators rely on: logs, metrics, memory limits and service managers.

mod diagnosis;
mod logging;
mod memory;
mod monitoring;
mod shared_settings;
mod supervisors;
mod waiting;
