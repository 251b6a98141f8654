//! Why a request to S3 failed, and what to do about it.

const TRANSIENT_STATUSES: [&str; 6] = ["408", "429", "500", "502", "503", "504"];

/// S3 also sends these codes with the status 200 or 400.
const TRANSIENT_CODES: [&str; 4] = ["InternalError", "SlowDown", "RequestTimeout", "IncompleteBody"];

/// Why a request to S3 failed.
///
/// The error never quotes a response body, because S3 repeats the access key ID and the session
/// token there.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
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
    #[error("{}{cause}; check the S3 server, AWS_ENDPOINT_URL and AWS_REGION", prefix(host))]
    Unreachable { host: Option<String>, cause: String },
    /// Like [`S3Error::Rejected`], but the same request may succeed later.
    #[error("the server responded with {code:.64}; it is overloaded or failing")]
    Unavailable { code: String },
    /// `code` is S3's error code, or else the HTTP status.
    #[error("the server responded with {code:.64}; {}", advice(code).unwrap_or("check the S3 server and AWS_ENDPOINT_URL"))]
    Rejected { code: String },
    /// The response has neither an error code nor a failed status.
    #[error("{}the server responded with an error; check its log", prefix(host))]
    RejectedWithoutCode { host: Option<String> },
}

impl S3Error {
    /// Returns advice to append if the checksum headers may have caused the failure.
    ///
    /// Servers have no common error code for that cause, so every rejected write gets this advice,
    /// unless its code has advice of its own.
    pub(super) fn checksum_advice(&self, operation: &str) -> &'static str {
        match self {
            S3Error::Rejected { code } if operation == "write" && advice(code).is_none() => {
                ". Set AWS_REQUEST_CHECKSUM_CALCULATION=when_required if the server does not support checksum \
                 headers, or unset it if the bucket has Object Lock"
            }
            _ => "",
        }
    }
}

impl From<object_store::Error> for S3Error {
    /// Classifies an error of `object_store` by its text.
    ///
    /// The library keeps the types with the URL, the status and the body of a response private, so
    /// the text is the only source. No other code parses it.
    fn from(error: object_store::Error) -> Self {
        let text = error.to_string();
        // Without keys, the library ends up asking EC2's metadata service.
        if text.contains("/latest/api/token") {
            return S3Error::NoCredentials;
        }

        let status = between(&text, "status code: ", ":");
        if let Some(code) = between(&text, "<Code>", "</Code>").or(status) {
            let is_transient = TRANSIENT_CODES.contains(&code)
                || status.is_some_and(|status| TRANSIENT_STATUSES.iter().any(|number| status.starts_with(number)));
            let code = code.to_owned();
            return if is_transient { S3Error::Unavailable { code } } else { S3Error::Rejected { code } };
        }

        let host = between(&text, "://", "/").map(str::to_owned);
        let cause = root_cause(&error).to_string();
        if cause.starts_with("Server returned") {
            return S3Error::RejectedWithoutCode { host };
        }
        if cause.contains("certificate") {
            return S3Error::Certificate { host, cause };
        }
        // An error that occurs while reading a response body has no URL, and so no host.
        if host.is_some() || text.contains("HTTP error") {
            return S3Error::Unreachable { host, cause };
        }
        S3Error::InvalidSettings(cause)
    }
}

fn root_cause(mut error: &dyn std::error::Error) -> &dyn std::error::Error {
    while let Some(source) = error.source() {
        error = source;
    }
    error
}

fn between<'a>(text: &'a str, start: &str, end: &str) -> Option<&'a str> {
    let (_, rest) = text.split_once(start)?;
    let (found, _) = rest.split_once(end)?;
    Some(found)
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
        "InvalidAccessKeyId" => "check AWS_ACCESS_KEY_ID",
        "SignatureDoesNotMatch" => "check AWS_SECRET_ACCESS_KEY",
        "ExpiredToken" | "InvalidToken" => "check AWS_SESSION_TOKEN",
        "AccessDenied" | "403 Forbidden" => {
            "check that the credentials allow listing, reading, writing and deleting objects"
        }
        "AuthorizationHeaderMalformed" | "PermanentRedirect" => "check AWS_REGION",
        "RequestTimeTooSkewed" => "correct this machine's clock",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn convert(text: &str) -> S3Error {
        object_store::Error::Generic { store: "S3", source: text.into() }.into()
    }

    #[test]
    fn response_body_is_never_quoted() {
        for text in [
            "Server returned non-2xx status code: 403 Forbidden: <Code>InvalidToken</Code><Token>hunter2</Token>",
            "Server returned non-2xx status code: 502 Bad Gateway: x-amz-security-token: hunter2",
            "Server returned error response: hunter2",
        ] {
            let explained = convert(text).to_string();
            assert!(explained.contains("responded with") && !explained.contains("hunter2"), "{explained}");
        }
    }
}
