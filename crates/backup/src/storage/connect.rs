//! Builds an S3 client from the `AWS_*` variables.

use std::env;
use std::sync::Arc;
use std::time::Duration;

use hyper::header::{HeaderMap, HeaderValue, IF_NONE_MATCH};
use hyper_util::client::proxy::matcher::Matcher;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Setting, Checksum};
use object_store::client::ReqwestConnector;
use object_store::{ClientConfigKey, ClientOptions, RetryConfig};
use rustls::crypto::ring::kx_group::SECP384R1;

use super::http_client::{self, CONNECT_TIMEOUT};
use super::responses::CheckedConnector;
use crate::error::s3::S3Error;

/// Limits for retrying the first request to EC2's metadata service. They are low, so that the
/// request fails quickly on a machine without an IAM role.
const RETRIES_MAX: usize = 2;
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// The clients of one bucket, which share their credentials and connections.
#[derive(Clone)]
pub struct Clients {
    pub plain: AmazonS3,
    /// Sends `If-None-Match: *`. The library has no other way to complete a multipart upload with
    /// that condition.
    pub if_absent: AmazonS3,
}

/// Returns clients without contacting the server. This blocks while it reads the CA certificates.
pub fn clients(bucket: &str) -> Result<Clients, S3Error> {
    install_crypto_provider();
    let builder = AmazonS3Builder::from_env();
    check_settings(&builder)?;
    let get = |setting| builder.get_config_value(&setting);
    let is_plain = match get(Setting::S3Endpoint).or(get(Setting::Endpoint)) {
        Some(endpoint) => is_plain(&endpoint)?,
        None => false,
    };
    // Skip loading the CA certificates for a plain HTTP endpoint. Otherwise the client would fail
    // on a machine that has none. A web identity still needs the certificates, because the client
    // exchanges its token over HTTPS.
    let needs_no_ca = is_plain && get(Setting::WebIdentityTokenFile).is_none();
    let has_checksum = get(Setting::Checksum).is_some();
    let mut builder = builder
        .with_bucket_name(bucket)
        .with_allow_http(is_plain)
        .with_config(Setting::Client(ClientConfigKey::NoSystemCertificates), needs_no_ca.to_string())
        .with_config(Setting::Client(ClientConfigKey::ConnectTimeout), format!("{CONNECT_TIMEOUT:?}"))
        // Some S3 servers lack bulk deletion.
        .with_disable_bulk_delete(true)
        .with_retry(RetryConfig { max_retries: RETRIES_MAX, retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() });
    if !has_checksum && wants_checksums() {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }

    // The library fetches the credentials with its own client. Only the requests to the bucket get
    // our timeouts.
    let proxies = Arc::new(Matcher::from_system());
    let http = CheckedConnector { connector: ReqwestConnector::default(), proxies: Arc::clone(&proxies) };
    let credentials = builder.clone().with_http_connector(http).build()?.credentials().clone();

    let uses_proxies = !excludes_all_proxies();
    let connector = http_client::S3HttpClient::new(!is_plain, uses_proxies)
        .map_err(|error| S3Error::InvalidSettings(error.to_string()))?;
    let proxies = if uses_proxies { proxies } else { Arc::new(Matcher::builder().build()) };
    let http = CheckedConnector { connector, proxies };
    let no_retries = RetryConfig { max_retries: 0, ..RetryConfig::default() };
    let builder = builder.with_credentials(credentials).with_http_connector(http).with_retry(no_retries);
    let condition = HeaderMap::from_iter([(IF_NONE_MATCH, HeaderValue::from_static("*"))]);
    let options = ClientOptions::new().with_allow_http(is_plain).with_default_headers(condition);
    Ok(Clients { if_absent: builder.clone().with_client_options(options).build()?, plain: builder.build()? })
}

/// Sets the algorithms of the HTTP clients. Unlike a member's ports, they offer the curve P-384,
/// which some servers require.
pub(super) fn install_crypto_provider() {
    let mut provider = (*raftkv_tls::provider()).clone();
    provider.kx_groups.push(SECP384R1);
    // An error only means that a provider is installed already.
    provider.install_default().ok();
}

/// Whether `NO_PROXY` has the wildcard, which `reqwest` applies to host names but not to addresses.
fn excludes_all_proxies() -> bool {
    let hosts = env::var("NO_PROXY").or_else(|_| env::var("no_proxy")).unwrap_or_default();
    hosts.split(',').any(|host| host.trim() == "*")
}

/// Whether uploads get checksum headers. Object Lock requires them, and some older servers reject
/// them. The AWS SDKs read the same variable.
fn wants_checksums() -> bool {
    !env::var_os("AWS_REQUEST_CHECKSUM_CALCULATION").is_some_and(|when| when.eq_ignore_ascii_case("when_required"))
}

/// Rejects values that do not fit into a URL or a header, because `object_store` panics on them.
fn check_settings(builder: &AmazonS3Builder) -> Result<(), S3Error> {
    for (setting, variable) in [(Setting::AccessKeyId, "AWS_ACCESS_KEY_ID"), (Setting::Token, "AWS_SESSION_TOKEN")] {
        let value = builder.get_config_value(&setting).unwrap_or_default();
        if !value.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(S3Error::InvalidVariable(variable));
        }
    }
    if let Some(region) = builder.get_config_value(&Setting::Region) {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
        if region.is_empty() || !region.chars().all(is_allowed) {
            return Err(S3Error::InvalidRegion(region));
        }
    }
    Ok(())
}

/// Checks an endpoint, and returns whether it has no TLS.
fn is_plain(endpoint: &str) -> Result<bool, S3Error> {
    let has_only_address = endpoint.contains("://") && !endpoint.contains(['@', '?', '#']);
    if !has_only_address || endpoint.parse::<hyper::Uri>().is_err() {
        return Err(S3Error::InvalidEndpoint);
    }
    let url = reqwest::Url::parse(endpoint).map_err(|_| S3Error::InvalidEndpoint)?;
    match url.scheme() {
        "http" => Ok(true),
        "https" => Ok(false),
        _ => Err(S3Error::InvalidEndpoint),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_that_would_panic_is_rejected() {
        assert_eq!((is_plain("http://s3:8333"), is_plain("https://s3/")), (Ok(true), Ok(false)));
        for endpoint in ["", "s3:8333", "http:8333", "http://s3:99999", "http://s3 ", "http://id:key@s3", "ftp://s3"] {
            assert!(is_plain(endpoint).is_err(), "{endpoint}");
        }
    }
}
