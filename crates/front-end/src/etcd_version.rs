//! The etcd version that a member reports.

use std::fmt;
use std::str::FromStr;

/// The newest version of etcd whose API raftkv serves.
pub const ETCD_VERSION: &str = "3.7.0";

/// A version such as `3.5.13`. It has no suffix like `-raftkv`, because Patroni, a client of etcd,
/// accepts only digits and dots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EtcdVersion {
    pub major: u32,
    pub minor: u32,
    pub patch: u32,
}

impl EtcdVersion {
    /// Returns the version that etcd reports for its cluster and its storage.
    pub fn without_patch(self) -> Self {
        EtcdVersion { patch: 0, ..self }
    }
}

impl Default for EtcdVersion {
    fn default() -> Self {
        ETCD_VERSION.parse().expect("the version is valid")
    }
}

impl FromStr for EtcdVersion {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match Vec::from_iter(text.split('.').map(str::parse))[..] {
            [Ok(major), Ok(minor), Ok(patch)] => Ok(EtcdVersion { major, minor, patch }),
            _ => Err(format!("expected three numbers, such as {ETCD_VERSION}")),
        }
    }
}

impl fmt::Display for EtcdVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_has_exactly_three_numbers() {
        assert_eq!("3.5.13".parse(), Ok(EtcdVersion { major: 3, minor: 5, patch: 13 }));
        for text in ["", "3.5", "3.5.", "3.5.1.1", "v3.5.1", "3.5.1-raftkv"] {
            assert!(text.parse::<EtcdVersion>().is_err(), "{text}");
        }
    }
}
