//! Tests that `import --files` pushes a Git checkout as Git has it.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};

use super::{PUSH, files, push, revision, write_files};
use crate::harness::{Cluster, command, stdout_of};
use crate::requirements::require_program;
use crate::shell::Shell;

const EXECUTABLES: &str = "web/.raftkv/executables";

fn git(shell: &Shell, line: &str) {
    stdout_of(command("git").args(line.split(' ')).current_dir(&shell.dir));
}

fn keys(shell: &Shell) -> String {
    shell.must_run("list web/ --keys-only").replace("web/", "").replace('\n', " ")
}

#[test]
fn ignored_file_needs_consent_only_once() {
    if !require_program("git") {
        return;
    }
    let cluster = Cluster::start(1);
    let (shell, node) = (Shell::new(&cluster), &cluster.nodes[0]);
    let site = shell.dir.join("site");
    write_files(&site, &files(&[(".gitignore", ".env\ncache/\n*.log\n"), ("tracked.log", "1"), ("untracked", "1")]));
    write_files(&site, &files(&[(".env", "secret"), ("cache/a", "1"), ("cache/b", "1")]));
    write_files(&site, &files(&[("module/.gitignore", "token\n"), ("module/token", "secret")]));
    symlink(".env", site.join("link")).unwrap();
    git(&shell, "init -q site");
    git(&shell, "init -q site/module");
    git(&shell, "-C site add -f tracked.log link");

    let before = revision(node);
    let named = "Git ignores 5 files:\n  web/.env\n  web/cache/a\n  web/cache/b\n  web/link\n  web/module/token\n";
    shell.must_fail(PUSH, 1, &[named, "--include-ignored", "--exclude web/.env"]);
    // A hook has this variable.
    shell.with("GIT_DIR", "/nonexistent").must_fail(&format!("{PUSH} --dry-run"), 1, &[named]);
    shell.with("PATH", "/nonexistent").must_fail(PUSH, 3, &["cannot run git", "--include-ignored"]);
    assert_eq!(revision(node), before);

    shell.must_run(&format!("{PUSH} --exclude web/.env --exclude web/cache/ --exclude web/link --exclude web/module"));
    assert_eq!(keys(&shell), ".gitignore tracked.log untracked ");

    shell.must_run(&format!("{PUSH} --include-ignored"));
    write_files(&site, &files(&[(".env", "generated again")]));
    shell.must_run(PUSH);
    assert_eq!(node.must_get("web/.env"), b"generated again");
}

#[test]
fn subdirectory_is_checked_unless_git_ignores_it() {
    if !require_program("git") {
        return;
    }
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    write_files(&shell.dir, &files(&[("repo/.gitignore", ".env\nbuild/\n"), ("repo/config/.env", "secret")]));
    write_files(&shell.dir, &files(&[("repo/build/site/page", "1")]));
    git(&shell, "init -q repo");
    shell.must_fail("import --files repo/config --prefix web/", 1, &["Git ignores 1 file:\n  web/.env\n"]);
    shell.must_run("import --files repo/build/site --prefix web/");
    assert_eq!(keys(&shell), "page ");

    // Git would run this command, which the checkout's own configuration names.
    git(&shell, "-C repo config core.fsmonitor >ran");
    shell.must_fail("import --files repo --prefix all/", 1, &["Git ignores"]);
    assert!(!shell.dir.join("repo/ran").exists());
}

/// A container can have a worktree without its repository.
#[test]
fn checkout_that_git_cannot_read_needs_consent() {
    if !require_program("git") {
        return;
    }
    let cluster = Cluster::start(1);
    let shell = Shell::new(&cluster);
    let worktree = [(".git", "gitdir: /nonexistent\n"), (".gitignore", ".env\n"), ("config/.env", "secret")];
    write_files(&shell.dir.join("site"), &files(&worktree));
    for push in [PUSH, "import --files site/config --prefix web/"] {
        shell.must_fail(push, 3, &["git cannot read the repository", "--include-ignored"]);
    }
    fs::remove_file(shell.dir.join("site/.git")).unwrap();
    git(&shell, "init -q site");
    shell.write("site/.git/index", "corrupt");
    shell.must_fail(PUSH, 3, &["git has failed", "--include-ignored"]);
    shell.must_run(&format!("{PUSH} --include-ignored"));
}

#[test]
fn lfs_pointer_never_replaces_its_file() {
    let cluster = Cluster::start(1);
    let (shell, node) = (Shell::new(&cluster), &cluster.nodes[0]);
    let version = "version https://git-lfs.github.com/spec/v1";
    push(&shell, &[("logo.png", "the image"), ("notes", &format!("{version}\nis the first line of a pointer\n"))]);
    for end in ["\n", "\r\n"] {
        let pointer = format!("{version}{end}oid sha256:{}{end}size 9{end}", "4d".repeat(32));
        write_files(&shell.dir.join("site"), &files(&[("logo.png", &pointer)]));
        shell.must_fail(PUSH, 1, &["Git LFS pointer for 1 file:\n  web/logo.png\n", "git lfs pull"]);
    }
    assert_eq!(node.must_get("web/logo.png"), b"the image");
}

#[test]
fn executables_are_listed_only_while_there_are_any() {
    let cluster = Cluster::start(1);
    let (shell, node) = (Shell::new(&cluster), &cluster.nodes[0]);
    let chmod = |name: &str, mode| {
        fs::set_permissions(shell.dir.join("site").join(name), fs::Permissions::from_mode(mode)).unwrap();
    };
    push(&shell, &[("bin/check", "1"), ("disabled", "#!/bin/sh\n"), ("run", "1"), (".raftkv/state", "1")]);
    assert_eq!(keys(&shell), "bin/check disabled run ");

    chmod("bin/check", 0o755);
    chmod("run", 0o700);
    shell.must_run(PUSH);
    assert_eq!(node.must_get(EXECUTABLES), b"bin/check\0run\0");

    // An excluded file keeps the bit that it has in the cluster.
    chmod("bin/check", 0o644);
    chmod("run", 0o644);
    shell.must_run(&format!("{PUSH} --exclude web/bin"));
    assert_eq!(node.must_get(EXECUTABLES), b"bin/check\0");

    // No file is deleted, so the push needs neither --delete nor --yes.
    shell.must_run("import --files site --prefix web/");
    assert_eq!(keys(&shell), "bin/check disabled run ");
    shell.must_run(&format!("undo {} --prefix web/ --yes", revision(node)));
    assert_eq!(node.must_get(EXECUTABLES), b"bin/check\0");
}
