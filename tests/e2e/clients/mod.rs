//! One list of stories for all clients: Rust, blocking Python, asyncio and JavaScript.
//!
//! Each story runs all four at once against one secured cluster. It controls them through
//! [drivers](driver), and each client has its own keys, under `app/NAME/`.

mod commands;
mod data;
mod driver;
mod lost_machine;
mod outages;
mod routes;
mod rust;

use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use serde_json::json;

use self::driver::Driver;
use crate::harness::{Cluster, Node};
use crate::shell::{PASSWORD, Shell};

/// The request timeout of the clients. It is the longest that they support, for busy machines.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Adds the user `app` to a secured cluster. Returns the file with the cluster's CA.
fn admit_app(cluster: &Cluster) -> PathBuf {
    let operator = Shell::root(cluster);
    operator.add_user("app", "app/");
    operator.export_ca();
    operator.dir.join("ca.crt")
}

/// Returns the URLs of all members, beginning with the one at which a client is to start.
fn endpoints_from(cluster: &Cluster, first: usize) -> Vec<String> {
    let mut endpoints = Vec::from_iter(cluster.nodes.iter().map(Node::endpoint));
    endpoints.rotate_left(first);
    endpoints
}

/// One application for each client that this machine can run.
struct Apps {
    drivers: Vec<Driver>,
    ca: PathBuf,
}

impl Apps {
    fn start(ca: PathBuf) -> Self {
        Apps { drivers: Driver::start_all(), ca }
    }

    /// Gives each application a new client, as the user `app`.
    fn connect(&mut self, endpoints: &[String]) {
        self.connect_with(endpoints, PASSWORD, TIMEOUT);
    }

    fn connect_with(&mut self, endpoints: &[String], password: &str, timeout: Duration) {
        let request = json!({
            "op": "connect", "endpoints": endpoints, "ca": self.ca, "user": "app", "password": password,
            "timeout_ms": timeout.as_millis(),
        });
        self.each(|app| drop(app.must(request.clone())));
    }

    /// Runs a step in all applications at once. A thread's name shows which client has failed.
    fn each(&mut self, step: impl Fn(&mut Driver) + Sync) {
        thread::scope(|scope| {
            for driver in &mut self.drivers {
                let thread = thread::Builder::new().name(driver.name.to_owned());
                thread.spawn_scoped(scope, || step(driver)).unwrap();
            }
        });
    }

    /// Closes the clients, and checks that nothing keeps their programs running.
    fn finish(self) {
        self.drivers.into_iter().for_each(Driver::finish);
    }
}
