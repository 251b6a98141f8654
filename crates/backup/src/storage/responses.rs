//! Turns each failed request to S3 into an [`S3Error`], before `object_store` sees the response.
//!
//! The library keeps the status and the body of a failed response private. It also accepts two
//! kinds of response that have the status 200 but are failures: an error document, and a truncated
//! listing without a continuation token.

use std::sync::Arc;

use http_body_util::{BodyExt, Full};
use hyper::{Method, StatusCode, Uri};
use hyper_util::client::proxy::matcher::Matcher;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
};
use serde::Deserialize;

use crate::S3Error;
use crate::error::s3::{METADATA_TOKEN_PATH, root_cause};

/// Adds the checks to the clients of another connector.
#[derive(Debug)]
pub struct CheckedConnector<C> {
    pub connector: C,
    /// The proxies that these clients use.
    pub proxies: Arc<Matcher>,
}

impl<C: HttpConnector> HttpConnector for CheckedConnector<C> {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = self.connector.connect(options)?;
        Ok(HttpClient::new(CheckedClient { client, proxies: Arc::clone(&self.proxies) }))
    }
}

#[derive(Debug)]
struct CheckedClient {
    client: HttpClient,
    proxies: Arc<Matcher>,
}

#[async_trait::async_trait]
impl HttpService for CheckedClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        // The library needs the status of this response to fall back to IMDSv1.
        if request.uri().path() == METADATA_TOKEN_PATH {
            return self.client.execute(request).await;
        }
        self.send(request).await.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))
    }
}

/// The elements of an XML response that show whether it is a complete result.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Document {
    code: Option<String>,
    is_truncated: Option<bool>,
    next_continuation_token: Option<String>,
}

impl CheckedClient {
    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, S3Error> {
        let uri = request.uri().clone();
        let is_listing = uri.query().is_some_and(|query| query.split('&').any(|pair| pair == "list-type=2"));
        let expects_document = is_listing || request.method() == Method::POST;
        let broken = |error: HttpError| self.unreachable(&uri, root_cause(&error).to_string());

        let response = self.client.execute(request).await.map_err(broken)?;
        let status = response.status();
        if status.is_success() && !expects_document {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let body = body.bytes().await.map_err(broken)?;
        let text = String::from_utf8_lossy(&body);
        if !status.is_success() {
            return Err(self.failure(&uri, status, &text));
        }

        let invalid = || self.unreachable(&uri, "the response is incomplete, or is not from an S3 server".to_owned());
        let document: Document = quick_xml::de::from_str(&text).map_err(|_| invalid())?;
        if let Some(code) = document.code {
            return Err(S3Error::of_response(status, Some(&code)));
        }
        // The library would take any other document, such as a login page, for an empty listing.
        if is_listing && document.is_truncated.is_none() && !text.contains("<ListBucketResult") {
            return Err(invalid());
        }
        if document.is_truncated == Some(true) && document.next_continuation_token.is_none_or(|next| next.is_empty()) {
            return Err(S3Error::TruncatedListing);
        }
        Ok(HttpResponse::from_parts(head, HttpResponseBody::new(Full::new(body).map_err(|never| match never {}))))
    }

    fn failure(&self, uri: &Uri, status: StatusCode, body: &str) -> S3Error {
        let code = body.split_once("<Code>").and_then(|(_, rest)| rest.split_once("</Code>")).map(|(code, _)| code);
        // Without TLS, a proxy responds in place of a server that it cannot or may not reach.
        let is_proxied = uri.scheme_str() == Some("http") && self.proxies.intercept(uri).is_some();
        if is_proxied && code.is_none() && matches!(status.as_u16(), 407 | 502..=504) {
            return self.unreachable(uri, format!("the response is {status}"));
        }
        S3Error::of_response(status, code)
    }

    fn unreachable(&self, uri: &Uri, cause: String) -> S3Error {
        let address = |uri: &Uri| uri.authority().map(ToString::to_string);
        // The matcher has removed any credentials from the proxy's URL.
        let proxy = self.proxies.intercept(uri).and_then(|proxy| address(proxy.uri()));
        S3Error::of_connection(address(uri), proxy, cause)
    }
}
