//! Checks that `ARCHITECTURE.md` matches the code that it names and quotes.

use std::fs;

use raftkv_test_support::pages::root;

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("read {path}: {error}"))
}

/// Returns the text and the target of each link whose text is code.
fn code_links(markdown: &str) -> impl Iterator<Item = (&str, &str)> {
    markdown.split("[`").skip(1).filter_map(|rest| rest.split_once(')')?.0.split_once("`]("))
}

#[test]
fn linked_files_define_their_names() {
    let tour = read("ARCHITECTURE.md");
    for (text, path) in code_links(&tour).filter(|(text, path)| path.ends_with(".rs") && !text.contains('/')) {
        let (name, source) = (text.rsplit("::").next().unwrap(), read(path));
        let words = Vec::from_iter(source.split(|c: char| !c.is_alphanumeric() && c != '_'));
        let is_defined =
            words.windows(2).any(|pair| matches!(pair[0], "fn" | "struct" | "enum" | "trait") && pair[1] == name);
        assert!(is_defined, "{path} does not define {text}");
    }
}

/// An excerpt comes from the file of the last link before it. It may leave lines out.
#[test]
fn excerpts_match_their_files() {
    let tour = read("ARCHITECTURE.md");
    let parts = Vec::from_iter(tour.split("```"));
    let mut checked = 0;
    for pair in parts.chunks_exact(2) {
        let Some((_, path)) = code_links(pair[0]).last() else {
            assert!(pair[1].starts_with("text\n"), "no link precedes this excerpt:\n{}", pair[1]);
            continue;
        };
        let source = read(path);
        let mut lines = source.lines().map(str::trim);
        for quoted in pair[1].lines().skip(1).map(str::trim) {
            assert!(lines.any(|line| line == quoted), "{path} lacks this line, or has it earlier: {quoted}");
        }
        checked += 1;
    }
    assert!(checked > 10, "only {checked} excerpts were found");
}
