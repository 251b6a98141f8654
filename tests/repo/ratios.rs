//! Checks that each ratio in a table of measurements is the quotient of the figures beside it.

use std::fs;

use raftkv_test_support::pages::root;

/// A ratio has three significant digits.
const TOLERANCE: f64 = 0.005;

/// Returns the number with which a cell begins.
fn number(cell: &str) -> Option<f64> {
    cell.split_whitespace().next()?.replace(',', "").parse().ok()
}

/// Returns the rows with a wrong value in a column like `raftkv ÷ etcd`.
fn wrong_rows(page: &str) -> Vec<&str> {
    let (mut wrong, mut head) = (Vec::new(), Vec::new());
    for line in page.lines() {
        let cells = Vec::from_iter(line.split('|').map(str::trim));
        if line.starts_with('|') && line.contains('÷') || !line.starts_with('|') {
            head = cells;
            continue;
        }
        let figure = |system: &str| number(cells[head.iter().position(|title| title.starts_with(system))?]);
        for (title, cell) in head.iter().zip(&cells) {
            let systems = title.split_once(" ÷ ");
            if let (Some((ours, theirs)), Some(ratio)) = (systems, number(cell))
                && !figure(ours).zip(figure(theirs)).is_some_and(|(a, b)| (a / b - ratio).abs() <= TOLERANCE * ratio)
            {
                wrong.push(line);
            }
        }
    }
    wrong
}

#[test]
fn printed_ratios_are_quotients_of_their_figures() {
    assert_eq!(wrong_rows("| | a | b | a ÷ b |\n| x | 28,234 | 5,991 | 4.12 |\n| y | 1 ms | 3 ms | 0.333 |").len(), 1);
    let pages = fs::read_dir(root().join("docs/performance")).unwrap().map(|entry| entry.unwrap().path());
    for path in pages.chain(["README.md", "docs/performance.md"].map(|page| root().join(page))) {
        assert_eq!(wrong_rows(&fs::read_to_string(&path).unwrap()), [""; 0], "{}", path.display());
    }
}
