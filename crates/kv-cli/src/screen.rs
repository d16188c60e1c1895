//! Prints lines and a live table. On a terminal, the lines scroll by above the table.

use std::io::{Write, stdout};
use std::sync::{Mutex, PoisonError};

use super::os;

/// Writes to standard output. The table always comes last.
pub struct Screen {
    terminal: bool,
    shown: Mutex<Shown>,
}

#[derive(Default)]
struct Shown {
    table: Vec<String>,
    /// How many lines of the table are on the screen.
    lines: usize,
}

impl Screen {
    /// A screen that draws tables only on a terminal.
    pub(crate) fn new() -> Self {
        Self { terminal: os::prepare_terminal(), shown: Mutex::default() }
    }

    /// Whether tables are drawn.
    pub(crate) fn shows_tables(&self) -> bool {
        self.terminal
    }

    /// Prints a line.
    pub fn line(&self, text: &str) {
        self.draw(Some(text), None);
    }

    /// Replaces the table.
    pub fn table(&self, table: Vec<String>) {
        if self.terminal {
            self.draw(None, Some(table));
        }
    }

    fn draw(&self, line: Option<&str>, table: Option<Vec<String>>) {
        let mut shown = self.shown.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(table) = table {
            if table == shown.table {
                return;
            }
            shown.table = table;
        }
        let mut text = String::new();
        if shown.lines > 0 {
            text.push_str(&format!("\x1b[{}A\x1b[J", shown.lines));
        }
        if let Some(line) = line {
            text.push_str(line);
            text.push('\n');
        }
        let (rows, columns) = self.size();
        let visible: Vec<_> = shown.table.iter().take(rows.saturating_sub(2)).collect();
        for row in &visible {
            // Truncate the row: if it wrapped, the next redraw would not fully overwrite it.
            text.extend(row.chars().take(columns.saturating_sub(1)));
            text.push('\n');
        }
        shown.lines = visible.len();
        // Ignore errors such as a closed pipe.
        let _ = stdout().write_all(text.as_bytes()).and_then(|()| stdout().flush());
    }

    fn size(&self) -> (usize, usize) {
        os::terminal_size()
            .filter(|&(rows, columns)| rows > 0 && columns > 0)
            .map_or((24, 80), |(rows, columns)| (usize::from(rows), usize::from(columns)))
    }
}
