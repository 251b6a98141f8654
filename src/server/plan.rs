//! Decides whether to bootstrap a cluster, join one, or resume from the data directory.

use raftkv_log::{Member, Options, Owner, PeerUrl, SnapshotPolicy, Start};

use super::error::Error;
use super::join;
use crate::config::{Config, Join};

/// How a member starts.
pub struct StartPlan {
    /// 0 if the cluster assigns the ID.
    pub id: u64,
    pub start: Start,
    /// This member's peer URLs. `None` keeps those in the log.
    pub own_urls: Option<Vec<PeerUrl>>,
}

impl StartPlan {
    /// Returns the plan for a data directory that belongs to `owner`.
    pub fn restart(config: &Config, owner: Owner) -> Result<Self, Error> {
        // Otherwise the member would run alone while the operator believes that it has joined.
        if let Join::Through(url) = &config.join
            && owner.is_initial_member
        {
            return Err(Error::OwnCluster { data_dir: config.data_dir(), url: url.clone() });
        }
        Ok(StartPlan::resume(config, owner.id))
    }

    fn resume(config: &Config, owner: u64) -> Self {
        let start = match config.moved_from.clone() {
            Some(from) => Start::Move { from, to: config.cluster.clone() },
            // The default value does not identify a cluster.
            None if config.is_default_cluster() => Start::Resume,
            None => Start::Bootstrap(config.cluster.clone()),
        };
        StartPlan { id: config.id.unwrap_or(owner), start, own_urls: config.advertise_peer.clone() }
    }

    /// Returns the plan for a new data directory. Waits for the cluster in `--join URL`.
    pub async fn first(config: &Config) -> Result<Self, Error> {
        if config.moved_from.is_some() {
            // The log rejects a move with an empty data directory.
            return Ok(StartPlan::resume(config, config.initial_member_id()));
        }
        if let Join::Through(url) = &config.join {
            if let Some(id) = config.id {
                return Err(Error::IdWithJoinUrl(id));
            }
            let join::Discovered { others, own_urls } = join::discover(url, config.advertise_peer.clone()).await;
            return Ok(StartPlan { id: 0, start: Start::Enter(others), own_urls: Some(own_urls) });
        }
        let id = config.initial_member_id();
        let urls = match &config.advertise_peer {
            Some(urls) => urls.clone(),
            None => config.initial_urls()?.to_vec(),
        };
        let start = match config.join {
            Join::Listed => Start::Join(config.cluster.clone()),
            _ if config.is_default_cluster() => Start::Bootstrap(vec![Member { id, urls: urls.clone() }]),
            _ => Start::Bootstrap(config.cluster.clone()),
        };
        Ok(StartPlan { id, start, own_urls: Some(urls) })
    }

    /// Returns the options for the log.
    pub fn options(self, config: &Config) -> Options {
        Options {
            id: self.id,
            start: self.start,
            own_urls: self.own_urls,
            listen: config.listen_peer.clone(),
            data_dir: config.data_dir(),
            segment_bytes: config.wal_segment_bytes,
            tick: config.tick,
            election_ticks: config.election_ticks,
            request_timeout: config.request_timeout,
            snapshots: SnapshotPolicy {
                writes: config.snapshot_count,
                log_bytes: config.snapshot_log_bytes,
                interval: config.snapshot_interval,
                files: config.snapshot_keep,
            },
        }
    }
}
