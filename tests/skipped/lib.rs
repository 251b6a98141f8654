//! Lists the skipped tests at the end of `cargo test`.
//!
//! A test cannot mark itself as ignored at run time, so cargo reports a skipped test as `ok`.
//! [`record`] therefore writes an ignored doctest for it, such as `curl_logs_in__needs_curl`. Cargo
//! compiles this crate's doctests after all other tests have run, so they appear last.

// `cargo build` includes this crate. On Windows, its errors would hide the message of raftkv-tls.
#![cfg(unix)]

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::process::parent_id;

#[cfg(doctest)]
include!(concat!(env!("OUT_DIR"), "/skipped.rs"));

/// Records that a test has checked a requirement, and lists the test if it is not met.
pub fn record(test: &str, requirement: &str, is_met: bool) -> io::Result<()> {
    let mut file = File::options().read(true).append(true).open(concat!(env!("OUT_DIR"), "/skipped.rs"))?;
    file.lock()?;
    let mut list = io::read_to_string(&file)?;
    // The header is cargo's process ID. Another ID means that the list is from an earlier run.
    let header = format!("// {}\n", parent_id());
    if !list.starts_with(&header) {
        list = header;
    }
    let name = format!("{test}: needs {requirement}").replace(|letter: char| !letter.is_ascii_alphanumeric(), "_");
    let item = format!("/// ```ignore\n/// ```\nmod {name} {{}}\n");
    if !is_met && !list.contains(&item) {
        list.push_str(&item);
    }
    file.set_len(0)?;
    file.write_all(list.as_bytes())
}
