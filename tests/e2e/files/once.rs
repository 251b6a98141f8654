//! Tests the commands that fill a directory and exit: `watch --once` and `export --files`.

use super::*;

#[test]
fn exit_code_tells_current_from_whole_and_unusable() {
    let mut cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    push(&shell, &[("a", "1")]);
    shell.must_run(ONCE);
    push(&shell, &[("a", "2")]);
    shell.must_fail(&format!("{ONCE} --check false"), 6, &["may be stale", "rejected revision 3"]);
    assert_eq!(shell.read("config/a"), "1");
    shell.must_fail(&format!("{ONCE} -- false"), 1, &["false has failed"]);
    assert_eq!(shell.read("config/a"), "2");
    assert_eq!(shell.must_run(&format!("{ONCE} -- cat config/a")), "2");

    let watcher = Watcher::start(&cluster, &[]);
    watcher.wait_logged("has 1 file");
    shell.must_fail(ONCE, 6, &["another `raftkv watch`"]);
    drop(watcher);
    put(&cluster.nodes[0], "web/..", "1");
    shell.must_fail(ONCE, 6, &["lacks 1 key"]);

    cluster.nodes[0].kill();
    assert_eq!(shell.run(&format!("{ONCE} --timeout 200ms")).0, Some(6));
    assert_eq!(shell.run("watch web/ --prefix --files new --once --timeout 200ms").0, Some(3));
}

#[test]
fn directory_with_a_deleted_or_edited_file_is_not_whole() {
    let mut cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    push(&shell, &[("a", "1"), ("d/b", "1")]);
    let watcher = Watcher::start(&cluster, &[]);
    watcher.wait_logged("has 2 files");
    fs::remove_dir_all(shell.dir.join("config/d")).unwrap();
    shell.must_fail(&format!("{ONCE} --timeout 200ms"), 3, &["another `raftkv watch`"]);
    drop(watcher);
    shell.must_fail(&format!("{ONCE} --check false"), 1, &["rejected"]);

    cluster.nodes[0].kill();
    assert_eq!(shell.run(&format!("{ONCE} --timeout 200ms")).0, Some(3));
    for (content, code) in [("", 3), ("2", 3), ("11", 3), ("1", 6)] {
        write_files(&shell.dir.join("config"), &files(&[("d/b", content)]));
        assert_eq!(shell.run(&format!("{ONCE} --timeout 200ms")).0, Some(code), "{content:?}");
    }
}

#[test]
fn export_fills_a_volume_and_leaves_no_state() {
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    let config = shell.dir.join("config");
    push(&shell, &[("a", "1"), ("d/b", "1")]);
    fs::create_dir_all(config.join("lost+found")).unwrap();
    let volume = identity(&config).0;
    shell.must_run("export web/ --prefix --files config");
    assert_eq!(names_in(&config), ["a", "d", "lost+found"]);
    assert_eq!(identity(&config).0, volume);

    let exported = identity(&config.join("d/b"));
    shell.must_run(ONCE);
    assert_eq!(identity(&config.join("d/b")), exported);
    push(&shell, &[("a", "2")]);
    shell.must_run(ONCE);
    assert_eq!(read_files(&config).unwrap(), files(&[("a", "2")]));
    assert_eq!(names_in(&config), [".raftkv", "a", "d", "lost+found"]);
}
