//! Serves the web console, whose files are embedded in the binary. `README.md` has the design.
//!
//! The page is at `/`, which cannot be a key, and its other files are under the reserved `/ui/`.
//! These files contain no stored data, so they need no login, and other sites may link to them.

use hyper::header::{ACCEPT, CONTENT_SECURITY_POLICY, HeaderValue, LOCATION, REFERRER_POLICY};
use hyper::{HeaderMap, Method, StatusCode};
use raftkv_front_end::http::response::{HttpResponse, ResponseBuilder};

use crate::rest::headers::{accepts, is_read};

/// The page runs only its own files, talks only to its own origin, and cannot be framed. Trusted
/// Types disable `innerHTML` and its relatives, so a key or a value never becomes markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
                      require-trusted-types-for 'script'; trusted-types 'none'";

macro_rules! files {
    ($($name:literal),*) => { &[$(($name, include_str!($name))),*] };
}

const FILES: &[(&str, &str)] = files![
    "api.js",
    "app.js",
    "bytes.js",
    "changes.js",
    "charts.js",
    "clients.js",
    "cluster.js",
    "demo.js",
    "diagram.js",
    "diff.js",
    "dom.js",
    "download.js",
    "editor.js",
    "format.js",
    "health.js",
    "hints.js",
    "history.js",
    "icon.svg",
    "key.js",
    "keys.js",
    "leases.js",
    "listing.js",
    "locks.js",
    "log.js",
    "login.js",
    "mask.js",
    "memory.js",
    "monitor.js",
    "paths.js",
    "preview.js",
    "session.js",
    "settings.js",
    "style.css",
    "undo.js",
    "users.js",
    "value.js"
];

/// A part of the console.
pub enum Resource {
    File {
        media_type: &'static str,
        content: &'static str,
    },
    /// Redirects to the page from `/ui/`, where Consul has its console.
    Redirect,
}

impl Resource {
    /// Returns the resource that a request asks for. Only a browser gets the page at `/`. Any other
    /// client has probably left the key out of its URL, and gets an error.
    pub fn find(method: &Method, path: &str, headers: &HeaderMap) -> Option<Self> {
        if !is_read(method) {
            return None;
        }
        match path {
            "/" if accepts(headers.get(ACCEPT), "text/html") => {
                Some(Resource::File { media_type: "text/html; charset=utf-8", content: include_str!("index.html") })
            }
            "/ui/" => Some(Resource::Redirect),
            _ => {
                let name = path.strip_prefix("/ui/")?;
                let (_, content) = FILES.iter().find(|(file, _)| *file == name)?;
                let media_type = match name.rsplit_once('.') {
                    Some((_, "css")) => "text/css; charset=utf-8",
                    Some((_, "svg")) => "image/svg+xml",
                    _ => "text/javascript; charset=utf-8",
                };
                Some(Resource::File { media_type, content })
            }
        }
    }

    pub fn respond(self, builder: ResponseBuilder) -> HttpResponse {
        match self {
            Resource::File { media_type, content } => builder
                .with(CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY))
                .with(REFERRER_POLICY, HeaderValue::from_static("same-origin"))
                .content(StatusCode::OK, HeaderValue::from_static(media_type), content),
            // Relative, because a proxy may serve the member under a path.
            Resource::Redirect => builder.with(LOCATION, HeaderValue::from_static("../")).empty(StatusCode::FOUND),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn console_stays_below_185_kb() {
        let bytes = FILES.iter().map(|(_, content)| content.len()).sum::<usize>() + include_str!("index.html").len();
        assert!(bytes < 185_000, "{bytes} bytes");
    }
}
