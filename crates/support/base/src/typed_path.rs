//! Checks and shows the paths that users type.
//!
//! Almost any text is a valid path. So a member with `data-dir = "~/kv"` would create a directory
//! named `~`, and a backup to `nas:/kv` would stay on the local disk.

use std::path::{self, Path, PathBuf};

const QUOTES: [char; 6] = ['"', '\'', '“', '”', '‘', '’'];

/// Fails if a path is evidently a mistake, unless it exists. The error does not repeat the path.
pub fn check(path: &Path) -> Result<(), String> {
    match mistake(&path.to_string_lossy()) {
        Some(why) if path.symlink_metadata().is_err() => Err(format!("the path {why}")),
        _ => Ok(()),
    }
}

/// Returns the absolute form of a path for a message, because the reader of a log may not know the
/// working directory.
pub fn shown(path: &Path) -> PathBuf {
    path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// Returns the same path in a form that no program takes for a flag.
pub fn without_leading_dash(path: &Path) -> PathBuf {
    let has_dash = path.as_os_str().as_encoded_bytes().starts_with(b"-");
    if has_dash { Path::new(".").join(path) } else { path.to_owned() }
}

/// Returns why a path is evidently a mistake. The reason continues the words "the path".
pub fn mistake(text: &str) -> Option<&'static str> {
    let (first_component, is_nested) = text.split_once('/').map_or((text, false), |(first, _)| (first, true));
    // A digit follows the colon of a time, as in `backup-17:00`, and the sign in `Copy #2`.
    let is_no_number = |rest: &str| !rest.starts_with(|c: char| c.is_ascii_digit());
    let has_host = first_component.split_once(':').is_some_and(|(_, rest)| {
        let is_port = is_nested && rest.len() > 2 && rest.parse::<u16>().is_ok();
        is_port || is_no_number(rest)
    });
    Some(if text.starts_with(['~', '$', '%']) || text.contains("/$") || text.contains("${") {
        "starts with ~ or includes a variable, which only a shell expands; write the full path"
    } else if text.starts_with(QUOTES) || text.ends_with(QUOTES) {
        "includes quotes; remove them"
    } else if text.split_once(" #").is_some_and(|(_, rest)| is_no_number(rest)) {
        "includes a # comment; move the comment to its own line"
    } else if text.trim() != text || text.contains(char::is_control) {
        "has white space at one end, or a control character such as a Windows line ending; remove it"
    } else if has_host || first_component.ends_with(':') || text.starts_with(r"\\") {
        "looks like HOST:PATH, a URL or a Windows path; mount a remote file system and use its mount point, or start \
         a local path with ./"
    } else {
        return None;
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evident_mistake_is_named() {
        for (paths, cause) in [
            (
                &["~", "~/kv", "~ann/kv", "$HOME/kv", "/var/$USER/kv", "kv-${ID}", r"%APPDATA%\kv"][..],
                "only a shell expands",
            ),
            (&["\"/kv\"", "'kv'", "/kv\"", "“kv”"], "quotes"),
            (&["/kv # the data", "/kv #data"], "comment"),
            (&["/kv ", " /kv", "/kv\r", "/kv\t# data", "/kv\u{a0}"], "white space"),
            (
                &[
                    "nas:/kv",
                    "kv@nas:kv",
                    "nas:",
                    "minio:9000/kv",
                    "10.0.0.1:/kv",
                    "[2001:470::1]:/kv",
                    r"C:\kv",
                    r"\\nas\kv",
                ],
                "HOST:PATH",
            ),
        ] {
            for path in paths {
                assert!(check(Path::new(path)).unwrap_err().contains(cause), "{path}");
            }
        }
    }

    #[test]
    fn unusual_path_is_accepted() {
        for path in [
            "kv",
            "my kv",
            "./~",
            "./nas:/kv",
            "/a:b",
            "17:00/kv",
            "kv~",
            "2026-03-06T17:00:00Z.backup",
            "Ann's/Copy #2",
        ] {
            assert_eq!(check(Path::new(path)), Ok(()), "{path}");
        }
    }

    #[test]
    fn existing_path_keeps_working() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("kv # data ");
        assert!(check(&path).is_err());
        std::fs::create_dir(&path).unwrap();
        assert_eq!(check(&path), Ok(()));
    }
}
