//! Records which member owns a data directory, and locks the directory.
//!
//! The file `LOCK` keeps a second process out. The file `identity` names the cluster and the member
//! that own the directory. It also holds a directory ID, which distinguishes data directories of
//! the same member. The replica checks both files before it opens the log.
//!
//! The log directory has a copy of `identity`, so that a disaster recovery still works if the
//! original is lost.

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raftkv_base::FileLock;
use raftkv_cluster::{ClusterId, MemberId, format_cluster_ids, parse_cluster_ids};
use rustix::fs::OFlags;

use crate::disk::{Disk, MovedDir, create_private_dir, failed, open_at, read_all, replace_file};
use crate::error::Error;
use crate::segment;

/// The name of the lock file within a data directory.
pub const LOCK: &str = "LOCK";
/// The name of the identity file within a data directory.
pub const IDENTITY: &str = "identity";
const VERSION: u32 = 6;
const TITLE: &str = "raftkv identity, format ";

/// The name of the log directory within a data directory.
pub const LOG_DIR: &str = "wal";

/// The name of the snapshot directory.
pub const SNAPSHOT_DIR: &str = "snap";

/// The lock on a data directory. It is released when this value is dropped.
#[derive(Debug)]
pub struct DirectoryLock {
    /// The open directory. It stays the same even if a volume is later mounted at its path.
    pub(crate) dir: Arc<File>,
    _dir_lock: Option<FileLock>,
    _file_lock: FileLock,
}

impl DirectoryLock {
    /// Creates the data directory if it is missing, and locks it. This always uses the real file
    /// system.
    pub fn take(data_dir: &Path) -> Result<DirectoryLock, Error> {
        create_private_dir(data_dir).map_err(failed("create data directory", data_dir))?;
        let dir = Arc::new(File::open(data_dir).map_err(failed("open", data_dir))?);
        // Lock both the directory and the file. The directory's lock survives `rm DIR/*`, which
        // deletes the lock file. The file's lock is needed on NFS, which cannot lock a directory.
        let _dir_lock = match FileLock::exclusive(dir.clone()) {
            Ok(lock) => Some(lock),
            Err(TryLockError::WouldBlock) => return Err(Error::Locked(data_dir.to_owned())),
            Err(TryLockError::Error(_)) => None,
        };
        let path = data_dir.join(LOCK);
        let file = open_at(&dir, LOCK.as_ref(), OFlags::WRONLY | OFlags::CREATE).map_err(failed("open", &path))?;
        match FileLock::exclusive(file.into()) {
            Ok(_file_lock) => Ok(DirectoryLock { dir, _dir_lock, _file_lock }),
            Err(TryLockError::WouldBlock) => Err(Error::Locked(data_dir.to_owned())),
            Err(TryLockError::Error(source)) => Err(failed("lock", &path)(source).into()),
        }
    }

    /// Returns whether a process holds the lock on a data directory. This creates no files.
    ///
    /// This checks only the lock on the directory itself, so it returns false on NFS.
    pub fn is_held(data_dir: &Path) -> bool {
        let Ok(dir) = File::open(data_dir) else { return false };
        matches!(FileLock::shared(dir.into()), Err(TryLockError::WouldBlock))
    }
}

/// The content of the file `identity`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DirectoryIdentity {
    /// The hash of the cluster's initial members.
    pub bootstrap_hash: u64,
    /// The member ID, or 0 until the cluster assigns one.
    pub member: MemberId,
    /// The directory ID. It is random, never 0, and chosen when the directory is first used.
    pub directory_id: u64,
    /// The cluster ID that a joining member expects. An initial member learns it from its log.
    pub cluster_id: Option<ClusterId>,
    /// The lost clusters that this member's disaster recovery has replaced. Any surviving members
    /// of those clusters must stop.
    pub replaces: Vec<ClusterId>,
    /// Whether the log was created. If this is set and the log is missing, the log was lost.
    pub has_log: bool,
}

impl DirectoryIdentity {
    /// Reads the identity of a data directory. Returns `None` if the directory was never used. A
    /// log without an identity is an error.
    pub fn load(disk: &dyn Disk, data_dir: &Path) -> Result<Option<DirectoryIdentity>, Error> {
        let path = data_dir.join(IDENTITY);
        if disk.size(&path)?.is_none() {
            let log = data_dir.join(LOG_DIR);
            let snapshots = data_dir.join(SNAPSHOT_DIR);
            let has_segments = !segment::ids(disk, &log)?.is_empty();
            let has_snapshots = !disk.list(&snapshots)?.is_empty();
            if !has_segments && !has_snapshots {
                return Ok(None);
            }
            let data = if has_segments { log } else { snapshots };
            return Err(Error::IdentityMissing { identity: path, data });
        }
        let bytes = read_all(disk.open(&path)?.as_ref())?;
        DirectoryIdentity::parse(&bytes, path).map(Some)
    }

