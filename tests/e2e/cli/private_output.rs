//! Private data that the shell redirects to a file is not readable by other users.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use crate::harness::{Cluster, raftkv};
use crate::shell::Shell;

/// Runs `raftkv LINE >> FILE` for a file with this content and mode, and returns the new mode.
fn mode_after(dir: &Path, line: &str, content: &str, mode: u32) -> u32 {
    let path = dir.join("output");
    fs::write(&path, content).unwrap();
    fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
    let file = File::options().append(true).open(&path).unwrap();
    let output = raftkv(&Vec::from_iter(line.split(' '))).current_dir(dir).stdout(file).output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    let metadata = fs::metadata(&path).unwrap();
    assert!(metadata.len() > content.len() as u64, "{line} has printed nothing");
    metadata.permissions().mode() & 0o777
}

#[test]
fn only_an_empty_world_readable_file_is_changed() {
    let dir = tempfile::tempdir().unwrap();
    for (content, mode, expected) in
        [("", 0o644, 0o600), ("", 0o640, 0o640), ("old\n", 0o640, 0o640), ("old\n", 0o644, 0o644)]
    {
        assert_eq!(mode_after(dir.path(), "secret new", content, mode), expected, "{content:?}, {mode:o}");
    }
}

#[test]
fn keys_tokens_backups_and_exports_become_private() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    shell.write("secret", &shell.must_run("secret new"));
    shell.must_run("put k v");
    shell.write("password", "correct horse\n");
    shell.must_run("user add root --new-password-file password");
    shell.must_run("user grant root root");
    shell.must_run("auth enable");
    let login = format!("--endpoints {} --user root --password-file password", cluster.nodes[0].endpoint());
    for (line, expected) in [
        ("cert user ann --stdout --secret-file secret".to_owned(), 0o600),
        ("cert ca --secret-file secret".to_owned(), 0o644),
        (format!("auth token {login}"), 0o600),
        (format!("backup - {login}"), 0o600),
        (format!("export {login}"), 0o600),
        (format!("export --format etcd --no-password {login}"), 0o600),
        (format!("get k {login}"), 0o644),
    ] {
        assert_eq!(mode_after(&shell.dir, &line, "", 0o644), expected, "{line}");
    }
}
