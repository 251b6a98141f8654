//! Draws operations over time, one per row, as text for a terminal and as SVG.
//!
//! The time axis is not to scale. Only the order of events matters, so all starts and ends are
//! spaced evenly.

use std::fmt::Write;

/// Width of the time axis in a terminal, if there are few enough events.
const COLUMNS: usize = 64;

#[derive(Debug, Clone)]
pub struct Row {
    /// It is part of the contradiction.
    pub is_marked: bool,
    pub label: String,
    pub from: u64,
    /// None if the operation has no end.
    pub until: Option<u64>,
    /// The server guaranteed that it was not applied.
    pub is_rejected: bool,
}

/// Returns the drawing as text. `*` marks an operation of the contradiction, `>` one without a
/// response and `x` one that was not applied.
pub fn text(rows: &[Row]) -> String {
    let times = times(rows);
    let step = (COLUMNS / times.len().max(1)).clamp(2, 8);
    let width = rows.iter().map(|row| row.label.chars().count()).max().unwrap_or(0);
    let mut drawing = String::new();
    for row in rows {
        let from = position(&times, row.from) * step;
        let until = row.until.map_or(times.len(), |until| position(&times, until)) * step;
        let (line, end) = match (row.until, row.is_rejected) {
            (Some(_), _) => ('=', '|'),
            (None, true) => ('.', 'x'),
            (None, false) => ('.', '>'),
        };
        let mark = if row.is_marked { '*' } else { ' ' };
        let inner: String = std::iter::repeat_n(line, until.saturating_sub(from + 1)).collect();
        let start = if until == from { "" } else { "|" };
        writeln!(drawing, "{mark} {:width$}  {:from$}{start}{inner}{end}", row.label, "")
            .expect("writing to a String succeeds");
    }
    drawing
}

/// Returns the drawing as an SVG file with a title.
pub fn svg(title: &str, rows: &[Row]) -> String {
    let times = times(rows);
    let (left, step, height) = (300, 40, 24);
    let (wide, high) = (left + (times.len() + 1) * step, (rows.len() + 2) * height);
    let mut picture = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{wide}\" height=\"{high}\" font-family=\"monospace\" \
         font-size=\"13\">\n<rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n<text x=\"8\" y=\"17\">{}</text>\n",
        escape(title)
    );
    for (at, row) in rows.iter().enumerate() {
        let top = (at + 1) * height;
        let from = left + position(&times, row.from) * step;
        let until = left + row.until.map_or(times.len(), |until| position(&times, until)) * step;
        let color = if row.is_marked { "#d33" } else { "#89b" };
        // Operations without a known end are pale.
        let opacity = if row.until.is_some() { 1.0 } else { 0.4 };
        let label = escape(&row.label);
        writeln!(picture, "<text x=\"8\" y=\"{}\">{label}</text>", top + 17).expect("writing to a String succeeds");
        writeln!(
            picture,
            "<rect x=\"{from}\" y=\"{}\" width=\"{}\" height=\"16\" fill=\"{color}\" fill-opacity=\"{opacity}\">\
             <title>{label}, from {}{}</title></rect>",
            top + 4,
            (until - from).max(4),
            row.from,
            row.until.map_or(String::new(), |until| format!(" to {until}"))
        )
        .expect("writing to a String succeeds");
    }
    picture + "</svg>\n"
}

/// Returns each time once, in order.
fn times(rows: &[Row]) -> Vec<u64> {
    let mut times: Vec<_> = rows.iter().flat_map(|row| [Some(row.from), row.until]).flatten().collect();
    times.sort_unstable();
    times.dedup();
    times
}

fn position(times: &[u64], time: u64) -> usize {
    times.partition_point(|earlier| *earlier < time)
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
