//! The baseline of a write: one fdatasync after one write of 512 bytes. The file is allocated and
//! zeroed beforehand, as the log's segments are.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Instant;

use anyhow::Context;
use hdrhistogram::Histogram;

const FRAME_BYTES: usize = 512;
const FRAMES: usize = 2000;

/// Prints the latency as JSON. The file is in `directory`, which selects the disk.
pub fn measure(directory: &Path) -> anyhow::Result<()> {
    let path = directory.join("raftkv-fdatasync");
    let latencies = write_frames(&path);
    fs::remove_file(&path).with_context(|| format!("remove {}", path.display()))?;
    let latencies = latencies?;
    let micros = |quantile| latencies.value_at_quantile(quantile) as f64 / 1e3;
    let mean_us = latencies.mean() / 1e3;
    println!("{}", serde_json::json!({ "p50_us": micros(0.5), "p99_us": micros(0.99), "mean_us": mean_us }));
    Ok(())
}

/// Returns the latencies in nanoseconds.
fn write_frames(path: &Path) -> anyhow::Result<Histogram<u64>> {
    let mut file = File::create(path).with_context(|| format!("create {}", path.display()))?;
    let zeros = vec![0; 1 << 20];
    for _ in 0..(FRAME_BYTES * FRAMES).div_ceil(zeros.len()) {
        file.write_all(&zeros).context("write zeros")?;
    }
    file.sync_all().context("sync the zeros")?;
    let mut latencies = Histogram::new_with_bounds(100, 60_000_000_000, 3)?;
    let frame = vec![b'f'; FRAME_BYTES];
    for n in 0..FRAMES {
        let begin = Instant::now();
        file.write_all_at(&frame, (n * FRAME_BYTES) as u64).context("write a frame")?;
        file.sync_data().context("sync a frame")?;
        latencies.saturating_record(begin.elapsed().as_nanos() as u64);
    }
    Ok(latencies)
}
