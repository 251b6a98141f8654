//! Creates a new cluster from a backup (restore) or from a member's data directory (disaster
//! recovery). No running member may use the files.
//!
//! Clients of the lost cluster may have seen later revisions than the data has. So the new cluster
//! *bumps* its revision past any that the lost cluster can have reached.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use raftkv_base::counted;
use raftkv_log::discovery::{ClusterView, DiscoveryError, Report};
use raftkv_log::offline::{self, LockedDir, Salvaged};
use raftkv_log::{ClusterId, ListenError, Member, MemberId, PeerUrl, StartError, StateMachine, Tls, WalError};
use raftkv_store::backup::{InvalidSnapshot, State, Store, read_key_count, read_revision, read_snapshot};
use raftkv_store::moment::Time;
use tokio::task::JoinSet;

/// The start of 2025. A system clock that shows an earlier time counts as unset.
const CLOCK_MIN: Duration = Duration::from_secs(1_735_689_600);

/// The highest average rate at which a lost cluster is assumed to have written.
const REVISIONS_PER_SECOND: u128 = 100_000;

/// The highest revision at which a new cluster may start. It leaves room for writes below 2^53,
/// above which many JSON parsers lose precision.
const BUMPED_REVISION_MAX: u64 = 1 << 52;

/// How long a cluster may keep writing at the highest rate after an export to etcd.
const EXPORT_MARGIN: Duration = Duration::from_secs(3600);

/// The minimum revision bump for an etcd snapshot, unless the operator chooses one. Copying the
/// file resets its modification time, so the snapshot's age is unknown.
const ETCD_BUMP_MIN: u64 = 1_000_000_000;

/// How a new cluster chooses its first revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FirstRevision {
    /// Jumps to a revision that the old cluster cannot have reached by now. This is the default.
    FromClock,
    /// Increases the revision by this number: `--bump-revision`.
    BumpBy(u64),
    /// Continues without a jump, so that watchers can resume: `--keep-revision`.
    Keep,
}

