//! Measures what this machine does at best, without raftkv. `scripts/bench` prints raftkv's figures
//! beside these floors.

mod empty_server;
mod fdatasync;
mod memory;

fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["serve", address] => empty_server::serve(address),
        ["fdatasync", directory] => fdatasync::measure(directory.as_ref()),
        ["memory", megabytes] => memory::measure(megabytes),
        _ => anyhow::bail!("usage: raftkv-floors serve HOST:PORT | fdatasync DIRECTORY | memory MEGABYTES"),
    }
}
