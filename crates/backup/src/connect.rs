//! Builds an S3 client from the `AWS_*` variables, and explains its errors.

use std::error::Error as _;
use std::iter;
use std::time::Duration;

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Setting};
use object_store::{ClientConfigKey, RetryConfig};

/// How long the server may be silent. It includes the time to send one part.
const READ_TIMEOUT: &str = "30s";
/// The limit for one request, including the download of a whole backup.
const REQUEST_TIMEOUT: &str = "24h";

/// A request is retried briefly. After that, the schedule or the operator starts over.
const RETRIES_MAX: usize = 2;
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

const CA_ADVICE: &str = "install ca-certificates, or set SSL_CERT_FILE to a file with the server's CA";

/// Returns a client without contacting the server. This blocks while it reads the CA certificates.
pub fn client(bucket: &str) -> Result<AmazonS3, String> {
    // This fails if an earlier call has installed it.
    (*raftkv_tls::provider()).clone().install_default().ok();
    let builder = AmazonS3Builder::from_env();
    let get = |setting| builder.get_config_value(&setting);
    // The library panics on values that do not fit into a URL or a header.
    for (setting, variable) in [(Setting::AccessKeyId, "AWS_ACCESS_KEY_ID"), (Setting::Token, "AWS_SESSION_TOKEN")] {
        if get(setting).is_some_and(|value| !value.bytes().all(|byte| byte.is_ascii_graphic())) {
            return Err(format!("{variable} has a space, a line break or another invalid character; remove it"));
        }
    }
    let is_region =
        |name: &str| !name.is_empty() && name.bytes().all(|c| c.is_ascii_alphanumeric() || b"-_".contains(&c));
    if let Some(region) = get(Setting::Region).filter(|region| !is_region(region)) {
        return Err(format!("AWS_REGION {region:?} is invalid; use a name like eu-west-1"));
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
        .map_err(|error| explain(&error))
}

/// Checks an endpoint, and returns whether it has no TLS.
fn is_plain(endpoint: &str) -> Result<bool, String> {
    let is_valid = endpoint.parse::<hyper::Uri>().is_ok() && !endpoint.contains(['@', '?', '#']);
    match reqwest::Url::parse(endpoint) {
        Ok(url) if is_valid && endpoint.contains("://") && ["http", "https"].contains(&url.scheme()) => {
            Ok(url.scheme() == "http")
        }
        _ => {
            Err("AWS_ENDPOINT_URL is invalid; use https://HOST:PORT or http://HOST:PORT, without credentials"
                .to_owned())
        }
    }
}

/// Returns the cause of an error, and what to do about it.
///
/// It never quotes a response body: S3 repeats the access key ID and the session token there.
pub fn explain(error: &object_store::Error) -> String {
    let text = error.to_string();
    let between = |start, end| Some(text.split_once(start)?.1.split_once(end)?.0);
    if text.contains("/latest/api/token") {
        return "found no credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give the machine a role"
            .to_owned();
    }
    if let Some(code) = between("<Code>", "</Code>").or(between("status code: ", ":")) {
        let advice = match code {
            "NoSuchBucket" => "create the bucket, or correct its name",
            "NoSuchKey" => "check the URL",
            "InvalidAccessKeyId" => "check AWS_ACCESS_KEY_ID",
            "SignatureDoesNotMatch" => "check AWS_SECRET_ACCESS_KEY",
            "ExpiredToken" | "InvalidToken" => "check AWS_SESSION_TOKEN",
            "AccessDenied" | "403 Forbidden" => "check the credentials, and that they may list, read, write and delete",
            "AuthorizationHeaderMalformed" | "PermanentRedirect" => "check AWS_REGION",
            "RequestTimeTooSkewed" => "correct this machine's clock",
            _ => "check the S3 server and AWS_ENDPOINT_URL",
        };
        return format!("the server responded with {code:.64}; {advice}");
    }
    let cause =
        iter::successors(error.source(), |error| (*error).source()).last().map_or(text.clone(), ToString::to_string);
    let server = between("://", "/").map_or_else(String::new, |host| format!("{host}: "));
    match cause {
        _ if cause.starts_with("Server returned") => {
            format!("{server}the server responded with an error; check its log")
        }
        _ if cause.contains("certificate") => format!("{server}{cause}; {CA_ADVICE}"),
        _ if server.is_empty() => format!("{cause}; check the AWS_* variables"),
        _ => format!("{server}{cause}; check the S3 server, AWS_ENDPOINT_URL and AWS_REGION"),
    }
}

/// Whether the server has no space, or the bucket exceeds its quota. S3 has no standard code for
/// that.
pub fn is_full(error: &object_store::Error) -> bool {
    let text = error.to_string();
    ["507 Insufficient Storage", "QuotaExceeded</Code>", "StorageFull</Code>"].iter().any(|sign| text.contains(sign))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quota_errors_mean_a_full_bucket() {
        for (response, expected) in [
            ("507 Insufficient Storage: <Code>XMinioStorageFull</Code>", true),
            ("403 Forbidden: <Code>QuotaExceeded</Code>", true),
            ("403 Forbidden: <Code>AccessDenied</Code>", false),
        ] {
            let source = format!("Server returned non-2xx status code: {response}").into();
            assert_eq!(is_full(&object_store::Error::Generic { store: "S3", source }), expected, "{response}");
        }
    }

    #[test]
    fn response_body_is_never_quoted() {
        for text in [
            "Server returned non-2xx status code: 403 Forbidden: <Code>InvalidToken</Code><Token>hunter2</Token>",
            "Server returned non-2xx status code: 502 Bad Gateway: x-amz-security-token: hunter2",
            "Server returned error response: hunter2",
        ] {
            let explained = explain(&object_store::Error::Generic { store: "S3", source: text.into() });
            assert!(explained.contains("responded with") && !explained.contains("hunter2"), "{explained}");
        }
    }

    #[test]
    fn endpoint_that_would_panic_is_rejected() {
        assert_eq!((is_plain("http://s3:8333"), is_plain("https://s3/")), (Ok(true), Ok(false)));
        for endpoint in ["", "s3:8333", "http:8333", "http://s3:99999", "http://s3 ", "http://id:key@s3", "ftp://s3"] {
            assert!(is_plain(endpoint).is_err(), "{endpoint}");
        }
    }
}