    /// Like [`DirectoryIdentity::load`], but reads the copy in the log directory if the file is
    /// corrupt or missing.
    pub fn salvage(disk: &dyn Disk, data_dir: &Path) -> Result<Option<DirectoryIdentity>, Error> {
        match DirectoryIdentity::load(disk, data_dir) {
            Err(error) if error.mark().is_some() => {
                let Some(copy) = DirectoryIdentity::load(disk, &data_dir.join(LOG_DIR))? else { return Err(error) };
                Ok(Some(copy))
            }
            loaded => loaded,
        }
    }

    /// Creates the identity of a directory without a log. It is durable when this returns.
    ///
    /// Reuses the directory ID of an interrupted first start, because the cluster may already know
    /// it.
    pub fn create(
        disk: &dyn Disk,
        data_dir: &Path,
        bootstrap_hash: u64,
        member: MemberId,
        cluster_id: Option<ClusterId>,
    ) -> Result<DirectoryIdentity, Error> {
        let mut directory_id = DirectoryIdentity::load(disk, data_dir)?.map_or(0, |earlier| earlier.directory_id);
        while directory_id == 0 {
            directory_id = disk.random().map_err(Error::Random)?;
        }
        let identity =
            DirectoryIdentity { bootstrap_hash, member, directory_id, cluster_id, ..DirectoryIdentity::default() };
        identity.save(disk, data_dir)?;
        Ok(identity)
    }

    /// Checks that the data directory has not been replaced with that of another store.
    ///
    /// The check passes if the directory was moved and its path now holds no store, because a
    /// restart would begin with an empty store there. It also passes if an identity file is
    /// missing, corrupt or unreadable, because the scrubber handles those cases.
    pub fn check_owner(&self, disk: &dyn Disk, data_dir: &Path) -> Result<(), Error> {
        if let Some(MovedDir { path, has_other_store: true }) = disk.moved_dir() {
            return Err(Error::DirectoryReplaced { dir: path });
        }
        for dir in [data_dir.to_owned(), data_dir.join(LOG_DIR)] {
            if let Ok(Some(found)) = DirectoryIdentity::load(disk, &dir)
                && found.directory_id != self.directory_id
            {
                return Err(Error::ForeignFiles { path: dir.join(IDENTITY) });
            }
        }
        Ok(())
    }

    /// Records that the log was created. This is durable when it returns.
    pub fn record_log(self, disk: &dyn Disk, data_dir: &Path) -> Result<DirectoryIdentity, Error> {
        let identity = DirectoryIdentity { has_log: true, ..self };
        identity.save(disk, data_dir)?;
        Ok(identity)
    }

    /// Writes the file. It is durable when this returns.
    pub fn save(&self, disk: &dyn Disk, data_dir: &Path) -> Result<(), Error> {
        disk.create_dir(data_dir)?;
        // The data directory itself may be new.
        if let Some(parent) = data_dir.parent() {
            disk.sync_dir(if parent.as_os_str().is_empty() { Path::new(".") } else { parent })?;
        }
        Ok(replace_file(disk, data_dir, IDENTITY, self.to_text().as_bytes())?)
    }

    fn to_text(&self) -> String {
        let DirectoryIdentity { bootstrap_hash, member, directory_id, cluster_id, replaces, has_log } = self;
        let cluster_id = cluster_id.map_or(0, ClusterId::get);
        let replaces = format_cluster_ids(replaces);
        let log = u8::from(*has_log);
        let lines = format!(
            "{TITLE}{VERSION}\nbootstrap-hash {bootstrap_hash:016x}\nmember {member}\ndirectory-id \
             {directory_id:016x}\n\
             cluster-id {cluster_id:016x}\nreplaces {replaces}\nlog {log}\n"
        );
        let crc = crc32c::crc32c(lines.as_bytes());
        format!("{lines}crc32c {crc:08x}\n")
    }

    fn parse(bytes: &[u8], file: PathBuf) -> Result<DirectoryIdentity, Error> {
        let corrupt = |why: &str| Error::Corrupt { file: file.clone(), offset: 0, why: why.to_owned() };
        let invalid_line = || corrupt("a line is missing or invalid");

        let (text, crc) = split_checksum(bytes).ok_or_else(|| corrupt("the last line is not a checksum"))?;
        if crc32c::crc32c(text.as_bytes()) != crc {
            return Err(corrupt("the checksum does not match"));
        }

        let mut lines = text.lines();
        let version = lines.next().and_then(parse_version).ok_or_else(invalid_line)?;
        if version != VERSION {
            return Err(Error::OtherFormat { file, version });
        }
        parse_fields(lines).ok_or_else(invalid_line)
    }
}

