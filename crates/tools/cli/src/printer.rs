//! Prints the results of the client commands to stdout.
//!
//! Printing a result or a row ignores a closed pipe, so the command finishes its work and exits
//! with its own code. Printing a stream of keys, events or bytes fails on a closed pipe, which
//! stops the stream.

use std::io::{self, BufWriter, IsTerminal, Write};

use comfy_table::presets::ASCII_FULL_CONDENSED;
use comfy_table::{ContentArrangement, Table};
use raftkv_base::message::is_control;
pub use raftkv_base::message::{escape, escape_line};
use raftkv_client::{Borrowed, Event, Field, Found, ListEntry};
use serde_json::{Value, json};

use crate::error::{Result, ignore_closed_pipe};

/// Longer table cells are truncated, because every row is padded to the widest one.
const CELL_CHARS_MAX: usize = 200;

/// The size of one write of a list, which is the usual capacity of a pipe.
const WRITE_BYTES: usize = 64 << 10;

// ANSI escape sequences for the text color.
const RED: &str = "\x1b[31m";
const GREEN: &str = "\x1b[32m";
const RESET: &str = "\x1b[0m";

/// How to print results.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum OutputFormat {
    /// For scripts: one value as it is, or one escaped line for each key.
    Plain,
    /// Aligned columns with a header.
    Table,
    /// One JSON object per line.
    Json,
}

/// Prints results in the selected format.
pub struct Printer {
    output: OutputFormat,
    is_terminal: bool,
    out: Box<dyn Write>,
    /// The rows since the last flush. They are buffered, because the column widths depend on all
    /// rows.
    table: Option<Table>,
    /// The width at which a table wraps its cells, if any.
    table_width: Option<u16>,
}

/// Escapes the control characters and line separators that JSON allows, but that a terminal or a
/// line reader would interpret.
fn escape_json(line: String, is_terminal: bool) -> String {
    if !is_terminal && line.is_ascii() {
        return line;
    }
    let mut escaped = String::new();
    for c in line.chars() {
        if is_control(c) {
            escaped += &format!("\\u{:04x}", u32::from(c));
        } else {
            escaped.push(c);
        }
    }
    escaped
}

impl Printer {
    pub fn new(output: OutputFormat) -> Self {
        Printer {
            output,
            is_terminal: io::stdout().is_terminal(),
            out: Box::new(io::stdout().lock()),
            table: None,
            table_width: None,
        }
    }

    #[cfg(test)]
    pub fn with_writer(output: OutputFormat, out: impl Write + 'static) -> Self {
        Printer { output, is_terminal: false, out: Box::new(out), table: None, table_width: None }
    }

    pub fn output(&self) -> OutputFormat {
        self.output
    }

    pub fn is_terminal(&self) -> bool {
        self.is_terminal
    }

    /// Prints JSON as one line.
    pub fn json(&mut self, json: &impl ToString) -> io::Result<()> {
        self.json_lines([json.to_string()])
    }

    /// Prints each JSON text as one line.
    pub fn json_lines(&mut self, lines: impl IntoIterator<Item = String>) -> io::Result<()> {
        let is_terminal = self.is_terminal;
        self.write_lines(lines.into_iter().map(|line| escape_json(line, is_terminal)))
    }

    /// Writes lines together. Stdout alone would make a system call for each.
    fn write_lines(&mut self, lines: impl Iterator<Item = String>) -> io::Result<()> {
        let mut out = BufWriter::with_capacity(WRITE_BYTES, &mut self.out);
        for line in lines {
            writeln!(out, "{line}")?;
        }
        out.flush()
    }

    /// Prints a result: as JSON, as a table of all its fields, or as the `plain` line unless it is
    /// empty.
    pub fn result(&mut self, json: &Value, plain: &str) -> Result<()> {
        let columns: Vec<&str> = json.as_object().into_iter().flatten().map(|(name, _)| name.as_str()).collect();
        self.row(json, &columns, plain)
    }

    /// Like [`Printer::result`], but a table shows only `columns`: field paths such as `status/id`.
    pub fn row(&mut self, json: &Value, columns: &[&str], plain: &str) -> Result<()> {
        ignore_closed_pipe(self.stream_row(json, columns, plain))
    }

    /// Like [`Printer::row`], but fails if the reader has closed the pipe.
    pub fn stream_row(&mut self, json: &Value, columns: &[&str], plain: &str) -> io::Result<()> {
        match self.output {
            OutputFormat::Json => self.json(json)?,
            OutputFormat::Table => {
                self.table.get_or_insert_with(|| table(columns)).add_row(cells(json, columns));
            }
            OutputFormat::Plain if plain.is_empty() => {}
            OutputFormat::Plain => writeln!(self.out, "{plain}")?,
        }
        Ok(())
    }

    /// Prints text for people, with control characters escaped.
    pub fn line(&mut self, text: &str) -> Result<()> {
        ignore_closed_pipe(writeln!(self.out, "{}", escape(text.as_bytes(), &['\n'])))
    }

    /// Makes tables wrap their cells, so that no line has more than `chars` characters.
    pub fn limit_table_width(&mut self, chars: u16) {
        self.table_width = Some(chars);
    }

    /// Prints the value of one key, as raw bytes unless stdout is a terminal.
    pub fn value(&mut self, key: &str, found: &Found) -> Result<()> {
        if self.output != OutputFormat::Plain {
            let mut json = json!({ "key": key, "mod_revision": found.revision });
            set_bytes(&mut json, "value", &found.value);
            return self.result(&json, "");
        }
        if self.is_terminal {
            writeln!(self.out, "{}", escape(&found.value, &['\n', '\t']))?;
        } else {
            self.out.write_all(&found.value)?;
        }
        self.flush()
    }

