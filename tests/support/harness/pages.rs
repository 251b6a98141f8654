//! Finds the Markdown pages of the repository, and their headings.

use std::fs;
use std::path::Path;

/// Returns the root of the repository.
pub fn root() -> &'static Path {
    let harness = Path::new(env!("CARGO_MANIFEST_DIR"));
    harness.ancestors().nth(3).expect("this crate is in tests/support/harness")
}

/// Returns the text of a file, given its path from the root.
pub fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap()
}

/// The Markdown files that users and contributors read, as paths from the root.
pub fn pages() -> Vec<String> {
    let mut pages =
        ["README.md", "ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"].map(str::to_owned).to_vec();
    let notes = [
        "clients/javascript",
        "clients/python",
        "crates",
        "crates/config",
        "crates/etcd",
        "crates/support/json-types",
        "src/server",
        "tests",
        "tests/models",
        "tests/simulation",
        "tests/support/interleavings",
    ];
    pages.extend(notes.map(|directory| format!("{directory}/README.md")));
    let mut directories = ["docs", "crates/http/src/console", "tests/support/history"].map(str::to_owned).to_vec();
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(root().join(&directory)).unwrap() {
            let entry = entry.unwrap();
            let path = format!("{directory}/{}", entry.file_name().to_str().unwrap());
            if entry.file_type().unwrap().is_dir() {
                directories.push(path);
            } else if path.ends_with(".md") {
                pages.push(path);
            }
        }
    }
    pages.sort();
    pages
}

/// Returns the content of each fenced block in this language on a page.
pub fn code_blocks(page: &str, language: &str) -> Vec<String> {
    let markdown = read(page);
    let fence = format!("```{language}\n");
    markdown.split(&fence).skip(1).map(|rest| rest.split_once("```").expect("the block ends").0.to_owned()).collect()
}

/// Returns the anchors of all headings, as GitHub forms them.
pub fn headings(markdown: &str) -> Vec<String> {
    let anchor = |title: &str| {
        let kept = title.chars().filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
        kept.flat_map(char::to_lowercase).map(|c| if c == ' ' { '-' } else { c }).collect()
    };
    let titles = markdown.lines().filter(|line| line.starts_with('#'));
    titles.map(|line| anchor(line.trim_start_matches('#').trim())).collect()
}
