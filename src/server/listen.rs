//! Binds, serves and closes the client ports.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use raftkv_config::Config;
use raftkv_front_end::Api;
use raftkv_front_end::http::options::Options;
use raftkv_http::Starting;
use raftkv_log::internal::WaitReason;
use raftkv_log::{Options as LogOptions, PeerUrl};
use raftkv_net::{BindError, Listener, OwnAddresses, Port, Tls, bind_missing, duplicate};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::{info, warn};

use super::error::Error;

/// The client ports while the member starts up.
///
/// Clients do not notice a quick startup. Once startup takes longer than the request timeout, the
/// member binds the ports, and answers clients and probes with an error.
pub struct StartingPorts<'a> {
    config: &'a Config,
    tls: &'a Tls,
    /// The interfaces that follow from the settings. This is only a guess, because the log may
    /// record different peer URLs.
    expected: Interfaces,
    /// The addresses of [`Interfaces::Own`] besides loopback. The log finds them.
    own_addresses: OwnAddresses,
    /// When the start counts as slow.
    slow_at: Instant,
    bound: Option<Ports>,
    /// Keeps the task alive that rejects clients during a slow start.
    rejecting: Option<DropGuard>,
    pub wait_reason: WaitReason,
}

impl<'a> StartingPorts<'a> {
    pub fn new(config: &'a Config, tls: &'a Tls, options: &mut LogOptions) -> Self {
        let own_addresses = OwnAddresses::default();
        if config.listen.is_none() && is_restricted(config, tls) {
            options.client_addresses = Some(own_addresses.clone());
        }
        let startup = &options.startup;
        let expected = Interfaces::choose(config, tls, &startup.advertise.clone().unwrap_or_else(|| startup.seeds()));
        let slow_at = Instant::now() + config.request_timeout;
        StartingPorts {
            config,
            tls,
            expected,
            own_addresses,
            slow_at,
            bound: None,
            rejecting: None,
            wait_reason: WaitReason::default(),
        }
    }

    /// Binds the ports, unless they are bound.
    pub async fn bind(&mut self) -> Result<&Ports, Error> {
        let ports = match self.bound.take() {
            Some(ports) => ports,
            None => Ports::bind(self.config, self.expected, &self.own_addresses).await?,
        };
        Ok(self.bound.insert(ports))
    }

    /// Awaits one startup step. If startup becomes slow meanwhile, logs `doing` as the reason and
    /// begins to reject clients.
    ///
    /// Fails only if the ports cannot be bound or served. The step's own result is in `T`.
    pub async fn during<T>(&mut self, doing: &str, step: impl Future<Output = T>) -> Result<T, Error> {
        let mut step = pin!(step);
        if self.rejecting.is_none() {
            if let Ok(output) = timeout_at(self.slow_at, &mut step).await {
                return Ok(output);
            }
            info!("still {doing} after {:?}; rejecting clients until startup completes", self.config.request_timeout);
            let tls = self.tls.clone();
            let starting = Starting {
                wait_reason: self.wait_reason.subscribe(),
                has_tls: tls.secures(Port::Client),
                allows_certificate_login: self.config.tls.tls_cert_login,
            };
            let ports = self.bind().await?;
            self.rejecting = Some(ports.reject(tls, starting).map_err(Error::Runtime)?);
        }
        Ok(step.await)
    }

    /// Like [`Self::during`], but also fails if the step does.
    pub async fn try_during<T, E: Into<Error>>(
        &mut self,
        doing: &str,
        step: impl Future<Output = Result<T, E>>,
    ) -> Result<T, Error> {
        let step_result = self.during(doing, step).await?;
        step_result.map_err(Into::into)
    }

    /// Returns the ports for a member with these peer URLs. Rebinds them if the guess has turned
    /// out to be wrong.
    pub async fn finish(mut self, own_urls: &[PeerUrl]) -> Result<Ports, Error> {
        drop(self.rejecting);
        let interfaces = Interfaces::choose(self.config, self.tls, own_urls);
        // Ports on the wrong interfaces are closed here, before the new ones are bound.
        if let Some(mut ports) = self.bound.take()
            && interfaces == self.expected
        {
            bind_missing(&mut ports.http).await.map_err(port_error)?;
            return Ok(ports);
        }
        Ports::bind(self.config, interfaces, &self.own_addresses).await
    }
}

/// Where the HTTP port listens without `--listen`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Interfaces {
    /// Loopback, and the network of the member's own peer URLs if the port accepts plaintext.
    Own,
    All,
}

impl Interfaces {
    fn choose(config: &Config, tls: &Tls, own_urls: &[PeerUrl]) -> Self {
        let is_local = own_urls.iter().all(PeerUrl::is_loopback);
        if is_local || is_restricted(config, tls) { Interfaces::Own } else { Interfaces::All }
    }
}

/// Returns whether the HTTP port must stay off the interfaces that no flag names.
fn is_restricted(config: &Config, tls: &Tls) -> bool {
    tls.accepts_plaintext(Port::Client) && !config.listens_on_all_interfaces
}

/// Client ports that are bound but not yet served.
pub struct Ports {
    http: Vec<Listener>,
    /// More addresses of the HTTP port, without TLS.
    plain: Vec<Listener>,
    metrics: Vec<Listener>,
    redis: Option<Listener>,
}

