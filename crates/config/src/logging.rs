//! The format of the log, and the lines that parsing the settings adds to it.

/// How log lines are written to stderr.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    Text,
    /// One JSON object per line.
    Json,
}

/// A log line about the settings. It is written later, because the settings are parsed before
/// logging starts.
#[derive(Debug)]
pub enum DeferredLogLine {
    Info(String),
    Warning(String),
}
