//! Measures what this machine does at best, without raftkv. `scripts/bench` prints raftkv's figures
//! beside these baselines.

mod echo;
mod fdatasync;
mod memory;

fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["echo", address] => echo::serve(address),
        ["fdatasync", directory] => fdatasync::measure(directory.as_ref()),
        ["memory", megabytes] => memory::measure(megabytes),
        // `cargo bench` runs every target in benches/.
        [] | [.., "--bench"] => {
            println!("baselines: run by scripts/bench");
            Ok(())
        }
        _ => anyhow::bail!("usage: baselines echo HOST:PORT | fdatasync DIRECTORY | memory MEGABYTES"),
    }
}
