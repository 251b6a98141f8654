//! The `Authorization` header, and the metadata in which etcd's clients send their token.

use base64::prelude::{BASE64_STANDARD, Engine};
use hyper::HeaderMap;
use hyper::header::{AUTHORIZATION, HeaderName, HeaderValue};
use raftkv_store::{Credentials, LastPassword};

static TOKEN: HeaderName = HeaderName::from_static("token");

/// The credentials of a request.
pub enum Authorization {
    /// The decoded `user:password` of RFC 7617.
    Basic(Vec<u8>),
    /// A token, which starts at `offset` in the header.
    Token { header: HeaderValue, offset: usize },
}

impl Authorization {
    pub fn of_http(headers: &mut HeaderMap) -> Option<Self> {
        headers.remove(AUTHORIZATION).and_then(Authorization::parse)
    }

    pub fn of_grpc(headers: &mut HeaderMap) -> Option<Self> {
        headers.remove(&TOKEN).and_then(Authorization::parse).or_else(|| Authorization::of_http(headers))
    }

    /// Like etcd's gateway, this takes a header `Grpc-Metadata-NAME` as the metadata `NAME`.
    pub fn of_gateway(headers: &mut HeaderMap) -> Option<Self> {
        let names = ["grpc-metadata-token", "authorization", "grpc-metadata-authorization"];
        names.into_iter().find_map(|name| headers.remove(name).and_then(Authorization::parse))
    }

    /// Parses a header. Returns `None` only if it is empty: a malformed header counts as wrong
    /// credentials, so that the request cannot fall back to the client certificate.
    pub fn parse(header: HeaderValue) -> Option<Self> {
        let value = header.as_bytes();
        if value.is_empty() {
            return None;
        }
        if let Some(encoded) = strip_scheme(value, b"Basic ") {
            return Some(Authorization::Basic(BASE64_STANDARD.decode(encoded).unwrap_or_default()));
        }
        // etcd's clients send the token without a scheme.
        let offset = strip_scheme(value, b"Bearer ").map_or(0, |token| value.len() - token.len());
        Some(Authorization::Token { header, offset })
    }

    pub fn credentials<'a>(&'a self, last: &'a LastPassword) -> Credentials<'a> {
        match self {
            Authorization::Basic(text) => {
                let mut parts = text.splitn(2, |byte| *byte == b':');
                let user = parts.next().unwrap_or_default();
                let password = parts.next().unwrap_or_default();
                Credentials::Password { user, password, last }
            }
            Authorization::Token { header, offset } => Credentials::Token(&header.as_bytes()[*offset..]),
        }
    }
}

/// Returns what follows `scheme` in a header value, ignoring the case of the scheme.
fn strip_scheme<'a>(value: &'a [u8], scheme: &[u8]) -> Option<&'a [u8]> {
    let (start, rest) = value.split_at_checked(scheme.len())?;
    if start.eq_ignore_ascii_case(scheme) { Some(rest.trim_ascii_start()) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_names_a_user_or_a_token() {
        for (header, expected) in [
            ("Basic YXBwOmE6Yg==", Some("app has a:b")),
            ("bASIC   YXBw", Some("app has ")),
            ("Basic !", Some(" has ")),
            ("Bearer abc", Some("token abc")),
            ("abc", Some("token abc")),
            ("Digest abc", Some("token Digest abc")),
            ("", None),
        ] {
            let found = Authorization::parse(HeaderValue::from_static(header)).map(|found| {
                match found.credentials(&LastPassword::default()) {
                    Credentials::Password { user, password, .. } => [user, b" has ", password].concat(),
                    Credentials::Token(token) => [b"token ", token].concat(),
                }
            });
            assert_eq!(found.as_deref(), expected.map(str::as_bytes), "{header}");
        }
    }
}
