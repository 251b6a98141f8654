//! A server under load, and how to open a connection to it.

use std::io;
use std::sync::Arc;

use hyper::header::HeaderValue;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

use super::{BenchProtocol, Settings};

pub type Stream = Either<TcpStream, TlsStream<TcpStream>>;

#[derive(Clone)]
pub struct TargetServer {
    /// `HOST:PORT`.
    pub address: String,
    pub tls: Option<TlsConnector>,
    /// The value of the `Authorization` header.
    pub authorization: Option<HeaderValue>,
}

impl TargetServer {
    pub fn new(address: &str, settings: &Settings) -> Self {
        let tls = settings.tls.clone().map(|mut config| {
            let protocol = if settings.protocol == BenchProtocol::Etcd { "h2" } else { "http/1.1" };
            config.alpn_protocols = vec![protocol.into()];
            TlsConnector::from(Arc::new(config))
        });
        TargetServer { address: address.to_owned(), tls, authorization: settings.authorization.clone() }
    }

    pub async fn connect(&self) -> io::Result<Stream> {
        let stream = TcpStream::connect(&self.address).await?;
        // Connections write whole requests, so Nagle's algorithm would only delay them.
        stream.set_nodelay(true)?;
        let Some(tls) = &self.tls else { return Ok(Either::Left(stream)) };
        let host = self.address.rsplit_once(':').map_or(&*self.address, |(host, _)| host);
        let name = raftkv_tls::server_name(host).map_err(io::Error::other)?;
        Ok(Either::Right(tls.connect(name, stream).await?))
    }
}