/// Why a restore, a recovery or an inspection failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{} does not exist", .0.display())]
    Missing(PathBuf),
    #[error("{} is not a file; save a piped backup to a file first", .0.display())]
    NotAFile(PathBuf),
    #[error("{} is a WAL segment; inspect the data directory that contains it", .0.display())]
    WalSegment(PathBuf),
    #[error(
        "{} belongs to user {uid}, who would be unable to read the new files; run this command with: sudo -u '#{uid}'",
        data_dir.display()
    )]
    OtherUser { data_dir: PathBuf, uid: u32 },
    #[error("{0}; use the directory of another member, or restore a backup")]
    Unrecoverable(WalError),
    #[error("cannot derive a revision above {0} from the system clock; correct the clock, or set --bump-revision")]
    ClockBehind(u64),
    #[error("revision {0} would exceed the limit of {BUMPED_REVISION_MAX}; check the system clock and --bump-revision")]
    RevisionTooHigh(u64),
    #[error(
        "the cluster still has a quorum, according to member {0}, and recovery would lose its newer writes. Start this \
         member with its usual flags instead; it rejoins even if its files are corrupt"
    )]
    HasQuorum(MemberId),
    #[error(
        "member {0} is running, and has a newer log than this directory. Stop that member, and recover from its \
         directory instead, or its newer writes will be lost"
    )]
    NewerMember(MemberId),
    #[error(
        "the former peer {0} belongs to another cluster with a leader, so the cluster may already have been \
         recovered. To join that cluster, move this data directory aside and start this member. If that cluster \
         is obsolete, stop its members first"
    )]
    OtherCluster(PeerUrl),
    #[error(
        "cannot check that the cluster has no quorum: {0}. Give this command the member's --secret-file, or its \
         --peer-tls-cert, --peer-tls-key and --peer-tls-ca. If they are lost, stop all other members first"
    )]
    SecuredPeer(String),
    #[error(
        "cannot listen at peer port {port} to detect other running members: {source}; stop the process that uses the \
         port"
    )]
    Listen { port: u16, source: std::io::Error },
    #[error("cannot start the runtime: {0}")]
    Runtime(std::io::Error),
    #[error(transparent)]
    Backup(#[from] crate::Error),
    #[error(transparent)]
    Snapshot(#[from] InvalidSnapshot),
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Wal(#[from] WalError),
}

/// Describes the content of a store for the operator.
pub fn summarize(state: &State) -> String {
    let keys = counted(state.len(), "key");
    let leases = counted(state.leases().len(), "lease");
    format!("{keys} and {leases} at revision {}", state.revision())
}

/// Describes the users and roles of a store for the operator.
pub fn summarize_auth(state: &State) -> String {
    let auth = state.auth();
    let status = if auth.is_enabled() { "on" } else { "off" };
    let users = counted(auth.users().count(), "user");
    let roles = counted(auth.roles().count(), "role");
    format!("with {users}, {roles} and authentication {status}")
}

/// Describes the moment that a replay has reached.
pub fn describe_reached(state: &State) -> String {
    format!("reached revision {}, as of {}", state.revision(), Time(state.unix_millis_of(state.revision())))
}

/// Where and when a backup was taken.
pub struct BackupHeader {
    pub cluster_id: Option<ClusterId>,
    /// The index of the last log entry in the backup.
    pub index: u64,
    pub revision: u64,
    pub keys: u64,
}

impl BackupHeader {
    /// Reads the start of a backup.
    pub fn read(backup: &Path) -> Result<Self, Error> {
        let open = || offline::open_snapshot(backup, crate::ETCDCTL_TRAILER);
        let file = open()?;
        let revision = read_revision(file.data)?;
        let keys = read_key_count(open()?.data)?;
        Ok(BackupHeader { cluster_id: file.cluster_id, index: file.position.index, revision, keys })
    }
}

/// Checks that a backup is intact, and returns its header.
pub fn verify_backup(backup: &Path) -> Result<BackupHeader, Error> {
    offline::verify_snapshot(backup, crate::ETCDCTL_TRAILER)?;
    BackupHeader::read(backup)
}

/// Returns the state in a backup.
pub fn read_backup(path: &Path) -> Result<State, Error> {
    let backup = offline::open_snapshot(path, crate::ETCDCTL_TRAILER)?;
    match read_snapshot(backup.data) {
        Ok(state) => Ok(state),
        Err(error) => {
            // If the file is corrupt, prefer the error of `verify_backup`, which says where.
            verify_backup(path)?;
            Err(error.into())
        }
    }
}

/// Creates the data directory of a new cluster from a backup. `own` becomes the only member.
/// `replay` applies the archived changes. Returns a summary.
pub fn restore(
    backup: &Path,
    replay: impl FnOnce(&mut State) -> Result<(), crate::Error>,
    data_dir: &Path,
    own: Member,
    first: FirstRevision,
) -> Result<String, Error> {
    let prepare = |store: &mut Store| {
        let state = store.expect_loaded_mut();
        replay(state)?;
        begin_new_cluster(state, first)
    };
    match offline::restore(backup, crate::ETCDCTL_TRAILER, data_dir, own, prepare) {
        Ok(store) => Ok(summarize(store.expect_loaded())),
        Err(_) if backup.exists() && !backup.is_file() => Err(Error::NotAFile(backup.to_owned())),
        // If the backup is corrupt, prefer the error of `verify_backup`, which says where.
        Err(error) => {
            verify_backup(backup)?;
            Err(error)
        }
    }
}

/// Like [`restore`], for the state and the members in a snapshot of etcd. [`FirstRevision::Keep`]
/// also keeps the snapshot's history.
pub fn restore_etcd(
    mut state: State,
    members: Vec<Member>,
    data_dir: &Path,
    own: Member,
    first: FirstRevision,
) -> Result<String, Error> {
    match first {
        FirstRevision::FromClock => {
            let bump = default_bump(&state, Duration::ZERO)?.max(ETCD_BUMP_MIN);
            begin_new_cluster(&mut state, FirstRevision::BumpBy(bump))?;
        }
        FirstRevision::BumpBy(_) => begin_new_cluster(&mut state, first)?,
        FirstRevision::Keep => {
            if state.revision() > BUMPED_REVISION_MAX {
                return Err(Error::RevisionTooHigh(state.revision()));
            }
        }
    }
    let store = Store::from(state);
    offline::create(&store, members, data_dir, own)?;
    Ok(summarize(store.expect_loaded()))
}

/// Creates the data directory of a new cluster without any keys. Its revision jumps ahead as after a
/// restore, because clients may know the revisions of an earlier cluster.
pub fn create_empty(data_dir: &Path, own: Member, first: FirstRevision) -> Result<(), Error> {
    let mut store = Store::initial(offline::CREATED.index);
    begin_new_cluster(store.expect_loaded_mut(), first)?;
    Ok(offline::create(&store, Vec::new(), data_dir, own)?)
}

/// Returns the `--bump-revision` that takes etcd past all revisions of the exported cluster.
pub fn bump_for_etcd(state: &State) -> Result<u64, Error> {
    default_bump(state, EXPORT_MARGIN)
}

/// Returns the default revision bump, assuming that the old cluster keeps writing for `margin`.
fn default_bump(state: &State, margin: Duration) -> Result<u64, Error> {
    let switched = UNIX_EPOCH.elapsed().unwrap_or_default() + margin;
    Ok(first_revision(state, FirstRevision::FromClock, switched)? - state.revision())
}

fn begin_new_cluster(state: &mut State, first: FirstRevision) -> Result<(), Error> {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    let revision = first_revision(state, first, now)?;
    state.begin_new_cluster(revision, now.as_millis() as u64);
    Ok(())
}

/// Returns the first revision of a new cluster.
fn first_revision(state: &State, first: FirstRevision, now: Duration) -> Result<u64, Error> {
    let last = state.revision();
    let written = Duration::from_millis(state.time().unix_millis.max(state.unix_millis_of(last)));
    let revision = match first {
        FirstRevision::FromClock => revision_from_clock(last, written, now),
        FirstRevision::BumpBy(bump) => last.saturating_add(bump),
        // A backup lacks the events of `last`. A watcher may start at the new cluster's first
        // revision and would miss them, so advance by one.
        FirstRevision::Keep => last.saturating_add(1),
    };
    // With a clock that is unset or behind, `revision_from_clock` returns `last`.
    if revision <= last {
        return Err(Error::ClockBehind(last));
    }
    if revision > BUMPED_REVISION_MAX { Err(Error::RevisionTooHigh(revision)) } else { Ok(revision) }
}

/// Returns a revision that the lost cluster cannot have passed. That cluster was at the revision
/// `last` at the time `written`.
///
/// Usually, this is the revision of a cluster that has written at the highest rate since 2025. It
/// depends only on the clock, so it also exceeds the revisions of clusters from earlier restores.
/// If the data is ahead of that count, for example after `--bump-revision`, the count starts at
/// `last` and `written` instead.
fn revision_from_clock(last: u64, written: Duration, now: Duration) -> u64 {
    let revisions_since = |start: Duration| {
        let elapsed = now.saturating_sub(start.max(CLOCK_MIN));
        u64::try_from(elapsed.as_micros() * REVISIONS_PER_SECOND / 1_000_000).unwrap_or(u64::MAX)
    };
    revisions_since(CLOCK_MIN).max(last.saturating_add(revisions_since(written)))
}

/// A surviving member of a cluster that has lost quorum.
pub struct Survivor {
    pub directory: LockedDir,
    pub salvaged: Salvaged<Store>,
}

impl Survivor {
    /// Reads all recoverable data. Fails if a running member uses the directory.
    pub fn open(data_dir: &Path) -> Result<Self, Error> {
        if !data_dir.exists() {
            return Err(Error::Missing(data_dir.to_owned()));
        }
        let identity = data_dir.join(offline::IDENTITY).metadata();
        let identity_or_log = identity.or_else(|_| data_dir.join(offline::LOG_DIR).metadata());
        if let Ok(file) = identity_or_log
            && file.uid() != rustix::process::geteuid().as_raw()
        {
            return Err(Error::OtherUser { data_dir: data_dir.to_owned(), uid: file.uid() });
        }
        let directory = LockedDir::open(data_dir)?;
        let salvaged = directory.salvage().map_err(|error| match error {
            StartError::Wal(error) if error.mark().is_some() => Error::Unrecoverable(error),
            error => error.into(),
        })?;
        Ok(Survivor { directory, salvaged })
    }

    /// Fails if the other members have a leader, or if enough of them respond to elect one. Also
    /// fails if a running member has newer data, or requires other credentials than those in `tls`.
    pub fn check_quorum_is_lost(&self, tls: &Tls) -> Result<(), Error> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Error::Runtime)?;
        let views = runtime.block_on(self.survey(tls));
        // Do not wait for a DNS lookup that is still running.
        runtime.shutdown_background();
        let is_own_cluster = |view: &ClusterView| view.cluster_id == self.salvaged.cluster_id();
        let (own, foreign): (Vec<_>, Vec<_>) = views?.into_iter().partition(is_own_cluster);
        for view in &own {
            let has_other_leader = view.leader.is_some_and(|leader| leader != self.directory.member());
            if has_other_leader || view.has_majority_in(own.iter()) {
                return Err(Error::HasQuorum(view.id));
            }
        }
        if let Some(view) = own.iter().find(|view| view.last > self.salvaged.position()) {
            return Err(Error::NewerMember(view.id));
        }
        if let Some(view) = foreign.iter().find(|view| view.leader.is_some())
            && let Some(url) = view.urls.first()
        {
            return Err(Error::OtherCluster(url.clone()));
        }
        Ok(())
    }

    /// Asks the former peers for their view of the cluster, and returns the responses.
    async fn survey(&self, tls: &Tls) -> Result<Vec<ClusterView>, Error> {
        let mut requests = JoinSet::new();
        for url in self.peer_urls(tls).await? {
            let tls = tls.clone();
            requests.spawn(async move {
                // There is only one attempt, so wait for a slow name server. If the lookup fails,
                // `discover` fails, too.
                raftkv_log::resolve(&url.authority()).await.ok();
                raftkv_log::discover(&tls, &url).await
            });
        }
        let mut views = Vec::new();
        for report in requests.join_all().await {
            match report {
                Ok(Report::Member(view)) => views.push(view),
                Err(DiscoveryError::NeedsTls(url)) => {
                    return Err(Error::SecuredPeer(format!("{url} is running and requires TLS")));
                }
                Err(DiscoveryError::Untrusted(why)) => return Err(Error::SecuredPeer(why)),
                // The peer is down, or is not a member of any cluster.
                _ => {}
            }
        }
        Ok(views)
    }

    /// Returns the URLs at which former peers may run.
    async fn peer_urls(&self, tls: &Tls) -> Result<BTreeSet<PeerUrl>, Error> {
        let members = self.salvaged.members();
        let own = members.iter().find(|member| member.id == self.directory.member());
        let own_urls = own.map(|own| own.urls.as_slice()).unwrap_or_default();
        let mut urls = BTreeSet::from_iter(members.iter().flat_map(|member| member.urls.clone()));
        // Skip this member's own loopback URLs, because an unrelated process may now use the port.
        urls.retain(|url| !(url.is_loopback() && own_urls.contains(url)));
        // A corrupt log lacks the members that joined after the corrupt entry. Those members keep
        // dialing this one, so listen at its peer port to find them.
        if !self.salvaged.corruption.is_empty()
            && let Some(port) = own_urls.first().map(PeerUrl::port)
        {
            match raftkv_log::listen_for_peers(port, tls).await {
                Ok(peers) => urls.extend(peers),
                Err(ListenError::Bind(source)) => return Err(Error::Listen { port, source }),
                Err(error @ ListenError::Handshake { .. }) => return Err(Error::SecuredPeer(error.to_string())),
            }
        }
        Ok(urls)
    }

    /// Bootstraps a new cluster in the directory. Returns a summary and the path of the old files.
    pub fn recover(mut self, first: FirstRevision) -> Result<(String, PathBuf), Error> {
        begin_new_cluster(self.salvaged.state.expect_loaded_mut(), first)?;
        let old = self.directory.recover(&self.salvaged)?;
        Ok((summarize(self.salvaged.state.expect_loaded()), old))
    }
}

