//! Checks that each comparison in a table of measurements follows from the figures beside it.

use std::fs;

use raftkv_test_support::pages::root;

/// A quotient has three significant digits.
const QUOTIENT_TOLERANCE: f64 = 0.005;

/// Returns the number with which a cell begins.
fn number(cell: &str) -> Option<f64> {
    cell.split_whitespace().next()?.replace(',', "").parse().ok()
}

/// Returns the range of a cell like `8.6 ms (7.5–150)`. A single figure is its own range.
fn range(cell: &str) -> Option<(f64, f64)> {
    let Some((_, ends)) = cell.split_once(" (") else {
        return number(cell).map(|figure| (figure, figure));
    };
    let (low, high) = ends.trim_end_matches(')').split_once('–')?;
    number(low).zip(number(high))
}

/// Returns whether the ranges of two cells have a value in common.
fn overlap(our_cell: &str, their_cell: &str) -> bool {
    range(our_cell).zip(range(their_cell)).is_some_and(|(ours, theirs)| ours.0 <= theirs.1 && theirs.0 <= ours.1)
}

/// Returns whether a cell like `0.333` is the quotient of two figures.
fn is_quotient(cell: &str, ours: f64, theirs: f64) -> bool {
    number(cell).is_some_and(|quotient| (ours / theirs - quotient).abs() <= QUOTIENT_TOLERANCE * quotient)
}

/// Returns whether a cell like `3.9× faster` has the right factor and the right direction.
fn is_factor(cell: &str, ours: f64, theirs: f64, is_rate: bool) -> bool {
    let factor = ours.max(theirs) / ours.min(theirs);
    let rounded = if factor < 10.0 { format!("{factor:.1}") } else { format!("{factor:.0}") };
    let Some((printed, word)) = cell.split_once("× ") else {
        return cell == "same" && rounded == "1.0";
    };
    let has_right_direction = match (word, is_rate) {
        ("more", _) | ("faster", true) | ("slower", false) => ours > theirs,
        ("less", _) | ("slower", true) | ("faster", false) => ours < theirs,
        _ => false,
    };
    has_right_direction && number(printed) == number(&rounded)
}

/// Checks a cell in a column like `raftkv ÷ etcd` or `raftkv vs. etcd`. Other cells always pass.
fn is_right(head: &[&str], row: &[&str], title: &str, cell: &str) -> bool {
    let Some((our_name, their_name)) = title.split_once(" ÷ ").or(title.split_once(" vs. ")) else {
        return true;
    };
    let column = |system: &str| head.iter().position(|title| title.starts_with(system)).unwrap();
    let our_cell = row[column(our_name)];
    let their_cell = row[column(their_name)];
    let (Some(ours), Some(theirs)) = (number(our_cell), number(their_cell)) else {
        return false;
    };
    if title.contains('÷') {
        return is_quotient(cell, ours, theirs);
    }
    if cell == "same" && overlap(our_cell, their_cell) {
        return true;
    }
    // A time has a unit, and a rate has none.
    let is_rate = our_cell.split(' ').nth(1).is_none_or(|word| word.starts_with('('));
    is_factor(cell, ours, theirs, is_rate)
}

/// Returns the rows with a wrong comparison.
fn wrong_rows(page: &str) -> Vec<&str> {
    let mut wrong = Vec::new();
    let mut head: Vec<&str> = Vec::new();
    for line in page.lines().filter(|line| !line.starts_with("|:--")) {
        let row = Vec::from_iter(line.split('|').map(str::trim));
        if !line.starts_with('|') {
            head.clear();
        } else if head.is_empty() {
            head = row;
        } else if !head.iter().zip(&row).all(|(title, cell)| cell.is_empty() || is_right(&head, &row, title, cell)) {
            wrong.push(line);
        }
    }
    wrong
}

#[test]
fn wrong_factors_and_directions_are_found() {
    for (title, figures, right, wrong) in [
        ("a ÷ b", "28,234 | 5,991", "4.71", "4.12"),
        ("a vs. b", "20,142 | 5,124", "3.9× faster", "4.0× faster"),
        ("a vs. b", "20,142 | 5,124", "3.9× faster", "3.9× slower"),
        ("a vs. b", "1.58 ms | 0.692 ms", "2.3× slower", "2.3× faster"),
        ("a vs. b", "1.19 ms | 16.9 ms", "14× faster", "same"),
        ("a vs. b", "153 MB | 126 MB", "1.2× more", "1.2× less"),
        ("a vs. b", "69.8 ms | 69.9 ms", "same", "1.1× faster"),
        ("a vs. b", "0.3 s (0.2–0.4) | 0.2 s (0.1–0.3)", "same", "1.5× faster"),
        ("a vs. b", "300 (290–310) | 200 (190–210)", "1.5× faster", "same"),
    ] {
        let wrong_row = format!("| x | {figures} | {wrong} |");
        let table = format!("| | a | b | {title} |\n| x | {figures} | {right} |\n{wrong_row}");
        assert_eq!(wrong_rows(&table), [wrong_row.as_str()]);
    }
}

#[test]
fn printed_ratios_are_quotients_of_their_figures() {
    let pages = fs::read_dir(root().join("docs/performance")).unwrap().map(|entry| entry.unwrap().path());
    for path in pages.chain(["README.md", "docs/performance.md"].map(|page| root().join(page))) {
        assert_eq!(wrong_rows(&fs::read_to_string(&path).unwrap()), [""; 0], "{}", path.display());
    }
}
