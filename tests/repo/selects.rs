//! Checks that the code which the simulation runs is deterministic.

use std::fs;
use std::path::Path;

/// Without `biased`, `select!` polls its branches in random order.
#[test]
fn simulated_code_has_only_biased_selects() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let crates = ["backup", "channels", "log", "node", "store", "support/cluster", "transport", "wal"];
    let mut paths = Vec::from(crates.map(|name| root.join("crates").join(name)));
    paths.push(root.join("tests/simulation"));
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let code = fs::read_to_string(&path).unwrap();
            let is_biased = |body: &str| body.trim_start().starts_with("biased;");
            assert!(code.split("select! {").skip(1).all(is_biased), "{} has an unbiased select!", path.display());
        }
    }
}
