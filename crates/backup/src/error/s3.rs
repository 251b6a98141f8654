//! Why a request to S3 failed, and what to do about it.

use std::error::Error;
use std::iter;

use hyper::StatusCode;
use object_store::client::HttpError;

/// The codes that ask for a retry, whatever the status of the response.
const TRANSIENT_CODES: [&str; 8] = [
    "ConditionalRequestConflict",
    "IncompleteBody",
    "InternalError",
    "OperationAborted",
    "RequestTimeout",
    "ServiceUnavailable",
    "SlowDown",
    "Throttling",
];

/// Without other credentials, the library requests this path from EC2's metadata service.
pub const METADATA_TOKEN_PATH: &str = "/latest/api/token";

/// Why a request to S3 failed.
///
/// The error never quotes a response body, because S3 repeats the access key ID and the session
/// token there.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum S3Error {
    #[error("{0} has a space, a line break or another invalid character; remove it")]
    InvalidVariable(&'static str),
    #[error("AWS_REGION {0:?} is invalid; use a name like eu-west-1")]
    InvalidRegion(String),
    #[error("AWS_ENDPOINT_URL is invalid; use https://HOST:PORT or http://HOST:PORT, without credentials")]
    InvalidEndpoint,
    /// The library has rejected the settings before it sent a request.
    #[error("{0}; check the AWS_* variables")]
    InvalidSettings(String),
    #[error("found no credentials for S3; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")]
    NoCredentials,
    #[error("{}{cause}; {}", prefix(host), certificate_advice(cause))]
    Certificate { host: Option<String>, cause: String },
    #[error("{}{cause}; {}", prefix(host), connection_advice(proxy))]
    Unreachable { host: Option<String>, proxy: Option<String>, cause: String },
    /// Like [`S3Error::Rejected`], but the same request may succeed later.
    #[error("the server responded with {code:.64}; it is overloaded or failing")]
    Unavailable { code: String },
    /// `code` is S3's error code, or else the HTTP status.
    #[error("the server responded with {code:.64}; {}", advice(code).unwrap_or("check the S3 server and AWS_ENDPOINT_URL"))]
    Rejected { status: StatusCode, code: String },
    #[error(
        "the server returned only a part of the listing; it must support ListObjectsV2, so upgrade it, or copy the \
         backups to a directory"
    )]
    TruncatedListing,
}

impl S3Error {
    /// Classifies a failed response by its status and by the error code in its body.
    pub(crate) fn of_response(status: StatusCode, code: Option<&str>) -> Self {
        let code = code.map_or_else(|| status.to_string(), str::to_owned);
        let is_transient = match status.as_u16() {
            // S3 sends this status before it completes an upload, so only the code shows a failure.
            200 => advice(&code).is_none(),
            // Not Implemented and Insufficient Storage.
            501 | 507 => false,
            408 | 429 | 500.. => true,
            _ => TRANSIENT_CODES.contains(&code.as_str()),
        };
        if is_transient { S3Error::Unavailable { code } } else { S3Error::Rejected { status, code } }
    }

    /// Classifies a request that got no complete response.
    pub(crate) fn of_connection(host: Option<String>, proxy: Option<String>, cause: String) -> Self {
        if cause.contains("certificate") {
            return S3Error::Certificate { host, cause };
        }
        S3Error::Unreachable { host, proxy, cause }
    }

    /// Whether the server has rejected a write because of its `If-None-Match`.
    pub(crate) fn is_failed_condition(&self) -> bool {
        let S3Error::Rejected { status, code } = self else { return false };
        *status == StatusCode::PRECONDITION_FAILED || code == "PreconditionFailed"
    }

    /// Whether the server may have rejected a header that it does not support.
    pub(crate) fn may_be_unsupported(&self) -> bool {
        matches!(self, S3Error::Rejected { status: StatusCode::BAD_REQUEST | StatusCode::NOT_IMPLEMENTED, .. })
    }

