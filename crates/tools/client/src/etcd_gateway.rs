//! The two calls of etcd's JSON gateway that `raftkv bench` makes before and after its load.

use base64::prelude::{BASE64_STANDARD, Engine};
use hyper::Method;
use hyper::header::AUTHORIZATION;
use raftkv_json_types::Token;
use serde_json::json;

use crate::attempt::sensitive;
use crate::credentials::Credentials;
use crate::error::Error;
use crate::http::Client;
use crate::request::ClientRequest;

impl Client {
    /// Returns the token for the etcd API, and logs in if the client has a password. Returns `None`
    /// if the client has no credentials, or while authentication is off.
    ///
    /// # Errors
    ///
    /// - [`Error::Unauthenticated`] if the user name or the password is wrong.
    /// - The [common errors](Error#common-errors).
    pub async fn etcd_token(mut self) -> Result<Option<String>, Error> {
        let credentials = self.credentials.take();
        // Report a failed handshake even if there is no login.
        if self.tls().is_some() {
            self.send(ClientRequest::new(Method::GET, "/version")).await?;
        }
        let login = match credentials {
            Some(Credentials::Password { user, password }) => json!({ "name": user, "password": password }),
            Some(Credentials::Token(token)) => return Ok(Some(token)),
            None => return Ok(None),
        };
        let request = ClientRequest::new(Method::POST, "/v3/auth/authenticate").reads().json(&login);
        // These errors have no status code of their own, so match their text, as etcd's client
        // does.
        match self.fetch::<Token>(request).await {
            Err(Error::Rejected(why)) if why.contains("authentication failed") => Err(Error::Unauthenticated(why)),
            Err(error) if error.to_string().contains("authentication is not enabled") => Ok(None),
            response => Ok(Some(response?.token)),
        }
    }

    /// Deletes the keys from `start` up to `end` through the etcd API.
    ///
    /// # Errors
    ///
    /// Those of [`Client::etcd_token`]. The call is retried like a read, so the keys may have been
    /// deleted after any error, even [`Error::NotApplied`].
    pub async fn etcd_delete_range(mut self, start: &[u8], end: &[u8]) -> Result<(), Error> {
        let range = json!({ "key": BASE64_STANDARD.encode(start), "range_end": BASE64_STANDARD.encode(end) });
        let mut request = ClientRequest::new(Method::POST, "/v3/kv/deleterange").reads().json(&range);
        // etcd takes the token without a scheme such as `Bearer`.
        if let Some(token) = self.clone().etcd_token().await? {
            request.headers.insert(AUTHORIZATION, sensitive(&token)?);
        }
        self.credentials = None;
        self.send(request).await.map(drop)
    }
}