/// Splits an identity file into the text before its last line, and the checksum in that line.
fn split_checksum(bytes: &[u8]) -> Option<(&str, u32)> {
    let content = std::str::from_utf8(bytes).ok()?;
    let last_line_at = content.len().checked_sub("crc32c 01234567\n".len())?;
    let (text, last_line) = content.split_at_checked(last_line_at)?;
    let digits = last_line.strip_prefix("crc32c ")?.strip_suffix('\n')?;
    Some((text, u32::from_str_radix(digits, 16).ok()?))
}

fn parse_version(first_line: &str) -> Option<u32> {
    first_line.strip_prefix(TITLE)?.parse().ok()
}

/// Parses the lines after the title. Each is `NAME VALUE`, and their order is fixed.
fn parse_fields(mut lines: std::str::Lines<'_>) -> Option<DirectoryIdentity> {
    let mut next_value = |name: &str| lines.next()?.strip_prefix(name)?.strip_prefix(' ');
    let hex = |digits| u64::from_str_radix(digits, 16).ok();

    let bootstrap_hash = hex(next_value("bootstrap-hash")?)?;
    let member = next_value("member")?.parse().ok()?;
    let directory_id = hex(next_value("directory-id")?)?;
    let cluster_id = ClusterId::new(hex(next_value("cluster-id")?)?);
    let replaces = parse_cluster_ids(next_value("replaces")?)?;
    let has_log = next_value("log")? == "1";
    Some(DirectoryIdentity { bootstrap_hash, member, directory_id, cluster_id, replaces, has_log })
}

#[cfg(test)]
mod tests {
    //! A data directory belongs to one member, and one process uses it at a time.

    use std::fs;

    use super::*;
    use crate::disk::RealDisk;
    use crate::testing::MemoryDisk;

    const TEXT: &str = "raftkv identity, format 6\n\
                        bootstrap-hash 00000000000000c1\n\
                        member 3\n\
                        directory-id 0123456789abcdef\n\
                        cluster-id 00000000000000a7\n\
                        replaces 0000000000000000\n\
                        log 1\n\
                        crc32c 01ca4e12\n";

    fn identity() -> DirectoryIdentity {
        let directory_id = 0x0123_4567_89ab_cdef;
        let cluster_id = ClusterId::new(0xa7);
        DirectoryIdentity {
            bootstrap_hash: 0xc1,
            member: MemberId(3),
            directory_id,
            cluster_id,
            replaces: Vec::new(),
            has_log: true,
        }
    }

    #[test]
    fn identity_encoding_matches_golden_text() {
        assert_eq!(identity().to_text(), TEXT);
        assert_eq!(DirectoryIdentity::parse(TEXT.as_bytes(), PathBuf::new()).unwrap(), identity());
        let replaces = [1, 2].into_iter().filter_map(ClusterId::new).collect();
        let recovered = DirectoryIdentity { replaces, ..identity() };
        assert!(recovered.to_text().contains("\nreplaces 0000000000000001,0000000000000002\n"));
        assert_eq!(DirectoryIdentity::parse(recovered.to_text().as_bytes(), PathBuf::new()).unwrap(), recovered);
    }

