//! Manages the records of a run: its directory, the summary line, and after a failure the logs, the
//! history and the data.

use std::fs::{self, File};
use std::io::{BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{anyhow, bail};
use serde_json::json;

use crate::cluster::Cluster;
use crate::harness::copy_dir;
use crate::history::{self, Call, History, Operation, Outcome, Report, Violation};
use crate::options::Options;
use crate::run::{Run, combine};

/// Returns the directory of a run. It stays if the run fails.
pub fn home(seed: u64) -> PathBuf {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().expect("the target directory");
    target.join("chaos").join(seed.to_string())
}

/// Creates an empty directory. Deletes the records of an earlier run with the same seed.
pub fn begin(home: &Path) -> anyhow::Result<()> {
    if home.exists() {
        fs::remove_dir_all(home)?;
    }
    Ok(fs::create_dir_all(home)?)
}

/// Checks the logs and the history, and prints the summary. `result` is that of the scenario, which
/// took `time`. Writes the history if the run has failed.
pub fn conclude(
    options: &Options,
    run: &Run,
    logs: &[PathBuf],
    time: Duration,
    result: anyhow::Result<()>,
) -> anyhow::Result<()> {
    let result = result.and_then(|()| no_panic(logs));
    let history = run.take_history();
    let checked = history.check();
    let result = match checked {
        Ok(_) => result.and_then(|()| history::pipelines::check(&history).map_err(anyhow::Error::msg)),
        Err(_) => result,
    };
    count_snapshots(run, logs)?;
    println!("{}", summary(options, time, run, &history, &result, &checked));
    if result.is_err() || checked.is_err() || options.keep {
        let kept = keep_history(&home(options.seed), &history, &checked);
        kept.unwrap_or_else(|error| println!("chaos: cannot keep the history: {error:#}"));
    }
    match checked {
        Ok(_) => result,
        Err(violation) => combine(result, Err(anyhow!("{violation}"))),
    }
}

/// Returns an error if a member panicked.
fn no_panic(logs: &[PathBuf]) -> anyhow::Result<()> {
    for log in logs {
        if let Some(line) = fs::read_to_string(log)?.lines().find(|line| line.contains("panicked")) {
            bail!("{}: {line}", log.display());
        }
    }
    Ok(())
}

fn count_snapshots(run: &Run, logs: &[PathBuf]) -> anyhow::Result<()> {
    for log in logs {
        let text = fs::read_to_string(log)?;
        let count = |what: &str| text.lines().filter(|line| line.contains(what)).count() as u64;
        run.count("snapshots", count("snapshot taken"));
        run.count("snapshots installed", count("snapshot installed"));
    }
    Ok(())
}

/// Returns the summary line.
fn summary(
    options: &Options,
    time: Duration,
    run: &Run,
    history: &History,
    result: &anyhow::Result<()>,
    checked: &Result<Report, Violation>,
) -> String {
    let operations = history.operations();
    let of = |wanted: fn(&Operation) -> bool| operations.iter().filter(|operation| wanted(operation)).count();
    let mut line = format!(
        "chaos: seed {}, {} nodes, {:.0} s, {} operations: {} writes and {} reads done, {} not applied, {} unknown",
        options.seed,
        options.nodes,
        time.as_secs_f64(),
        operations.len(),
        of(|operation| matches!(
            (&operation.call, &operation.outcome),
            (Call::Put(_) | Call::Delete, Outcome::Done { .. })
        )),
        of(|operation| matches!((&operation.call, &operation.outcome), (Call::Get, Outcome::Done { .. }))),
        of(|operation| matches!(operation.outcome, Outcome::NotApplied)),
        of(|operation| matches!(operation.outcome, Outcome::Unknown)),
    );
    line.push_str(&run.counts());
    line.push_str(match (result, checked) {
        (Err(_), _) => "; FAILED",
        (Ok(()), Ok(_)) => "; no write lost, linearizable",
        (Ok(()), Err(violation)) if violation.gave_up() => "; LINEARIZABILITY UNKNOWN: the checker gave up",
        (Ok(()), Err(_)) => "; NOT LINEARIZABLE",
    });
    line
}

/// Writes the history and the drawing of the violation.
fn keep_history(home: &Path, history: &History, checked: &Result<Report, Violation>) -> anyhow::Result<()> {
    let mut file = BufWriter::new(File::create(home.join("history.jsonl"))?);
    for operation in history.operations() {
        writeln!(file, "{}", line(operation))?;
    }
    file.flush()?;
    if let Err(violation) = checked {
        fs::write(home.join("violation.txt"), violation.to_string())?;
        fs::write(home.join("violation.svg"), violation.svg())?;
    }
    Ok(())
}

/// Copies the data from loop devices, which disappear with this process.
pub fn keep_disks(cluster: &mut Cluster<'_>) -> anyhow::Result<()> {
    let home = cluster.home();
    cluster.kill_all()?;
    for member in &cluster.members {
        if member.disk.is_some() && member.data_dir().exists() {
            copy_dir(&member.data_dir(), &home.join(format!("data-{}", member.id)));
        }
    }
    Ok(())
}

fn line(operation: &Operation) -> serde_json::Value {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let (call, value) = match &operation.call {
        Call::Put(value) => ("put", Some(text(value))),
        Call::Delete => ("delete", None),
        Call::Get => ("get", None),
    };
    let (outcome, at, read) = match &operation.outcome {
        Outcome::Done { at, read } => ("done", Some(*at), read.as_deref().map(text)),
        Outcome::NotApplied => ("not applied", None, None),
        Outcome::Unknown => ("unknown", None, None),
    };
    json!({
        "client": operation.client, "key": text(&operation.key), "call": call, "value": value,
        "invoked": operation.invoked, "outcome": outcome, "at": at, "read": read,
    })
}
