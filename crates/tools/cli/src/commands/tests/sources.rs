//! Tests which keys `revert` and `import` delete, for each kind of source.

use std::fs;

use raftkv_store::undo::TXN_KEYS_MAX;
use serde_json::Value;
use tempfile::NamedTempFile;

use super::{Member, delete, put};
use crate::commands::export::Export;
use crate::commands::get::Get;
use crate::commands::import::Import;
use crate::commands::revert::Revert;

const NAMES: [&str; 7] = ["a/", "a/1", "a/2", "a/3", "b/1", "b/2", "c"];

fn fill(member: &Member, value: &str) -> u64 {
    member.write(NAMES.map(|name| put(name, value)))
}

#[test]
fn file_deletes_only_where_it_is_complete() {
    let member = Member::start();
    let file = NamedTempFile::new().unwrap();
    let path = file.path().display();
    member.for_seeds(6, |seed| {
        fill(&member, "old");
        let export = |arguments: &str| member.run::<Export>(arguments).expect(0, "").stdout;
        let export_again = |text: &str, arguments: &str| {
            fs::write(&file, text).unwrap();
            export(&format!("{arguments} --from {path}"))
        };
        let whole = export("");
        let lines = Vec::from_iter(whole.split_inclusive('\n'));
        assert_eq!(lines.len(), NAMES.len());
        let filtered = [lines[0], lines[6]].concat();
        let both = &["a/new", "b/new"][..];
        for (text, is_complete, deleted) in [
            (whole.clone(), true, both),
            (export("b/ a/ --prefix"), true, both),
            (export("a/ --prefix"), true, &["a/new"]),
            (export("a/ b/new"), true, &["b/new"]),
            (export("b/ --prefix") + &export("a/ --prefix"), false, &[]),
            (lines[..4].concat(), false, &[]),
            (lines[1..].concat(), false, &[]),
            (lines[1..5].concat(), false, &[]),
            (filtered.clone(), false, &[]),
            (export_again(&whole, "a/ --prefix"), true, &["a/new"]),
            (export_again(&whole, "c b/new"), true, &["b/new"]),
            (export_again(&export("a/ --prefix"), ""), true, &["a/new"]),
            (export_again(&export("a/"), "a/ b/ --prefix"), true, &[]),
        ] {
            fs::write(&file, &text).unwrap();
            fill(&member, "new");
            member.write([put("a/new", "new"), put("b/new", "new"), delete("a/1")]);
            let mut expected = member.keys();
            expected.retain(|key, _| !deleted.contains(&&key[..]));
            for line in text.lines().map(|line| line.parse::<Value>().unwrap()) {
                expected.insert(line["key"].as_str().unwrap().into(), ("old".into(), 0));
            }
            let kept = Vec::from_iter(expected.keys().filter(|key| expected[*key].0 == "new"));
            let run = |flags: &str| match seed % 2 {
                0 => member.run::<Revert>(&format!("--all --from {path} {flags}")),
                _ => member.run::<Import>(&format!("{path} --delete {flags}")),
            };
            let allow = if is_complete { "" } else { "--allow-incomplete" };
            if !is_complete {
                let before = member.keys();
                run("--yes").expect(2, "--allow-incomplete");
                assert_eq!(member.keys(), before, "{text}");
            }
            for flag in ["--dry-run", "--yes"] {
                let outcome = run(&format!("{flag} {allow}")).expect(u8::from(!kept.is_empty()), "");
                assert_eq!(outcome.skipped(), kept, "{text}");
            }
            assert_eq!(member.keys(), expected, "{text}");
            member.write(["a/new", "b/new"].map(delete));
        }
    });
}

#[test]
fn truncated_export_fails_without_a_deletion_too() {
    let member = Member::start();
    let file = NamedTempFile::new().unwrap();
    let path = file.path().display();
    fill(&member, "old");
    let whole = member.run::<Export>("").stdout;
    member.write(NAMES.map(delete));
    fs::write(&file, whole.lines().next().unwrap()).unwrap();
    member.run::<Import>(&path.to_string()).expect(2, "no end marker");
    member.run::<Export>(&format!("--from {path}")).expect(3, "no end marker");
    member.run::<Get>(&format!("c --from {path}")).expect(3, "no end marker");
    member.run::<Get>(&format!("a --prefix --from {path}")).expect(3, "no end marker");
    member.write([put("c", "new")]);
    member.run::<Import>(&format!("{path} --allow-incomplete")).expect(0, "1 created, 0 updated, 0 deleted");
}

#[test]
fn import_lists_extra_keys_only_within_the_export() {
    let member = Member::start();
    let file = NamedTempFile::new().unwrap();
    let path = file.path().display().to_string();
    fill(&member, "old");
    fs::write(&file, member.run::<Export>("a/ --prefix").stdout).unwrap();
    member.run::<Import>(&path).expect(0, "0 created");
    member.write([put("a/new", "new")]);
    assert_eq!(member.run::<Import>(&path).expect(1, "add --delete").skipped(), ["a/new"]);
}

#[test]
fn export_reads_all_pages_at_one_revision() {
    let member = Member::start();
    member.for_seeds(6, |_| {
        fill(&member, "old");
        let selection = "a b c --prefix";
        let expected = member.run::<Export>(selection).stdout;
        assert_eq!(member.run_disturbed::<Export>(selection, vec![delete("a/3"), put("c", "new")]).stdout, expected);
    });
}

#[test]
fn revert_in_batches_skips_only_the_changed_key() {
    let member = Member::start();
    member.for_seeds(14, |seed| {
        let revert = format!("--all --yes --to {}", fill(&member, "old"));
        fill(&member, "new");
        let changed = NAMES[seed as usize % NAMES.len()];
        member.run::<Revert>(&format!("{revert} --exclude b/")).expect(2, "cannot be a prefix");
        member.run::<Revert>(&format!("{revert} --exclude a/ --dry-run")).expect(0, "6 updated");
        member.run_disturbed::<Revert>(&revert, vec![put(changed, "theirs")]).expect(1, "another client");
        let others = if NAMES.len() > TXN_KEYS_MAX.get() { "old" } else { "new" };
        for (key, (value, _)) in member.keys() {
            assert_eq!(value, if key == changed { "theirs" } else { others }, "{key}");
        }
    });
}
