//! Decides what a start does: it founds a cluster, joins one, or continues from the data directory.

use raftkv_log::cluster::{Member, PeerUrl};
use raftkv_log::replica::{Owner, Start};

use super::{Error, join};
use crate::config::{Config, Join};

/// What a start does.
pub struct Plan {
    /// 0 if the cluster chooses the ID.
    pub id: u64,
    pub start: Start,
    /// The URLs at which other members reach this one. `None` keeps those in the log.
    pub own_urls: Option<Vec<PeerUrl>>,
}

impl Plan {
    /// Returns the plan for a data directory that belongs to `owner`.
    pub fn again(config: &Config, owner: Owner) -> Result<Self, Error> {
        // Otherwise this machine would go on alone, while its operator believes that it has joined.
        if let Join::Through(url) = &config.join
            && owner.is_initial_member
        {
            return Err(Error::OwnCluster { data_dir: config.data_dir(), url: url.clone() });
        }
        Ok(Plan::resume(config, owner.id))
    }

    fn resume(config: &Config, owner: u64) -> Self {
        let start = match config.moved_from.clone() {
            Some(from) => Start::Move { from, to: config.cluster.clone() },
            // The default says nothing about the cluster that is meant.
            None if config.is_default_cluster() => Start::Resume,
            None => Start::Bootstrap(config.cluster.clone()),
        };
        Plan { id: config.id.unwrap_or(owner), start, own_urls: config.advertise_peer.clone() }
    }

    /// Returns the plan for a new data directory. Waits for the cluster in `--join URL`.
    pub async fn first(config: &Config) -> Result<Self, Error> {
        if config.moved_from.is_some() {
            // The log refuses a directory without data.
            return Ok(Plan::resume(config, config.initial_member_id()));
        }
        if let Join::Through(url) = &config.join {
            if let Some(id) = config.id {
                return Err(Error::ChosenId(id));
            }
            let join::Found { others, own_urls } = join::find(url, config.advertise_peer.clone()).await;
            return Ok(Plan { id: 0, start: Start::Enter(others), own_urls: Some(own_urls) });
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
        Ok(Plan { id, start, own_urls: Some(urls) })
    }
}
