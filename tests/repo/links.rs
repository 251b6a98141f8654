//! Checks the links between the Markdown pages, and the length of the README.

use std::fs;

use raftkv_test_support::pages::{headings, pages, root};

#[test]
fn readme_has_at_most_150_lines() {
    let lines = fs::read_to_string(root().join("README.md")).unwrap().lines().count();
    assert!(lines <= 150, "README.md has {lines} lines: move details to a page in docs/");
}

#[test]
fn documentation_links_lead_to_pages_and_headings() {
    for page in pages() {
        let path = root().join(&page);
        for target in links(&fs::read_to_string(&path).unwrap()) {
            let (file, heading) = target.split_once('#').unwrap_or((&target, ""));
            let linked = if file.is_empty() { path.clone() } else { path.parent().unwrap().join(file) };
            assert!(linked.exists(), "{page} links to {target}, which does not exist");
            if !heading.is_empty() {
                let headings = headings(&fs::read_to_string(&linked).unwrap());
                assert!(headings.iter().any(|found| found == heading), "{page} links to {target}: no such heading");
            }
        }
    }
}

/// Returns the targets of all links to other files and headings of the repository.
fn links(markdown: &str) -> Vec<String> {
    let targets = markdown.split("](").skip(1).filter_map(|rest| rest.split_once(')')).map(|(target, _)| target);
    targets.filter(|target| !target.contains("://")).map(str::to_owned).collect()
}

#[test]
fn markdown_is_split_into_links_and_headings() {
    assert_eq!(links("[a](b.md#c) and [d](https://e) and\n[f](#g)"), ["b.md#c", "#g"]);
    assert_eq!(headings("# A b\ntext\n## What's new, c-d?\n"), ["a-b", "whats-new-c-d"]);
}
