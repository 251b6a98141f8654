//! Calls etcd over gRPC. etcd's JSON gateway would be simpler, but it rejects client
//! certificates once authentication is enabled.

use bytes::Bytes;
use hyper::Method;
use hyper::header::{CONTENT_TYPE, TE};
use prost::Message;
use raftkv_etcd_proto::etcdserverpb::{
    AuthenticateRequest, AuthenticateResponse, DeleteRangeRequest, DeleteRangeResponse, RangeRequest, RangeResponse,
};

use crate::credentials::Credentials;
use crate::error::Error;
use crate::http::{Client, sensitive};
use crate::pool::{HttpVersion, Pool};
use crate::request::Request;

/// A gRPC message starts with a compression flag of 1 byte and a length of 4 bytes.
const PREFIX_BYTES: usize = 5;
const UNCOMPRESSED: u8 = 0;

/// A client for the gRPC API of etcd or raftkv. It lacks `Debug`, because it holds a token.
pub struct Etcd {
    client: Client,
    token: Option<String>,
}

impl Client {
    /// Returns a gRPC client for the same endpoints. Logs in if there is a password.
    ///
    /// # Errors
    ///
    /// - [`Error::Unauthenticated`] if the user name or the password is wrong.
    /// - The [common errors](Error#common-errors).
    pub async fn etcd(mut self) -> Result<Etcd, Error> {
        self.check_handshake().await?;
        let credentials = self.credentials.take();
        self.pool = Pool::new(self.tls().cloned(), HttpVersion::Http2);
        let mut etcd = Etcd { client: self, token: None };
        etcd.token = match credentials {
            Some(Credentials::Password { user, password }) => etcd.authenticate(user, password).await?,
            Some(Credentials::Token(token)) => Some(token),
            None => None,
        };
        Ok(etcd)
    }

    /// Fails if the TLS handshake fails at every endpoint. The check uses HTTP/1, because the
    /// HTTP/2 library would hide the reason.
    async fn check_handshake(&self) -> Result<(), Error> {
        let mut outcome = Ok(());
        for endpoint in 0..self.endpoints().len() {
            match self.send_to(endpoint, Request::new(Method::GET, "/version")).await {
                Err(error @ Error::Handshake(..)) => outcome = Err(error),
                // The calls retry and report all other errors.
                _ => return Ok(()),
            }
        }
        outcome
    }
}

impl Etcd {
    /// Returns the token that each call carries.
    pub fn token(&self) -> Option<&str> {
        self.token.as_deref()
    }

    /// Reads a key or a range.
    ///
    /// # Errors
    ///
    /// - [`Error::Rejected`] if the revision is compacted or in the future.
    /// - The [common errors](Error#common-errors).
    pub async fn range(&self, request: &RangeRequest) -> Result<RangeResponse, Error> {
        self.call("/etcdserverpb.KV/Range", request).await
    }

    /// Deletes a key or a range.
    ///
    /// # Errors
    ///
    /// The [common errors](Error#common-errors). The call is retried like a read, so the keys may
    /// have been deleted after any error, even [`Error::NotApplied`].
    pub async fn delete_range(&self, request: &DeleteRangeRequest) -> Result<DeleteRangeResponse, Error> {
        self.call("/etcdserverpb.KV/DeleteRange", request).await
    }

    /// Returns a token, or `None` while authentication is disabled.
    async fn authenticate(&self, name: String, password: String) -> Result<Option<String>, Error> {
        match self.call("/etcdserverpb.Auth/Authenticate", &AuthenticateRequest { name, password }).await {
            Ok(AuthenticateResponse { token, .. }) => Ok(Some(token)),
            Err(Error::AuthDisabled(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Makes a unary gRPC call, with retries and failover.
    async fn call<R: Message + Default>(&self, path: &str, message: &impl Message) -> Result<R, Error> {
        let length = u32::try_from(message.encoded_len()).expect("a request is small");
        let body = Bytes::from([&[UNCOMPRESSED], &length.to_be_bytes()[..], &message.encode_to_vec()].concat());
        let request = Request::new(Method::POST, path).reads().body(body);
        let mut request = request.header(CONTENT_TYPE, "application/grpc").header(TE, "trailers");
        if let Some(token) = &self.token {
            request.headers.insert("token", sensitive(token)?);
        }
        let body = self.client.send(request).await?.body;
        if body.len() < PREFIX_BYTES {
            return Err(Error::unexpected("no gRPC message"));
        }
        R::decode(body.slice(PREFIX_BYTES..)).map_err(|error| Error::unexpected(&error.to_string()))
    }
}
