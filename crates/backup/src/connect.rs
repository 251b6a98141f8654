//! Builds an S3 client from the `AWS_*` variables.

use std::time::Duration;

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Setting};
use object_store::{ClientConfigKey, RetryConfig};

use super::s3_error::S3Error;

/// How long the server may be silent. It includes the time to send one part.
const READ_TIMEOUT: &str = "30s";
/// The limit for one request, including the download of a whole backup.
const REQUEST_TIMEOUT: &str = "24h";

/// A request is retried briefly. After that, the schedule or the operator starts over.
const RETRIES_MAX: usize = 2;
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns a client without contacting the server. This blocks while it reads the CA certificates.
pub fn client(bucket: &str) -> Result<AmazonS3, S3Error> {
    // This fails if an earlier call has installed it.
    (*raftkv_tls::provider()).clone().install_default().ok();
    let builder = AmazonS3Builder::from_env();
    let get = |setting| builder.get_config_value(&setting);
    // The library panics on values that do not fit into a URL or a header.
    for (setting, variable) in [(Setting::AccessKeyId, "AWS_ACCESS_KEY_ID"), (Setting::Token, "AWS_SESSION_TOKEN")] {
        if get(setting).is_some_and(|value| !value.bytes().all(|byte| byte.is_ascii_graphic())) {
            return Err(S3Error::InvalidVariable(variable));
        }
    }
    let is_region =
        |name: &str| !name.is_empty() && name.bytes().all(|c| c.is_ascii_alphanumeric() || b"-_".contains(&c));
    if let Some(region) = get(Setting::Region).filter(|region| !is_region(region)) {
        return Err(S3Error::InvalidRegion(region));
    }
    let endpoint = get(Setting::S3Endpoint).or(get(Setting::Endpoint));
    let is_plain = endpoint.map_or(Ok(false), |endpoint| is_plain(&endpoint))?;
    // Without this, even a plain connection fails on a machine that has no CA certificates.
    let needs_no_ca = is_plain && get(Setting::WebIdentityTokenFile).is_none();
    let option = Setting::Client;
    builder
        .with_bucket_name(bucket)
        .with_allow_http(is_plain)
        .with_config(option(ClientConfigKey::NoSystemCertificates), needs_no_ca.to_string())
        .with_config(option(ClientConfigKey::ReadTimeout), READ_TIMEOUT)
        .with_config(option(ClientConfigKey::Timeout), REQUEST_TIMEOUT)
        // Some S3 servers lack bulk deletion.
        .with_disable_bulk_delete(true)
        .with_retry(RetryConfig { max_retries: RETRIES_MAX, retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() })
        .build()
        .map_err(S3Error::from)
}

/// Checks an endpoint, and returns whether it has no TLS.
fn is_plain(endpoint: &str) -> Result<bool, S3Error> {
    let is_valid = endpoint.parse::<hyper::Uri>().is_ok() && !endpoint.contains(['@', '?', '#']);
    match reqwest::Url::parse(endpoint) {
        Ok(url) if is_valid && endpoint.contains("://") && ["http", "https"].contains(&url.scheme()) => {
            Ok(url.scheme() == "http")
        }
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
