//! Parses the URL of a backup, a directory or an S3 prefix.

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use object_store::path::Path as Key;
use percent_encoding::percent_decode_str;
use raftkv_base::typed_path;

use crate::Error;
use crate::files::name::{FileName, is_hour_directory};

/// S3's limit for the key of an object.
const KEY_BYTES_MAX: usize = 1024;

const FORMS: &str = "use a path, file:///PATH or s3://BUCKET/PREFIX";
const INVALID_KEY: &str =
    "the S3 key is invalid; use up to 1024 bytes, without control characters and without empty, . or .. segments";

/// Where backups are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    Path(PathBuf),
    S3(S3Url),
}

/// An object or a prefix in a bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct S3Url {
    pub(crate) bucket: String,
    pub(crate) key: Key,
    /// Whether the URL names only the bucket, or ends with a slash.
    pub(crate) is_prefix: bool,
}

impl Location {
    /// Parses a path or a URL. The error never quotes it, because it may contain credentials.
    pub fn parse(text: &OsStr) -> Result<Self, String> {
        let lossy = text.to_string_lossy();
        match lossy.split_once("://") {
            None if text.is_empty() => Err(format!("the URL is empty; {FORMS}")),
            None if lossy.starts_with("s3:") || lossy.starts_with("s3//") => Err(format!("the URL lacks ://; {FORMS}")),
            None if text == "-" => Err(format!("this command cannot use stdin or stdout; {FORMS}")),
            None => Location::path(text.into()),
            Some(("file", path)) if path.starts_with('/') => {
                let decoded = OsString::from_vec(percent_decode_str(path).collect());
                Location::path(decoded.into())
            }
            Some(("file", _)) => Err("a file URL must have an absolute path and no host; use file:///PATH".to_owned()),
            Some(("s3", rest)) => S3Url::parse(rest).map(Location::S3),
            Some(_) => {
                Err(format!("the URL has an unknown scheme; {FORMS}, and set the S3 server in AWS_ENDPOINT_URL"))
            }
        }
    }

    /// Fails for an archive file or the directory of an hour, which only their whole target can
    /// restore. Read as a target, that directory would lack the writes of the later hours.
    pub(crate) fn reject_part_of_target(&self) -> Result<(), Error> {
        let url = self.to_string();
        let path = url.trim_end_matches('/');
        let hour = match path.rsplit_once('/') {
            Some((directory, _)) if FileName::from_url(path).is_some_and(|name| name.is_archive()) => directory,
            _ => path,
        };
        match hour.rsplit_once('/') {
            Some((target, name)) if is_hour_directory(name) => {
                Err(Error::PartOfTarget { url: path.to_owned(), target: format!("{target}/") })
            }
            _ => Ok(()),
        }
    }

    /// Like [`Location::reject_part_of_target`], for the directory that links and `..` lead to. This
    /// blocks on a hung disk.
    pub(crate) fn reject_link_to_part(&self) -> Result<(), Error> {
        match self {
            Location::Path(path) if path.is_dir() => {
                let resolved = path.canonicalize().map_err(|error| Error::file("open", path, error))?;
                Location::Path(resolved).reject_part_of_target()
            }
            Location::Path(_) | Location::S3(_) => Ok(()),
        }
    }

    fn path(path: PathBuf) -> Result<Self, String> {
        match typed_path::check(&path) {
            Ok(()) => Ok(Location::Path(path)),
            Err(why) => Err(format!("{why}. Backups can be in a path, file:///PATH or s3://BUCKET/PREFIX")),
        }
    }
}

impl S3Url {
    fn parse(text: &str) -> Result<Self, String> {
        // A secret key may contain slashes, so the @ may come after the first one.
        if text.contains(['@', '?']) {
            return Err("an S3 URL must not contain credentials or a query (@ or ?); set AWS_ACCESS_KEY_ID and \
                        AWS_SECRET_ACCESS_KEY instead"
                .to_owned());
        }

        let (bucket, key) = text.split_once('/').unwrap_or((text, ""));
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || ".-_".contains(c);
        if !bucket.starts_with(char::is_alphanumeric) || bucket.len() > 255 || !bucket.chars().all(is_allowed) {
            return Err(
                "the bucket name is invalid; use s3://BUCKET/PREFIX, and set the S3 server in AWS_ENDPOINT_URL"
                    .to_owned(),
            );
        }

        let is_prefix = key.is_empty() || key.ends_with('/');
        // Only a request could tell whether such a prefix exists, so a final slash confirms it.
        if !is_prefix && let Some(why) = typed_path::mistake(&format!("/{key}")) {
            return Err(format!("the S3 key {why}. To use that name as a prefix, end it with a slash"));
        }
        if key.len() > KEY_BYTES_MAX {
            return Err(INVALID_KEY.to_owned());
        }
        let key = Key::parse(key).map_err(|_| INVALID_KEY)?;
        Ok(S3Url { bucket: bucket.to_owned(), key, is_prefix })
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Location::Path(path) => typed_path::shown(path).display().fmt(f),
            Location::S3(url) => url.fmt(f),
        }
    }
}

impl fmt::Display for S3Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.key.is_root() { "" } else { "/" };
        write!(f, "s3://{}{separator}{}", self.bucket, self.key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_and_urls_are_parsed() {
        for (text, shown) in [
            ("/a/b", "/a/b"),
            ("file:///a%20b", "/a b"),
            ("s3://b/", "s3://b"),
            ("s3://b/p # q/", "s3://b/p # q"),
            ("s3://b/p/q/", "s3://b/p/q"),
        ] {
            assert_eq!(Location::parse(text.as_ref()).unwrap().to_string(), shown);
        }
    }

    #[test]
    fn invalid_url_is_rejected_without_quoting_it() {
        for text in [
            "",
            "-",
            "file:///hunter2 # nightly",
            "s3://b/hunter2 # nightly",
            "s3://b/hunter2 ",
            "hunter2@nas:/kv",
            "s3://",
            "s3:/hunter2",
            "s3//hunter2",
            "s3://id:hunter2@b/p",
            "s3://id:hun/ter2@b",
            "s3://id:hunter2",
            "s3://b/p?X-Amz-Signature=hunter2",
            "s3://b/../hunter2",
            "https://id:hunter2@host/b",
            "file://id:hunter2@host/b",
        ] {
            assert!(!Location::parse(text.as_ref()).unwrap_err().contains("hun"), "{text}");
        }
    }
}
