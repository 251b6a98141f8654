//! Prints the tests that this run of `cargo test` has skipped. Only the doctests run later.
//!
//! A test cannot mark itself as ignored at run time, so cargo reports a skipped test as `ok`. The
//! test therefore adds a line to a text file, which this program prints.

use std::{fs, io};

use raftkv_test_support::requirements::skipped_list_path;

fn main() -> io::Result<()> {
    let path = skipped_list_path();
    if !path.exists() {
        return Ok(());
    }

    println!("\nSKIPPED, although reported as ok (CONTRIBUTING.md explains the setup):\n");
    for line in fs::read_to_string(&path)?.lines() {
        println!("    {line}");
    }
    println!();
    fs::remove_file(path)
}
