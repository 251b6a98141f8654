//! Tests `import --files` and `export --files`.

use std::os::unix::fs::{MetadataExt, symlink};

use raftkv_client::Range;

use super::*;
use crate::harness::{binary, command, stdout_of};
use crate::requirements::require_strace;

#[test]
fn push_is_one_revision_that_undo_takes_back() {
    let cluster = Cluster::start(1);
    let (shell, node) = (Shell::new(&cluster), &cluster.nodes[0]);
    put(node, "webhooks/a", "stays");
    let mut first = Files::from_iter((0..1000).map(|n| (format!("{}/{n}", n % 7).into(), vec![b'x'; 1000])));
    first.insert("binary é".into(), b"\xef\xbb\xbf\0\xff\r\n".to_vec());
    first.insert("empty".into(), Vec::new());
    if cfg!(target_os = "linux") {
        use std::os::unix::ffi::OsStrExt;
        first.insert(std::ffi::OsStr::from_bytes(b"latin-\xe9").into(), b"1".to_vec());
    }
    write_files(&shell.dir.join("site"), &first);
    write_files(&shell.dir.join("site"), &files(&[(".git/config", "token"), ("0/.git", "gitdir: ../.git/modules/0")]));

    let before = revision(node);
    let (code, _, errors) = shell.run(PUSH);
    assert!(code == Some(0) && errors.contains(&format!("`raftkv undo {} --prefix web/`", before + 1)), "{errors}");
    shell.must_run(PUSH);
    assert_eq!(revision(node), before + 1);

    push(&shell, &[("0", "a file instead of a directory")]);
    assert_eq!(revision(node), before + 2);
    write_files(&shell.dir.join("site"), &files(&[("0", "edited\n")]));
    assert!(shell.must_run(&format!("{PUSH} --dry-run --diff")).contains("edited"));

    shell.must_run(&format!("undo {} --yes", before + 2));
    shell.must_run("export web/ --prefix --files out");
    assert!(read_files(&shell.dir.join("out")).unwrap() == first);
    shell.must_run("import --files out --prefix web/ --delete --yes");
    assert_eq!(revision(node), before + 3);
    assert_eq!(node.must_get("webhooks/a"), b"stays");
}

#[test]
fn bad_tree_fails_before_any_write() {
    let cluster = Cluster::start(1);
    let (shell, node) = (Shell::new(&cluster), &cluster.nodes[0]);
    let site = shell.dir.join("site");
    put(node, "web/old", "1");
    let before = revision(node);

    shell.must_fail(PUSH, 3, &["site"]);
    write_files(&site, &files(&[(".git/config", "token")]));
    shell.must_fail(PUSH, 1, &["has no files"]);
    write_files(&site, &files(&[("d/a", "1"), ("../site-secret", "token")]));
    shell.must_fail("import --files site --prefix web --delete --yes", 2, &["ends in /"]);
    shell.must_fail("import --files site --delete --yes", 2, &["ends in /"]);
    shell.must_fail("import --files site --prefix web// --delete --yes", 2, &["remove one slash"]);

    let link = site.join("d/link");
    for (target, why) in [
        ("../../site-secret", "leaves the tree"),
        ("../..", "leaves the tree"),
        ("../.git/config", "enters .git"),
        ("../.git", "enters .git"),
        ("..", "loop"),
        ("missing", "cannot be resolved"),
    ] {
        symlink(target, &link).unwrap();
        shell.must_fail(PUSH, 3, &["--exclude web/d/link", why]);
        shell.must_run(&format!("{PUSH} --dry-run --exclude web/d/link"));
        fs::remove_file(&link).unwrap();
    }
    stdout_of(command("mkfifo").arg(&link));
    shell.must_fail(PUSH, 3, &["not a regular file"]);
    fs::remove_file(&link).unwrap();
    File::create(site.join("huge")).unwrap().set_len(1 << 36).unwrap();
    shell.must_fail(PUSH, 1, &["size limit"]);
    assert_eq!(revision(node), before);

    symlink("a", &link).unwrap();
    symlink("d", site.join("e")).unwrap();
    shell.must_run(&format!("{PUSH} --exclude web/huge"));
    assert_eq!(shell.must_run("list web/ --keys-only"), "web/d/a\nweb/d/link\nweb/e/a\nweb/e/link\n");
}

#[test]
fn push_that_must_skip_a_key_writes_nothing() {
    let cluster = Cluster::start(1);
    let (shell, node) = (Shell::new(&cluster), &cluster.nodes[0]);
    push(&shell, &[("a", "old"), ("b", "old")]);
    write_files(&shell.dir.join("site"), &files(&[("a", "new"), ("b", "new")]));
    put(node, "web/extra", "1");
    shell.must_fail("import --files site --prefix web/", 1, &["nothing was written", "--delete"]);
    shell.must_run("put web/b override --ttl 1h");
    shell.must_fail(PUSH, 1, &["nothing was written", "TTL"]);
    assert_eq!(node.must_get("web/a"), b"old");
    shell.must_run(&format!("{PUSH} --exclude-leased"));
    assert_eq!(shell.must_run("list web/"), "web/a\tnew\nweb/b\toverride\n");
}

