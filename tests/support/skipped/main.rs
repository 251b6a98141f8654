//! Ends `cargo test` with one line about what it has left out.
//!
//! A test cannot mark itself as ignored at run time, so cargo reports a skipped test as `ok`. The
//! test therefore adds a line to a text file, whose lines this program counts.

use std::{fs, io};

use raftkv_test_support::requirements::skipped_list_path;

fn main() -> io::Result<()> {
    let mut line =
        "Not run: the end-to-end suite (scripts/test e2e) and the long random tests (scripts/check).".to_owned();
    let path = skipped_list_path();
    if path.exists() {
        let count = fs::read_to_string(&path)?.lines().count();
        line += &format!(" Skipped for a missing tool: {count}.");
        fs::remove_file(path)?;
    }
    eprintln!("\n{line}");
    Ok(())
}
