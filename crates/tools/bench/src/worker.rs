//! A thread of the load generator, with its share of the connections.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::sync::{Arc, mpsc};

use bytes::Bytes;
use tokio::task::{JoinSet, LocalSet};

use super::context::ConnectionContext;
use super::schedule::RunTimes;
use super::server::{Stream, TargetServer};
use super::source::{Load, OperationSource};
use super::stats::{OperationError, RunProgress, Stats};
use super::timer::ThreadTimer;
use super::{BenchProtocol, Error, Settings, etcd, http1, library};

#[derive(Clone)]
pub struct Worker {
    pub settings: Arc<Settings>,
    pub load: Load,
    pub servers: Vec<TargetServer>,
    /// The value of every write.
    pub value: Bytes,
    pub progress: Arc<RunProgress>,
    /// This worker's index, from 0 to `threads - 1`.
    pub thread: usize,
    pub threads: usize,
}

impl Worker {
    /// Connects, reports that on `ready`, waits for `start`, and runs the load. Returns what it
    /// counted, or `None` if any worker could not connect.
    pub fn run(&self, ready: &mpsc::Sender<Result<(), Error>>, start: &mpsc::Receiver<RunTimes>) -> Option<Stats> {
        // Fails if another worker could not connect: the receiver is gone then.
        let report = |outcome: Result<(), Error>| ready.send(outcome).ok();
        let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime,
            Err(error) => {
                report(Err(error.into()));
                return None;
            }
        };
        LocalSet::new().block_on(&runtime, async {
            let (timer, streams) = match self.connect().await {
                Ok(connected) => connected,
                Err(error) => {
                    report(Err(error));
                    return None;
                }
            };
            report(Ok(()))?;
            // This blocks the thread, which has nothing else to do yet.
            let timeline = start.recv().ok()?;
            Some(self.run_connections(streams, timeline, &timer).await)
        })
    }

    /// Returns the numbers of this worker's connections. Thread 1 of 4 has 1, 5, 9 and so on.
    fn connections(&self) -> impl Iterator<Item = usize> {
        (self.thread..self.settings.connections).step_by(self.threads)
    }

    fn server(&self, connection: usize) -> &TargetServer {
        &self.servers[connection % self.servers.len()]
    }

    async fn connect(&self) -> Result<(ThreadTimer, Vec<Stream>), Error> {
        let timer = ThreadTimer::start()?;
        let mut streams = Vec::new();
        for connection in self.connections() {
            let server = self.server(connection);
            let unreachable = |why: String| Error::Unreachable { endpoint: server.address.clone(), why };
            match tokio::time::timeout(self.settings.timeout, server.connect()).await {
                Ok(Ok(stream)) => streams.push(stream),
                Ok(Err(error)) => return Err(unreachable(explain(&error))),
                Err(_) => return Err(unreachable(OperationError::TimedOut.to_string())),
            }
        }
        Ok((timer, streams))
    }

    async fn run_connections(&self, streams: Vec<Stream>, timeline: RunTimes, timer: &ThreadTimer) -> Stats {
        let settings = &self.settings;
        let stats = Rc::new(RefCell::new(Stats::new(timeline, self.progress.clone())));
        let mut connections = JoinSet::new();
        for (connection, stream) in self.connections().zip(streams) {
            let context = ConnectionContext {
                settings: settings.clone(),
                server: self.server(connection).clone(),
                value: self.value.clone(),
                stats: stats.clone(),
                timer: timer.clone(),
            };
            if settings.protocol == BenchProtocol::Etcd {
                // An `OperationSource` yields the operations of one simulated client. With gRPC,
                // `pipeline` clients share a connection. With HTTP/1, a connection is one client.
                let clients = connection * settings.pipeline..(connection + 1) * settings.pipeline;
                let total = settings.connections * settings.pipeline;
                let sources = clients.map(|client| OperationSource::new(&self.load, timeline, client, total)).collect();
                connections.spawn_local(etcd::run(context, sources, stream));
            } else {
                let source = OperationSource::new(&self.load, timeline, connection, settings.connections);
                match settings.client.clone() {
                    // The client opens its own connections.
                    Some(client) => connections.spawn_local(library::run(context, source, client)),
                    None => connections.spawn_local(http1::run(context, source, stream)),
                };
            }
        }
        connections.join_all().await;
        // Takes the result out of the `Rc`. The empty replacement is never used.
        stats.replace(Stats::new(timeline, self.progress.clone()))
    }
}

/// Says why a connection attempt has failed.
fn explain(error: &io::Error) -> String {
    if OperationError::from_connect(error) == OperationError::Exhausted {
        return format!("{}: {error}", OperationError::Exhausted);
    }
    raftkv_tls::explain(error).unwrap_or_else(|| error.to_string())
}