    /// Prints one line for each entry of a list.
    pub fn entries(&mut self, entries: &[ListEntry], keys_only: bool) -> Result<()> {
        let entries = entries.iter();
        match self.output {
            OutputFormat::Json if keys_only => self.json_lines(entries.map(|entry| describe_key(entry).to_string()))?,
            OutputFormat::Json => self.json_lines(entries.map(|entry| describe(entry).to_string()))?,
            OutputFormat::Plain if keys_only => self.write_lines(entries.map(|entry| escape_line(&entry.key)))?,
            OutputFormat::Plain => {
                self.write_lines(entries.map(|entry| escape_line(&entry.key) + "\t" + &escape_line(&entry.value)))?;
            }
            OutputFormat::Table => {
                let columns = ["key", "mod_revision", "version", "value"];
                let columns = if keys_only { &columns[..3] } else { &columns };
                for entry in entries {
                    self.row(&describe(entry), columns, "")?;
                }
            }
        }
        Ok(())
    }

    /// Prints a watch event immediately. A watch has no last row, so it is never a table.
    pub fn event(&mut self, event: &Event) -> Result<()> {
        let kind = event.kind();
        // A deletion has the same fields as a put, with an empty value and zeros.
        let put = event.put.clone().unwrap_or_default();
        if self.output == OutputFormat::Json {
            let mut json =
                json!(Event { revision: event.revision, key: event.key.clone(), put: Some(put), prev: None });
            set_bytes(&mut json, "type", kind.as_bytes());
            self.json(&json)?;
        } else {
            let [key, value] = [&event.key, &put.value].map(|bytes| escape_line(bytes));
            let colored = self.is_terminal && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
            let color = if event.put.is_none() { RED } else { GREEN };
            let kind = if colored { format!("{color}{kind}{RESET}") } else { kind.to_owned() };
            writeln!(self.out, "{}\t{kind}\t{key}\t{value}", event.revision)?;
        }
        self.flush()
    }

    /// Returns stdout, for binary output.
    pub fn raw(&mut self) -> &mut dyn Write {
        &mut self.out
    }

    /// Prints the pending table, if any, and flushes stdout.
    pub fn flush(&mut self) -> Result<()> {
        if let Some(mut table) = self.table.take() {
            if let Some(width) = self.table_width {
                table.set_content_arrangement(ContentArrangement::Dynamic).set_width(width);
            }
            ignore_closed_pipe(writeln!(self.out, "{table}"))?;
        }
        ignore_closed_pipe(self.out.flush())
    }
}

/// Returns an empty table. The column `status/cluster_id` gets the header `CLUSTER ID`.
fn table(columns: &[&str]) -> Table {
    let names = columns.iter().filter_map(|path| path.rsplit('/').next());
    let mut table = Table::new();
    table.load_style(ASCII_FULL_CONDENSED).set_header(names.map(|name| name.replace('_', " ").to_uppercase()));
    table
}

/// Returns a table row. A field whose bytes are not UTF-8 is found under `NAME_base64`.
fn cells(json: &Value, columns: &[&str]) -> Vec<String> {
    let field = |path: &&str| match json.get(format!("{path}_base64")) {
        Some(encoded) => format!("base64:{}", cell(encoded)),
        None => json.pointer(&format!("/{path}")).map(cell).unwrap_or_default(),
    };
    columns.iter().map(field).collect()
}

fn cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::Array(items) => items.iter().map(cell).collect::<Vec<_>>().join("\n"),
        Value::String(text) => match text.char_indices().nth(CELL_CHARS_MAX) {
            Some((end, _)) => escape(&text.as_bytes()[..end], &[]) + "…",
            None => escape(text.as_bytes(), &[]),
        },
        other => other.to_string(),
    }
}

/// Returns a key with its value, as a line of `raftkv export`.
pub fn describe(entry: &ListEntry) -> Value {
    json!(entry)
}

fn describe_key(entry: &ListEntry) -> Value {
    let ListEntry { create_revision, mod_revision, version, lease, .. } = *entry;
    let key: Borrowed<'_> = Some(entry.key[..].into());
    json!(ListEntry { key, value: None, create_revision, mod_revision, version, lease })
}

/// Returns an object that has only the name of a key.
pub fn describe_name(key: &[u8]) -> Value {
    json!(Field::new("key", key))
}

/// Adds a field as the server does: as text, or as base64 under another name.
pub fn set_bytes(json: &mut Value, name: &str, bytes: &[u8]) {
    let (name, text) = Field::new(name, bytes).encode();
    json[name.as_ref()] = text.into();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_has_header_and_aligned_columns() {
        let columns = ["key", "status/mod_revision"];
        let mut printer = Printer::new(OutputFormat::Table);
        for row in [json!({ "key": "greeting", "status": { "mod_revision": 7 } }), json!({ "key": "a" })] {
            printer.row(&row, &columns, "").unwrap();
        }
        let lines: Vec<_> = printer.table.unwrap().lines().filter(|line| line.starts_with("| ")).collect();
        assert_eq!(
            lines,
            ["| KEY      | MOD REVISION |", "| greeting | 7            |", "| a        |              |"]
        );
    }

    #[test]
    fn cells_are_escaped_and_truncated() {
        let mut row = json!({ "key": "\x1b[2J\n", "long": "é".repeat(1000), "urls": ["a", "b"] });
        set_bytes(&mut row, "value", b"\xff");
        let truncated = "é".repeat(CELL_CHARS_MAX) + "…";
        assert_eq!(cells(&row, &["key", "long", "urls", "value"]), [r"\u{1b}[2J\n", &truncated, "a\nb", "base64:/w=="]);
    }
}
