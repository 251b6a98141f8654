//! The floor of a write: one fdatasync after one write of 512 bytes. The file is allocated and
//! zeroed beforehand, as the log's segments are.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context;
use rustix::time::{ClockId, clock_gettime};

const FRAME_BYTES: usize = 512;
const FRAMES: usize = 2000;
/// The log writes its zeros in pieces of this size, because larger ones would slow every sync.
const ZEROS_BYTES: usize = 64 << 10;

/// The cost of one write with its sync.
struct Cost {
    median: Duration,
    cpu: Duration,
}

/// Prints the cost as JSON. The file is in `directory`, which selects the disk.
pub fn measure(directory: &Path) -> anyhow::Result<()> {
    let path = directory.join("raftkv-fdatasync");
    let file = File::create(&path).with_context(|| format!("create {}", path.display()))?;
    let cost = write_frames(file);
    fs::remove_file(&path).with_context(|| format!("remove {}", path.display()))?;
    let Cost { median, cpu } = cost?;
    let micros = |time: Duration| time.as_secs_f64() * 1e6;
    println!("{}", serde_json::json!({ "p50_us": micros(median), "cpu_us": micros(cpu) }));
    Ok(())
}

fn write_frames(mut file: File) -> anyhow::Result<Cost> {
    for _ in 0..(FRAME_BYTES * FRAMES).div_ceil(ZEROS_BYTES) {
        file.write_all(&[0; ZEROS_BYTES]).context("write zeros")?;
    }
    file.sync_all().context("sync the zeros")?;

    let mut latencies = Vec::with_capacity(FRAMES);
    let cpu_before = cpu_time()?;
    for n in 0..FRAMES {
        let begin = Instant::now();
        file.write_all_at(&[b'f'; FRAME_BYTES], (n * FRAME_BYTES) as u64).context("write a frame")?;
        file.sync_data().context("sync a frame")?;
        latencies.push(begin.elapsed());
    }
    let cpu = (cpu_time()? - cpu_before) / FRAMES as u32;
    latencies.sort_unstable();
    Ok(Cost { median: latencies[FRAMES / 2], cpu })
}

fn cpu_time() -> anyhow::Result<Duration> {
    Ok(clock_gettime(ClockId::ProcessCPUTime).try_into()?)
}
