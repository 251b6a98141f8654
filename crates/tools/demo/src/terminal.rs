//! The demo's input and output.
//!
//! A response may arrive while the user types the next command. The response is then inserted above
//! the prompt, so the typed text stays in place, and the terminal can keep its own line editing.

use std::io::{self, BufRead, IsTerminal, Write};
use std::{env, thread};

use rustix::termios::tcgetwinsize;
use tokio::sync::mpsc;

/// The prompt. The scripts in `docs/lab.md` use the same one.
pub const PROMPT: &str = "> ";

/// The width of a terminal that does not report one.
const DEFAULT_COLUMNS: usize = 80;

/// Moves the cursor down in its column, and scrolls at the bottom of the screen.
const CURSOR_DOWN: &str = "\x1bD";
const CURSOR_UP: &str = "\x1b[A";
const SAVE_CURSOR: &str = "\x1b7";
const RESTORE_CURSOR: &str = "\x1b8";
const INSERT_ROW: &str = "\x1b[L";

pub struct Terminal {
    /// Whether a person types the commands. Otherwise there is no prompt.
    pub is_interactive: bool,
    is_at_prompt: bool,
    lines: mpsc::Receiver<String>,
}

impl Terminal {
    pub fn open() -> Self {
        let is_interactive = io::stdin().is_terminal() && io::stdout().is_terminal();
        Terminal { is_interactive, is_at_prompt: false, lines: read_stdin() }
    }

    /// Shows the prompt, if a person types the commands.
    pub fn prompt(&mut self) -> io::Result<()> {
        if self.is_interactive {
            self.is_at_prompt = true;
            write!(io::stdout(), "{PROMPT}")?;
        }
        io::stdout().flush()
    }

    /// Returns the next line, or `None` after Ctrl-D. Without a terminal, it waits forever at the
    /// end of the input, so that the demo runs until it gets a signal.
    pub async fn read_line(&mut self) -> Option<String> {
        let line = self.lines.recv().await;
        match line {
            Some(_) => self.is_at_prompt = false,
            None if self.is_interactive => {}
            None => std::future::pending().await,
        }
        line
    }

    /// Prints a line, above the prompt if there is one.
    pub fn print(&self, line: &str) -> io::Result<()> {
        let mut stdout = io::stdout().lock();
        if !self.is_at_prompt {
            writeln!(stdout, "{line}")?;
        } else if env::var("TERM").is_ok_and(|name| name == "dumb") {
            write!(stdout, "\n{line}\n{PROMPT}")?;
        } else {
            for row in Vec::from_iter(line.chars()).chunks(columns()) {
                let row = String::from_iter(row);
                write!(stdout, "{CURSOR_DOWN}{SAVE_CURSOR}{CURSOR_UP}{INSERT_ROW}\r{row}{RESTORE_CURSOR}")?;
            }
        }
        stdout.flush()
    }
}

impl Drop for Terminal {
    /// Ends the line of the prompt, so that the shell's prompt begins on a new one.
    fn drop(&mut self) {
        if self.is_at_prompt {
            writeln!(io::stdout()).ok();
        }
    }
}

fn columns() -> usize {
    match tcgetwinsize(io::stdout()) {
        Ok(size) if size.ws_col > 0 => size.ws_col.into(),
        Ok(_) | Err(_) => DEFAULT_COLUMNS,
    }
}

/// Returns the lines of stdin, which a separate thread reads.
fn read_stdin() -> mpsc::Receiver<String> {
    let (sender, lines) = mpsc::channel(1);
    thread::spawn(move || {
        for line in io::stdin().lock().split(b'\n').map_while(Result::ok) {
            let sent = sender.blocking_send(String::from_utf8_lossy(&line).into_owned());
            if sent.is_err() {
                break;
            }
        }
    });
    lines
}
