//! A directory or an S3 prefix that holds backups.

use std::collections::BTreeMap;

use raftkv_log::{ClusterId, Options};

use super::bucket::Bucket;
use super::directory::Directory;
use super::location::Location;
use super::name::Name;
use super::{Error, PARTIAL, Parts};

pub enum Target {
    Directory(Directory),
    Bucket(Bucket),
}

/// The backups in a target. Files with other names are left out.
#[derive(Default)]
pub struct Listing {
    /// The verified backups with their sizes in bytes: by cluster, and then from old to new.
    pub backups: Vec<(Name, u64)>,
    /// Backups that are being written, or were abandoned before they were verified.
    pub unfinished: Vec<Name>,
}

impl Target {
    pub async fn open(location: &Location) -> Result<Self, Error> {
        Ok(match location {
            Location::Path(path) => Target::Directory(Directory(path.clone())),
            Location::S3(url) => Target::Bucket(Bucket::open(url).await?),
        })
    }

    /// Returns the URL or the path of a backup, as `raftkv restore` takes it.
    pub fn url(&self, name: &str) -> String {
        match self {
            Target::Directory(directory) => directory.0.join(name).display().to_string(),
            Target::Bucket(bucket) => bucket.url(name),
        }
    }

    pub async fn list(&self) -> Result<Listing, Error> {
        Ok(Listing::new(&match self {
            Target::Directory(directory) => directory.list().await?,
            Target::Bucket(bucket) => bucket.list().await?,
        }))
    }

    /// Returns how many bytes the target can take, or `None` if that is unknown. On the disk of the
    /// `log`, backups leave room for its growth.
    pub(super) async fn room_bytes(&self, log: &Options, state_bytes: u64) -> Result<Option<i64>, Error> {
        match self {
            Target::Directory(directory) => directory.room_bytes(log, state_bytes).await.map(Some),
            Target::Bucket(_) => Ok(None),
        }
    }

    /// Writes a backup, reads it back and returns its size. Until then, it is listed as unfinished.
    pub(super) async fn put(&self, name: Name, about_bytes: u64, parts: impl Parts) -> Result<u64, Error> {
        match self {
            Target::Directory(directory) => directory.put(&name.to_string(), parts).await,
            Target::Bucket(bucket) => bucket.put(&name.to_string(), about_bytes, parts).await,
        }
    }

    /// Removes what is left of a backup if it is unfinished. Its writer then fails.
    pub(super) async fn discard(&self, name: Name) -> Result<(), Error> {
        match self {
            Target::Directory(directory) => directory.delete(&format!("{name}{PARTIAL}")).await,
            Target::Bucket(bucket) => bucket.discard(&name.to_string()).await,
        }
    }

    pub(super) async fn delete(&self, name: Name) -> Result<(), Error> {
        match self {
            Target::Directory(directory) => directory.delete(&name.to_string()).await,
            Target::Bucket(bucket) => bucket.delete(&name.to_string()).await,
        }
    }
}

impl Listing {
    /// Returns the index in the name of a new backup that has the log up to `log_index`.
    ///
    /// That is the log index, unless an earlier backup has reached it. So the last backup always
    /// has the highest index, even if the clock is wrong or the cluster was rolled back to a VM
    /// snapshot.
    pub fn next_index(&self, cluster_id: ClusterId, log_index: u64) -> u64 {
        let earlier = self.backups.iter().filter(|(name, _)| name.cluster_id == cluster_id);
        earlier.map(|(name, _)| name.index.saturating_add(1)).fold(log_index, u64::max)
    }

    fn new(sizes: &BTreeMap<String, u64>) -> Self {
        let unfinished = Vec::from_iter(sizes.keys().filter_map(|file| Name::parse(file.strip_suffix(PARTIAL)?)));
        let named = sizes.iter().filter_map(|(file, bytes)| Some((Name::parse(file)?, *bytes)));
        let mut backups = Vec::from_iter(named.filter(|(name, _)| !unfinished.contains(name)));
        backups.sort_by_key(|(name, _)| (name.cluster_id.get(), name.index, name.time));
        Listing { backups, unfinished }
    }
}