#[cfg(test)]
mod tests {
    use raftkv_log::MemberId;
    use raftkv_store::backup::StateBuilder;

    use super::*;

    fn time(seconds: u64) -> Duration {
        CLOCK_MIN + Duration::from_secs(seconds)
    }

    fn state(revision: u64, written: Duration) -> State {
        let mut builder = StateBuilder::new(1, 0, written.as_millis() as u64);
        builder.add_revision(revision, &[]);
        builder.finish()
    }

    fn restored(last: u64, written: u64, now: u64) -> u64 {
        first_revision(&state(last, time(written)), FirstRevision::FromClock, time(now)).unwrap()
    }

    #[test]
    fn revision_depends_only_on_the_clock() {
        for (last, written) in [(7, 1), (900_000, 9), (7, 99)] {
            assert_eq!([10, 11].map(|now| restored(last, written, now)), [1_000_000, 1_100_000]);
        }
        assert!(restored(7, 1, 31 * 366 * 86_400) < 10_u64.pow(14));
    }

    #[test]
    fn bumped_data_counts_from_its_own_revision() {
        assert_eq!(restored(5_000_000, 8, 10), 5_200_000);
        assert_eq!(restored(950_000, 8, 10), 1_150_000);
        assert_eq!(restored(99_999_999_799_999, 8, 10), 99_999_999_999_999);
        assert_eq!(restored(1_735_689_610_000_000, 8, 10), 1_735_689_610_200_000);
    }