    #[test]
    fn directory_keeps_its_id_until_it_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = dir.path().join("new");
        let lock = DirectoryLock::take(&data_dir).unwrap();
        assert_eq!(DirectoryIdentity::load(&RealDisk, &data_dir).unwrap(), None);
        let one = DirectoryIdentity::create(&RealDisk, &data_dir, 7, MemberId(1), None).unwrap();
        assert_eq!(DirectoryIdentity::load(&RealDisk, &data_dir).unwrap().as_ref(), Some(&one));
        let again = DirectoryIdentity::create(&RealDisk, &data_dir, 8, MemberId(2), None).unwrap();
        assert_eq!(
            (again.directory_id, again.member),
            (one.directory_id, MemberId(2)),
            "the first start was interrupted"
        );
        drop(lock);
        fs::remove_dir_all(&data_dir).unwrap();
        assert_ne!(
            DirectoryIdentity::create(&RealDisk, &data_dir, 7, MemberId(1), None).unwrap().directory_id,
            one.directory_id
        );
    }

    #[test]
    fn second_lock_fails_until_the_first_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let first = DirectoryLock::take(dir.path()).unwrap();
        let error = DirectoryLock::take(dir.path()).unwrap_err().to_string();
        assert!(error.contains("in use by another process"), "{error}");
        drop(first);
        DirectoryLock::take(dir.path()).unwrap();
    }

    #[test]
    fn lock_ends_although_a_child_has_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        let lock = DirectoryLock::take(dir.path()).unwrap();
        let _copy_in_child = lock.dir.try_clone().unwrap();
        drop(lock);
        assert!(!DirectoryLock::is_held(dir.path()));
        DirectoryLock::take(dir.path()).unwrap();
    }

    #[test]
    fn failed_directory_creation_names_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();
        let error = DirectoryLock::take(&file.join("data")).unwrap_err().to_string();
        assert!(error.starts_with("cannot create data directory ") && error.contains("file/data"), "{error}");
        assert!(!error.contains('\n'), "{error}");
    }

    #[test]
    fn identity_with_any_flipped_bit_is_rejected() {
        for bit in 0..TEXT.len() * 8 {
            let mut bytes = TEXT.as_bytes().to_vec();
            bytes[bit / 8] ^= 1 << (bit % 8);
            match DirectoryIdentity::parse(&bytes, "identity".into()) {
                Err(error) => assert!(error.to_string().contains("identity"), "{error}"),
                // The flip changed a hexadecimal digit of the checksum to upper case.
                Ok(identity) => assert_eq!(identity, self::identity(), "bit {bit}"),
            }
        }
        DirectoryIdentity::parse(&TEXT.as_bytes()[..30], "identity".into()).unwrap_err();
        DirectoryIdentity::parse(b"", "identity".into()).unwrap_err();
    }

    #[test]
    fn identity_of_another_format_is_rejected() {
        for other in [VERSION - 1, VERSION + 1] {
            let lines = format!("{TITLE}{other}\nsomething else\n");
            let text = format!("{lines}crc32c {:08x}\n", crc32c::crc32c(lines.as_bytes()));
            let error = DirectoryIdentity::parse(text.as_bytes(), "identity".into()).unwrap_err();
            assert!(matches!(error, Error::OtherFormat { version, .. } if version == other), "{error}");
            assert!(error.to_string().ends_with("; use the version that wrote it"), "{error}");
        }
    }

    #[test]
    fn log_without_identity_is_rejected() {
        let disk = MemoryDisk::new();
        disk.set_content(Path::new("/data/wal/0000000000000001.wal"), Vec::new());
        let error = DirectoryIdentity::load(&disk, Path::new("/data")).unwrap_err().to_string();
        assert!(error.starts_with("/data/identity is missing"), "{error}");
        let disk = MemoryDisk::new();
        disk.set_content(Path::new("/data/snap/1.snap"), Vec::new());
        let error = DirectoryIdentity::load(&disk, Path::new("/data")).unwrap_err().to_string();
        assert!(error.contains("/data/snap"), "{error}");
    }

    #[test]
    fn crash_during_save_leaves_no_partial_identity() {
        for survive in [false, true] {
            for stop in 0.. {
                let disk = MemoryDisk::new();
                disk.stop_at(stop);
                let saved = identity().save(&disk, Path::new("/data"));
                disk.crash(&mut || survive);
                let loaded = DirectoryIdentity::load(&disk, Path::new("/data")).unwrap();
                assert!(loaded.is_none() || loaded == Some(identity()), "{loaded:?}");
                if saved.is_ok() {
                    assert_eq!(loaded, Some(identity()));
                    break;
                }
                identity().save(&disk, Path::new("/data")).unwrap();
            }
        }
    }

    #[test]
    fn identity_without_any_one_line_is_corrupt() {
        let (fields, _) = TEXT.split_once("crc32c").unwrap();
        for line in fields.split_inclusive('\n') {
            let lines = fields.replace(line, "");
            let text = format!("{lines}crc32c {:08x}\n", crc32c::crc32c(lines.as_bytes()));
            let error = DirectoryIdentity::parse(text.as_bytes(), "identity".into()).unwrap_err();
            assert!(error.to_string().contains("a line is missing or invalid"), "{line}: {error}");
            assert_eq!(error.mark(), Some(crate::mark::Mark::Corrupt));
        }
    }

    #[test]
    fn new_identity_keeps_its_fields_and_records_log() {
        let disk = MemoryDisk::new();
        let data_dir = Path::new("/data");
        let created = DirectoryIdentity::create(&disk, data_dir, 0xc1, MemberId(3), ClusterId::new(0xa7)).unwrap();
        assert!(!created.has_log);
        let expected = DirectoryIdentity { directory_id: created.directory_id, ..identity() };
        assert_eq!(created.record_log(&disk, data_dir).unwrap(), expected);
        assert_eq!(DirectoryIdentity::load(&disk, data_dir).unwrap(), Some(expected));
    }
}
