//! Checks that `ARCHITECTURE.md` matches the code that it names and quotes.

use std::fs;

use raftkv_test_support::pages::root;

/// The line that stands for the omitted lines of an excerpt.
const OMISSION: &str = "// …";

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

/// Returns the lines without their indentation, each between two line breaks.
fn unindent(code: &str) -> String {
    let lines = Vec::from_iter(code.trim().lines().map(str::trim));
    format!("\n{}\n", lines.join("\n"))
}

/// Returns the first part of an excerpt that is not contiguous source after the previous part.
fn find_mismatch<'a>(excerpt: &'a str, source: &str) -> Option<&'a str> {
    let source = unindent(source);
    let mut rest = source.as_str();
    for part in excerpt.split(OMISSION) {
        // Adjacent parts would share a line break, so each mark must stand for at least one line.
        match rest.split_once(&unindent(part)) {
            Some((_, after)) => rest = after,
            None => return Some(part),
        }
    }
    None
}

#[test]
fn excerpt_must_mark_exactly_its_omissions() {
    let source = "a\n    b\nc\n";
    assert_eq!(find_mismatch("a\nb\n", source), None);
    assert_eq!(find_mismatch("a\n// …\nc\n", source), None);
    assert_eq!(find_mismatch("a\nc\n", source), Some("a\nc\n"));
    assert_eq!(find_mismatch("a\n// …\nb\n", source), Some("\nb\n"));
    assert_eq!(find_mismatch("c\n// …\na\n", source), Some("\na\n"));
}

/// An excerpt comes from the file of the last link before it.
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
        let (_language, excerpt) = pair[1].split_once('\n').unwrap();
        if let Some(part) = find_mismatch(excerpt, &read(path)) {
            panic!("{path} lacks these lines, or has them earlier; mark each omission with `{OMISSION}`:\n{part}");
        }
        checked += 1;
    }
    assert!(checked > 10, "only {checked} excerpts were found");
}