#[test]
fn preview_has_sizes_instead_of_contents() {
    let cluster = Cluster::start(1);
    let (shell, node) = (Shell::new(&cluster), &cluster.nodes[0]);
    push(&shell, &[("site.key", "old secret")]);
    let before = revision(node);
    write_files(&shell.dir.join("site"), &files(&[("site.key", "newer secret")]));
    let summary = "dry run: 0 created, 1 updated, 0 deleted\n";
    let preview = shell.must_run(&format!("{PUSH} --dry-run"));
    assert_eq!(preview, format!("update\tweb/site.key\t(10 bytes) -> (12 bytes)\n{summary}"));
    let json = shell.must_run(&format!("{PUSH} --dry-run -o json"));
    assert!(json.contains(r#""bytes":12"#) && !json.contains("secret"), "{json}");

    shell.must_run(PUSH);
    let preview = shell.must_run(&format!("revert web/ --prefix --to {before} --dry-run --no-diff"));
    assert_eq!(preview, format!("update\tweb/site.key\t(12 bytes) -> (10 bytes)\n{summary}"));
}

/// A script waits until the servers have reached the revision that the import prints.
#[test]
fn repeated_push_prints_the_revision_of_the_first() {
    let cluster = Cluster::start(1);
    let (shell, node) = (Shell::new(&cluster), &cluster.nodes[0]);
    let repeat = || {
        put(node, "other", "1");
        let summary = shell.must_run(&format!("{PUSH} -o json"));
        serde_json::from_str::<serde_json::Value>(&summary).unwrap()["revision"].as_u64().unwrap()
    };
    push(&shell, &[("a", "1"), ("b", "1")]);
    let created = revision(node);
    push(&shell, &[("a", "1")]);
    assert_eq!(repeat(), created + 1);
    shell.must_run(&format!("compact {}", revision(node)));
    assert_eq!(repeat(), created);
}

#[test]
fn odd_names_stay_text_in_messages() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    let site = shell.dir.join("site");
    write_files(&site, &files(&[("a\nforged", "1")]));
    let (_, printed, errors) = shell.run("import --files site --prefix=-web/");
    assert_eq!(printed, "create\t-web/a\\nforged\n1 created, 0 updated, 0 deleted\n");
    let undo = errors.split('`').nth(1).unwrap().strip_prefix("raftkv ").unwrap();
    assert!(shell.must_run(&format!("{undo} --yes")).ends_with("1 deleted\n"));

    symlink("missing", site.join("b\nforged")).unwrap();
    assert_eq!(shell.must_fail(PUSH, 3, &["b\\nforged"]).lines().count(), 1);
}

#[test]
fn overwrite_beyond_the_history_asks_first() {
    let mut cluster = Cluster::with_flags(1, &["--history-bytes=32MiB"]);
    cluster.start_all();
    let (shell, node) = (Shell::new(&cluster), &cluster.nodes[0]);
    let tree = |content: &[u8]| Files::from_iter((0..34).map(|n| (n.to_string().into(), content.to_vec())));
    let import = "import --files site --prefix web/ --allow-non-atomic --timeout 30s";
    write_files(&shell.dir.join("site"), &tree(&vec![b'x'; 1 << 20]));
    shell.must_run(import);

    // This is one small transaction, but the history cannot hold the values that it replaces.
    write_files(&shell.dir.join("site"), &tree(b"small"));
    shell.must_fail(import, 2, &["overwriting 34 values", "--yes"]);
    assert_eq!(node.must_get("web/0").len(), 1 << 20);
    shell.must_run(&format!("{import} --yes"));
    assert_eq!(node.must_get("web/0"), b"small");
}

/// A clone without `--recursive` has an empty directory in the place of each submodule.
#[test]
fn missing_submodule_keeps_its_keys() {
    let cluster = Cluster::start(1);
    let (shell, node) = (Shell::new(&cluster), &cluster.nodes[0]);
    push(&shell, &[("a", "1"), ("logs.conf", "1"), ("vendor/module/b", "1")]);
    let (site, before) = (shell.dir.join("site"), revision(node));
    fs::remove_file(site.join("vendor/module/b")).unwrap();
    write_files(&site, &files(&[("a", "2")]));
    shell.must_fail(PUSH, 1, &["web/vendor/module/ is empty", "submodule"]);
    assert_eq!(revision(node), before);
    shell.must_run(&format!("{PUSH} --exclude web/vendor/module/b"));

    // An empty directory without keys does no harm.
    fs::create_dir(site.join("logs")).unwrap();
    fs::remove_dir_all(site.join("vendor")).unwrap();
    shell.must_run(PUSH);
    assert_eq!(shell.must_run("list web/ --keys-only"), "web/a\nweb/logs.conf\n");
}

#[test]
fn commit_cannot_replace_the_tree_with_a_link() {
    let cluster = Cluster::start(1);
    let (shell, node) = (Shell::new(&cluster), &cluster.nodes[0]);
    write_files(&shell.dir, &files(&[("site/.git/config", "token"), ("home/keys/a", "token")]));
    symlink(".git", shell.dir.join("site/config")).unwrap();
    symlink("../home", shell.dir.join("site/deploy")).unwrap();
    let before = revision(node);
    for tree in ["site/config", "site/config/", "site/deploy/keys"] {
        shell.must_fail(&format!("import --files {tree} --prefix web/"), 3, &["link in a Git checkout"]);
    }
    assert_eq!(revision(node), before);
}

#[test]
fn oversized_push_needs_a_flag() {
    let cluster = Cluster::start(1);
    let (shell, node) = (Shell::new(&cluster), &cluster.nodes[0]);
    let site = shell.dir.join("site");
    write_files(&site, &Files::from_iter((0..5).map(|n| (n.to_string().into(), vec![b'x'; 1_000_000]))));
    let before = revision(node);
    shell.must_fail(PUSH, 1, &["nothing was written", "--allow-non-atomic"]);
    assert_eq!(revision(node), before);
    let (code, _, errors) = shell.run(&format!("{PUSH} --allow-non-atomic"));
    let revert = format!("revert web/ --prefix --to {before}");
    assert!(code == Some(0) && errors.contains(&format!("`raftkv {revert}`")), "{errors}");
    assert_eq!(revision(node), before + 2);

    // Unchanged files do not count.
    write_files(&site, &files(&[("small", "1")]));
    shell.must_run(PUSH);

    shell.must_run(&format!("{revert} --yes"));
    assert_eq!(block_on(node.client().count(&Range::Prefix(b"web/".into()))).unwrap(), 0);
}

#[test]
fn export_skips_unusable_keys_and_exits_1() {
    let cluster = Cluster::start(1);
    let (shell, node) = (Shell::new(&cluster), &cluster.nodes[0]);
    shell.must_fail("export web/ --prefix --files new/out", 1, &["no keys match"]);
    for name in ["a", "a/b"].map(str::to_owned).into_iter().chain(unusable_names(&shell)) {
        put(node, format!("web/{name}"), "1");
    }
    let errors = shell.must_fail("export web/ --prefix --files new/out", 1, &["lacks 14 keys"]);
    assert_eq!(errors.matches("skipping the key").count(), 14, "{errors}");
    assert_eq!(read_files(&shell.dir.join("new")).unwrap(), files(&[("out/a", "1")]));
    let mode = |path: &str| fs::metadata(shell.dir.join(path)).unwrap().mode() & 0o777;
    assert_eq!([mode("new/out"), mode("new/out/a")], [0o700, 0o600]);

    shell.must_fail("export web/ --prefix --files new", 3, &["new exists"]);
    let empty = shell.dir.join("empty");
    fs::create_dir(&empty).unwrap();
    let mut export = raftkv(&["export", "web/", "--prefix", "--files", ".", "--endpoints", &node.endpoint()]);
    assert_eq!(export.current_dir(&empty).output().unwrap().status.code(), Some(1));
    assert_eq!(names_in(&empty), ["a"]);
    shell.must_fail("export web/ --files other", 2, &["--prefix"]);
}

#[test]
fn interrupted_export_leaves_no_file() {
    if !require_strace() {
        return;
    }
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    write_files(&shell.dir.join("site"), &Files::from_iter((0..300).map(|n| (n.to_string().into(), b"1".into()))));
    shell.must_run(PUSH);

    // Ctrl-C arrives during the fsyncs of a slow disk.
    let mut export = command("strace");
    export.args(["-f", "-o", "/dev/null", "-e", "inject=fsync:signal=INT:delay_exit=100000"]).arg(binary());
    export.args(["export", "web/", "--prefix", "--files", "new/out", "--endpoints", &cluster.nodes[0].endpoint()]);
    let status = export.current_dir(&shell.dir).status().unwrap();
    assert_eq!(fs::read_dir(shell.dir.join("new")).unwrap().count(), 0);
    assert_eq!(status.code(), Some(130));
}

/// A later push of such a directory would delete the keys that the export lacks.
#[test]
fn export_of_a_subfolder_yields_no_whole_tree() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    push(&shell, &[("a", "1"), ("d/b", "1")]);
    shell.write("part.jsonl", &shell.must_run("export web/d/ --prefix"));
    shell.must_fail("export web/ --prefix --from part.jsonl --files out", 1, &["does not cover the whole prefix"]);
    assert_eq!(read_files(&shell.dir.join("out")), None);
    shell.must_run("export web/d/ --prefix --from part.jsonl --files out");
    assert_eq!(read_files(&shell.dir.join("out")).unwrap(), files(&[("b", "1")]));
}
