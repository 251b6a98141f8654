//! Chooses the default data directory.
//!
//! A start without `--id`, `--cluster` and `--join` uses `raftkv-default`, and any other start uses
//! `raftkv-ID`. So a plain `cargo run` does not occupy `raftkv-1`, which raftexample's commands
//! need.
//!
//! Two exceptions keep a member from serving an empty store. Version 0.3 used `raftkv-1` for both
//! kinds of start, so `raftkv-default` is never created beside it. And when a single member grows
//! into a cluster, the operator adds flags such as `--cluster`. The member keeps using
//! `raftkv-default` as long as the new flags can still describe it.

use std::path::{Path, PathBuf};

use raftkv_base::typed_path::without_leading_dash;
use raftkv_log::MemberId;

use crate::{Config, Join, PeerUrl};

/// The data directory of a start without flags.
pub const DEFAULT_DIR: &str = "raftkv-default";

impl Config {
    /// Returns `--data-dir` or its default, which depends on the contents of the working directory.
    pub fn data_dir(&self) -> PathBuf {
        // A broken link counts as existing, because its volume may not be mounted yet.
        let exists = |dir: &Path| dir.symlink_metadata().is_ok();
        // Many errors suggest a command with this path.
        self.data_dir.as_deref().map_or_else(|| self.default_data_dir(exists), without_leading_dash)
    }

    fn default_data_dir(&self, exists: impl Fn(&Path) -> bool) -> PathBuf {
        let numbered = PathBuf::from(format!("raftkv-{}", self.id.unwrap_or(MemberId(1))));
        let uses_default = if exists(Path::new(DEFAULT_DIR)) {
            self.may_be_default_member()
        } else {
            self.id.is_none() && !self.has_member_list() && matches!(self.join, Join::No) && !exists(&numbered)
        };
        if uses_default { DEFAULT_DIR.into() } else { numbered }
    }

    /// Returns whether the flags can describe the member that first started in `raftkv-default`.
    /// That member has ID 1, and uses the default peer port unless it advertises another one.
    fn may_be_default_member(&self) -> bool {
        let mut listed_urls =
            self.cluster.iter().flat_map(|member| &member.urls).chain(self.moved_from.iter().flatten());
        let lists_default_port = listed_urls.any(|url| url.port() == PeerUrl::default().port());
        self.id.unwrap_or(MemberId(1)) == MemberId(1) && (lists_default_port || self.advertise_peer.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_follows_flags_and_existing_directories() {
        let both = "raftkv-default raftkv-1";
        for (flags, existing, expected) in [
            ("", "", "raftkv-default"),
            ("", both, "raftkv-default"),
            ("--port 1 --advertise-peer http://kv1:1", "", "raftkv-default"),
            ("--join http://kv2:9121", "", "raftkv-1"),
            // An upgrade from 0.3.
            ("", "raftkv-1", "raftkv-1"),
            // The member has grown into a cluster.
            ("--join http://kv2:9121", both, "raftkv-default"),
            ("--cluster http://kv1:1 --moved-from http://127.0.0.1:9021", both, "raftkv-default"),
            ("--id 1 --cluster http://kv1:9021,http://kv2:9021", "raftkv-default", "raftkv-default"),
            ("--cluster http://kv1:1,http://kv2:1 --advertise-peer http://kv1:1", "raftkv-default", "raftkv-default"),
            // These are other members.
            ("--id 1 --cluster http://127.0.0.1:12379", "raftkv-default", "raftkv-1"),
            ("--id 2 --join http://127.0.0.1:9121", both, "raftkv-2"),
        ] {
            let config = Config::from_flags(&Vec::from_iter(flags.split_whitespace()));
            let chosen = config.default_data_dir(|dir| existing.split(' ').any(|name| dir == Path::new(name)));
            assert_eq!(chosen, Path::new(expected), "{flags:?} beside {existing:?}");
        }
    }
}