    #[test]
    fn wrong_clock_needs_explicit_bump() {
        let wrong = [(7, Duration::from_secs(60)), (1 << 47, CLOCK_MIN / 2), (900_000, time(8)), (7, 30 * CLOCK_MIN)];
        for (last, now) in wrong {
            assert!(first_revision(&state(last, time(9)), FirstRevision::FromClock, now).is_err(), "{last} at {now:?}");
            assert_eq!(first_revision(&state(last, time(9)), FirstRevision::BumpBy(5), now).unwrap(), last + 5);
        }
        assert!(first_revision(&state(7, time(9)), FirstRevision::BumpBy(u64::MAX), time(10)).is_err());
    }

    #[test]
    fn copied_etcd_snapshot_still_raises_the_revision() {
        let copied = state(9 * 10_u64.pow(13), UNIX_EPOCH.elapsed().unwrap() - Duration::from_secs(1));
        let dir = tempfile::tempdir().unwrap();
        let own = Member { id: MemberId(1), urls: vec![PeerUrl::default()] };
        let summary = restore_etcd(copied, Vec::new(), dir.path(), own, FirstRevision::FromClock).unwrap();
        assert!(summary.ends_with("revision 90001000000000"), "{summary}");
    }

    #[test]
    fn bump_for_etcd_allows_an_hour_of_writes() {
        let bump = bump_for_etcd(&state(9 * 10_u64.pow(13), UNIX_EPOCH.elapsed().unwrap())).unwrap();
        assert!((360_000_000..400_000_000).contains(&bump), "{bump}");
    }
}
