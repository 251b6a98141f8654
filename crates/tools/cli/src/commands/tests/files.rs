//! Tests `import --files` against writes between its comparison and its transaction.

use std::fs;

use super::*;
use crate::commands::import::Import;

/// Returns a directory whose import changes only `web/a`, and the arguments for that import.
fn prepare(member: &Member, unchanged_files: usize) -> (tempfile::TempDir, String) {
    let site = tempfile::tempdir().unwrap();
    // Long names fill a transaction with few conditions.
    let directory = "d".repeat(250) + "/" + &"e".repeat(250);
    fs::create_dir_all(site.path().join(&directory)).unwrap();
    for name in (0..unchanged_files).map(|n| format!("{directory}/{n}")).chain(["a".into(), "b".into()]) {
        fs::write(site.path().join(name), "1").unwrap();
    }
    let arguments = format!("--files {} --prefix web/ --delete --yes", site.path().display());
    member.run::<Import>(&format!("{arguments} --allow-non-atomic")).expect(0, "");
    fs::write(site.path().join("a"), "2").unwrap();
    (site, arguments)
}

#[test]
fn push_does_not_mix_with_a_concurrent_one() {
    let member = Member::start();
    for other_push in [put("web/b", "other"), put("web/c", "other"), delete("web/b")] {
        let (_site, arguments) = prepare(&member, 0);
        member.run_disturbed::<Import>(&arguments, vec![other_push]).expect(1, "try again");
        assert_eq!(member.keys()["web/a"].0, "1");
        member.run_disturbed::<Import>(&arguments, vec![put("webhooks/a", "1")]).expect(0, "update\tweb/a");
    }
}

#[test]
fn push_of_a_huge_tree_notices_a_concurrent_one() {
    let member = Member::start();
    let (_site, arguments) = prepare(&member, 4000);
    member.run_disturbed::<Import>(&arguments, vec![put("web/b", "other")]).expect(1, "0 updated");
    // Only the comparison after the write finds a deletion.
    member.write([put("web/b", "1")]);
    member.run_disturbed::<Import>(&arguments, vec![delete("web/b")]).expect(1, "1 updated");
}
