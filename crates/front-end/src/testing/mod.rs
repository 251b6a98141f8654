//! Constructors for the tests of the front ends.

use std::sync::Arc;

use prometheus_client::registry::Registry;

use crate::Availability;
use crate::http::options::Options;
use crate::metrics::Metrics;

impl Availability {
    /// Returns the availability of a member that has not caught up since its start.
    pub fn starting() -> Arc<Self> {
        Availability::new()
    }

    /// Returns the availability of a member that never loses its cluster.
    pub fn always() -> Arc<Self> {
        let availability = Availability::new();
        availability.caught_up_once.cancel();
        availability
    }
}

impl Default for Metrics {
    fn default() -> Self {
        Metrics::new(Registry::default())
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            origins: Default::default(),
            backup_status: Box::new(|| serde_json::Value::Null),
            has_backups: Box::new(|| false),
        }
    }
}
