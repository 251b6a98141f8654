//! Counts the rare situations that the runs reach. A check that never runs catches no bug.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

/// How often each situation was reached.
pub type Counts = BTreeMap<&'static str, u64>;

pub fn add_counts(total: &mut Counts, run: &Counts) {
    run.iter().for_each(|(name, count)| *total.entry(name).or_default() += count);
}

pub fn unreached(counts: &Counts) -> Vec<&'static str> {
    counts.iter().filter(|(_, count)| **count == 0).map(|(name, _)| *name).collect()
}

/// Counts a harmless case that a check lets pass. Unlike a counted branch, it need not occur.
pub fn count_exempt(name: &'static str) {
    raftkv_base::rare_paths::count_reached(name);
}

/// Returns a count of 0 for each call of `count_reached` in the crates and in the simulation.
pub fn counted_branches() -> Counts {
    let mut counts = Counts::new();
    let simulation = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut paths = vec![simulation.to_owned(), simulation.join("../../crates")];
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            let entries = fs::read_dir(path).expect("the source is readable");
            paths.extend(entries.map(|entry| entry.expect("the source is readable").path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let source = fs::read_to_string(path).expect("the source is readable");
            for call in source.split("count_reached(\"").skip(1) {
                let (name, _) = call.split_once('"').expect("the name ends");
                counts.insert(name.to_owned().leak(), 0);
            }
        }
    }
    counts
}