    /// Returns advice to append if the checksum headers may have caused the failure.
    ///
    /// Servers have no common error code for that cause, so every write that is rejected as
    /// malformed or unsupported gets this advice, unless its code has advice of its own.
    pub(super) fn checksum_advice(&self, operation: &str) -> &'static str {
        match self {
            S3Error::Rejected { code, .. }
                if operation == "write" && self.may_be_unsupported() && advice(code).is_none() =>
            {
                ". Set AWS_REQUEST_CHECKSUM_CALCULATION=when_required if the server does not support checksum \
                 headers, or unset it if the bucket has Object Lock"
            }
            _ => "",
        }
    }
}

impl From<object_store::Error> for S3Error {
    /// Recovers the error that the HTTP client has passed through `object_store`.
    fn from(error: object_store::Error) -> Self {
        if let Some(classified) = causes(&error).find_map(|cause| cause.downcast_ref::<S3Error>()) {
            return classified.clone();
        }
        if error.to_string().contains(METADATA_TOKEN_PATH) {
            return S3Error::NoCredentials;
        }
        let cause = root_cause(&error).to_string();
        // A download has failed after its response began, or the client has no CA certificates.
        if causes(&error).any(|cause| cause.is::<HttpError>()) || cause.contains("certificate") {
            return S3Error::of_connection(None, None, cause);
        }
        S3Error::InvalidSettings(cause)
    }
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    iter::successors(Some(error), |&error| error.source())
}

pub fn root_cause<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    causes(error).last().unwrap_or(error)
}

fn connection_advice(proxy: &Option<String>) -> String {
    match proxy {
        Some(proxy) => format!(
            "the request goes through the proxy {proxy}, so check that proxy and HTTPS_PROXY or HTTP_PROXY, or add \
             the server to NO_PROXY"
        ),
        None => "check the S3 server, AWS_ENDPOINT_URL and AWS_REGION".to_owned(),
    }
}

fn prefix(host: &Option<String>) -> String {
    host.as_ref().map(|host| format!("{host}: ")).unwrap_or_default()
}

/// Returns the remedy for a certificate that rustls has rejected with this message.
fn certificate_advice(cause: &str) -> &'static str {
    let is_unfit = ["CaUsedAsEndEntity", "UnsupportedCertVersion", "not valid for any names"];
    if is_unfit.iter().any(|text| cause.contains(text)) {
        "the S3 server needs a certificate that is not a CA and has a subjectAltName. Create one with `openssl req \
         -x509 -noenc -days 3650 -subj /CN=HOST -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:HOST \
         -keyout s3.key -out s3.crt`, using IP: for an address, and restart raftkv with SSL_CERT_FILE set to s3.crt"
    } else if cause.contains("not valid for name") {
        "set AWS_ENDPOINT_URL to a host name that the certificate lists"
    } else if cause.contains("expired") || cause.contains("not valid yet") {
        "renew the S3 server's certificate, or correct this machine's clock"
    } else {
        "set SSL_CERT_FILE to a readable file with the S3 server's CA certificate (for a public CA, install \
         ca-certificates), and restart raftkv"
    }
}

fn advice(code: &str) -> Option<&'static str> {
    Some(match code {
        "NoSuchBucket" => "create the bucket, or correct its name",
        "NoSuchKey" => "check the URL",
        "PreconditionFailed" => "check whether another program writes the same object",
        "InvalidAccessKeyId" => "check AWS_ACCESS_KEY_ID",
        "SignatureDoesNotMatch" => "check AWS_SECRET_ACCESS_KEY",
        "ExpiredToken" | "InvalidToken" => "check AWS_SESSION_TOKEN",
        "AccessDenied" | "403 Forbidden" => {
            "check that the credentials allow listing, reading, writing and deleting objects"
        }
        "AuthorizationHeaderMalformed" | "PermanentRedirect" | "301 Moved Permanently" => "check AWS_REGION",
        "QuotaExceeded" | "XMinioStorageFull" | "507 Insufficient Storage" => "free some space, or raise the quota",
        "RequestTimeTooSkewed" => "correct this machine's clock",
        _ => return None,
    })
}