impl Ports {
    async fn bind(config: &Config, interfaces: Interfaces, own: &OwnAddresses) -> Result<Self, Error> {
        let redis = match &config.listen_redis {
            Some(address) => Some(bind("--listen-redis", address).await?),
            None => None,
        };
        let plain = bind_each("--listen-plain", config.listen_plain.as_deref().unwrap_or_default()).await?;
        let metrics = bind_each("--listen-metrics", config.listen_metrics.as_deref().unwrap_or_default()).await?;
        Ok(Ports { http: http(config, interfaces, own).await?, plain, metrics, redis })
    }

    /// Rejects HTTP requests until the guard is dropped.
    fn reject(&self, tls: Tls, starting: Starting) -> io::Result<DropGuard> {
        let listeners = listeners(duplicate(&self.http)?, duplicate(&self.plain)?);
        let stop = CancellationToken::new();
        tokio::spawn(starting.serve_until(listeners, tls, stop.clone()));
        // The metrics port is open to anyone even in a secured cluster, so it gives no reason.
        if !self.metrics.is_empty() {
            tokio::spawn(Starting::default().serve_until(duplicate(&self.metrics)?, Tls::default(), stop.clone()));
        }
        Ok(stop.drop_guard())
    }

    /// Returns the number of ports with a connection limit of their own: HTTP, and perhaps Redis.
    pub fn count(&self) -> usize {
        1 + usize::from(self.redis.is_some())
    }

    pub fn http_addresses(&self) -> io::Result<Vec<SocketAddr>> {
        self.http.iter().map(|listener| listener.local_addr()).collect()
    }

    pub fn plain_addresses(&self) -> io::Result<Vec<SocketAddr>> {
        self.plain.iter().map(|listener| listener.local_addr()).collect()
    }

    pub fn redis_address(&self) -> io::Result<Option<SocketAddr>> {
        self.redis.as_ref().map(|listener| listener.local_addr()).transpose()
    }

    /// Returns the addresses of the HTTP and Redis ports.
    pub fn addresses(&self) -> io::Result<Vec<SocketAddr>> {
        self.http.iter().chain(&self.redis).map(|listener| listener.local_addr()).collect()
    }

    /// Starts the front ends in one task.
    pub fn serve(self, api: Arc<Api>, options: Options, tls: Tls, advertised_redis: Option<String>) -> Clients {
        let stop = CancellationToken::new();
        let mut redis = None;
        if let Some(listener) = self.redis
            && let Some(address) = advertised_redis
        {
            redis = Some(raftkv_redis::serve(api.clone(), listener, address, tls.clone(), stop.clone()));
        }
        let mut metrics = None;
        if !self.metrics.is_empty() {
            metrics = Some(raftkv_http::serve_metrics(api.clone(), self.metrics, stop.clone()));
        }
        let http = raftkv_http::serve(api, options, listeners(self.http, self.plain), tls, stop.clone());
        let task = tokio::spawn(async {
            tokio::join!(http, OptionFuture::from(redis), OptionFuture::from(metrics));
        });
        Clients { task, stop }
    }
}

/// Combines the sockets of the HTTP port. The `plain` ones are exempt from TLS.
fn listeners(ordinary: Vec<Listener>, plain: Vec<Listener>) -> Vec<Listener> {
    let plain = plain.into_iter().map(Listener::exempt_from_tls);
    ordinary.into_iter().chain(plain).collect()
}

/// The task that serves clients.
pub struct Clients {
    task: JoinHandle<()>,
    stop: CancellationToken,
}

impl Clients {
    /// Stops accepting requests, and waits up to `grace` for those in flight.
    pub async fn close(&mut self, grace: Duration) {
        self.stop.cancel();
        // A member that is removed during shutdown calls this twice.
        if self.task.is_finished() {
            return;
        }
        if tokio::time::timeout(grace, &mut self.task).await.is_err() {
            warn!("aborting requests that are still in flight after {grace:?}");
            self.task.abort();
        }
    }
}

async fn http(config: &Config, interfaces: Interfaces, own: &OwnAddresses) -> Result<Vec<Listener>, Error> {
    if let Some(addresses) = &config.listen {
        return bind_each("--listen", addresses).await;
    }
    if interfaces == Interfaces::Own {
        return own.bind(config.port).await.map_err(port_error);
    }
    let bound = raftkv_net::bind_all(config.port).await;
    let all = bound.map_err(|source| Error::Bind { flag: "--port", address: config.port.to_string(), source })?;
    Ok(vec![all])
}

fn port_error(BindError { address, source }: BindError) -> Error {
    Error::Bind { flag: "--port", address: address.to_string(), source }
}

async fn bind_each(flag: &'static str, addresses: &[String]) -> Result<Vec<Listener>, Error> {
    let mut listeners = Vec::new();
    for address in addresses {
        listeners.push(bind(flag, address).await?);
    }
    Ok(listeners)
}

/// Binds the address in a flag, and waits for it if necessary.
async fn bind(flag: &'static str, address: &str) -> Result<Listener, Error> {
    let bound = raftkv_net::bind_when_available(address).await;
    bound.map_err(|source| Error::Bind { flag, address: address.to_owned(), source })
}
