//! Writes the results of a run: a table or JSON to stdout, and optionally a JSON file.

use std::fs;
use std::io::{self, ErrorKind::BrokenPipe, Write};
use std::path::PathBuf;

use anyhow::Context;

use super::report::{self, Report};

#[derive(Debug, Clone)]
pub struct Output {
    /// The format on stdout.
    pub format: Format,
    pub json: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    Table,
    Json,
}

impl Output {
    /// Writes the results. Fails if no operation succeeded.
    pub fn write(&self, report: &Report) -> anyhow::Result<()> {
        let mut json = serde_json::to_string_pretty(report).context("write the results as JSON")?;
        json.push('\n');
        let text = match self.format {
            Format::Table => report.to_string(),
            Format::Json => json.clone(),
        };
        match io::stdout().write_all(text.as_bytes()).and_then(|()| io::stdout().flush()) {
            Err(error) if error.kind() != BrokenPipe => return Err(error).context("write to stdout"),
            // A broken pipe means that the reader, for example `head`, has ended.
            Ok(()) | Err(_) => {}
        }
        if let Some(path) = &self.json {
            fs::write(path, json).with_context(|| format!("write {}", path.display()))?;
        }
        anyhow::ensure!(report.operations > 0, "no operation succeeded: {}", report::failures_line(&report.failures));
        Ok(())
    }
}
