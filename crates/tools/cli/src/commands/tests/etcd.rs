//! Tests `export --format etcd`, and the restore of its snapshot.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use clap::{Args, FromArgMatches};
use raftkv_data_dir::member_directory::find_store;
use raftkv_store::backup::{State, Store};
use serde_json::json;

use super::{Member, put};
use crate::commands::backup::Backup;
use crate::commands::export::Export;
use crate::commands::restore::Restore;
use crate::error::Result;

fn restore(file: &Path, directory: &str, flags: &str) -> Result<State> {
    let data_dir = file.with_file_name(directory);
    let line = format!("restore {} --data-dir {} {flags}", file.display(), data_dir.display());
    let matches = Restore::augment_args(clap::Command::new("restore")).try_get_matches_from(line.split_whitespace());
    Restore::from_arg_matches(&matches.unwrap()).unwrap().run()?;
    Ok(raftkv_log::offline::salvage::<Store>(&find_store(&data_dir).unwrap()).unwrap().state.expect_loaded().clone())
}

#[test]
fn snapshot_restores_with_kept_or_raised_revision() {
    let (member, directory) = (Member::start(), tempfile::tempdir().unwrap());
    let [snapshot, backup] = ["etcd.db", "backup"].map(|name| directory.path().join(name));
    let revision = member.write([put("k", "v"), json!({ "put": { "key": "session", "value": "", "ttl": "1h" } })]);
    member.run::<Export>(&format!("--format etcd --file {}", snapshot.display())).expect(0, "");
    member.run::<Backup>(&backup.display().to_string()).expect(0, "");
    assert_eq!(snapshot.metadata().unwrap().permissions().mode() & 0o777, 0o600);

    let kept = restore(&snapshot, "kept", "--keep-revision").unwrap();
    assert_eq!((kept.revision(), kept.mod_revision(b"k")), (revision + 1, revision));
    let lease = kept.leases().get(kept.get(b"session").unwrap().revisions.lease).unwrap();
    assert!((3_000_000..=3_600_000).contains(&lease.ttl_millis), "{lease:?}");
    assert_eq!(restore(&backup, "own", "--keep-revision").unwrap().compacted(), revision + 1);
    assert_eq!(restore(&snapshot, "bumped", "--bump-revision 9").unwrap().compacted(), revision + 10);
    let raised = restore(&snapshot, "raised", "").unwrap();
    assert!((10_u64.pow(12)..10_u64.pow(14)).contains(&raised.compacted()));
    assert_eq!(raised.content_hash(), kept.content_hash());
    assert!(restore(&snapshot, "kept", "").is_err());
}

#[test]
fn failed_export_or_restore_leaves_no_files() {
    let (member, directory) = (Member::start(), tempfile::tempdir().unwrap());
    let snapshot = directory.path().join("etcd.db");
    let export = |flags: &str| member.run::<Export>(&format!("--file {} {flags}", snapshot.display()));
    export("").expect(2, "need --format etcd");
    export("--format etcd a --prefix").expect(2, "omit KEY");
    export("--format etcd --at 1").expect(2, "add --from");
    export("--format etcd").expect(0, "");
    export("--format etcd").expect(3, "exists");
    fs::write(&snapshot, &fs::read(&snapshot).unwrap()[..9000]).unwrap();
    assert!(restore(&snapshot, "data", "").unwrap_err().to_string().contains("truncated"));
    assert_eq!(directory.path().read_dir().unwrap().count(), 1);
}
