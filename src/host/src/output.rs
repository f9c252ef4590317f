//! Prints the output of commands: results to stdout, everything else to stderr. A closed pipe is not an error, so that
//! `quiltd tenant list | head` works.

use std::borrow::Cow;
use std::io::{ErrorKind, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

/// The first error of writing to stdout.
static WRITE_ERROR: OnceLock<std::io::Error> = OnceLock::new();

/// Whether the reader of stdout has closed it.
static IS_CLOSED: AtomicBool = AtomicBool::new(false);

/// Writes one line to stdout.
pub fn line(text: &str) {
    write(format!("{text}\n").as_bytes());
}

/// Writes bytes to stdout.
pub fn write(bytes: &[u8]) {
    let mut out = std::io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::BrokenPipe => IS_CLOSED.store(true, Ordering::Relaxed),
        Err(error) => {
            let _ = WRITE_ERROR.set(error);
        }
    }
}

/// Whether further output is useless, because stdout is closed or cannot be written.
pub fn is_useless() -> bool {
    IS_CLOSED.load(Ordering::Relaxed) || WRITE_ERROR.get().is_some()
}

/// Returns the error that has made the output incomplete, if any. The caller reports it, because output such as a key
/// that is shown only once must not be lost silently to a full disk.
pub fn write_error() -> Option<&'static std::io::Error> {
    WRITE_ERROR.get()
}

/// Writes one line to stderr.
pub fn note(text: &str) {
    let lines: Vec<Cow<'_, str>> = text.split('\n').map(printable).collect();
    let _ = writeln!(std::io::stderr().lock(), "{}", lines.join("\n"));
}

/// Formats a number with the singular or plural of its noun.
pub fn counted(count: u64, one: &str, many: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { many })
}

/// Prints a whole table.
pub fn table(header: &[&str], rows: &[Vec<String>]) {
    Table::new(header).append(rows);
}

/// A table in kubectl's style: three spaces between columns, no lines. In rows that are added later, each column is at
/// least as wide as in the earlier rows.
pub struct Table {
    /// The header, until it is printed with the first rows.
    header: Option<Vec<String>>,
    widths: Vec<usize>,
}

impl Table {
    pub fn new(header: &[&str]) -> Self {
        let header: Vec<String> = header.iter().map(|title| (*title).to_owned()).collect();
        Self { widths: header.iter().map(String::len).collect(), header: Some(header) }
    }

    pub fn append(&mut self, rows: &[Vec<String>]) {
        for text in self.render(rows) {
            line(&text);
        }
    }

    pub fn render(&mut self, rows: &[Vec<String>]) -> Vec<String> {
        let rows: Vec<Vec<Cow<'_, str>>> =
            rows.iter().map(|row| row.iter().map(|cell| printable(cell)).collect()).collect();
        for row in &rows {
            for (width, cell) in self.widths.iter_mut().zip(row) {
                *width = (*width).max(cell.chars().count());
            }
        }

        let header: Option<Vec<Cow<'_, str>>> =
            self.header.take().map(|header| header.into_iter().map(Cow::Owned).collect());
        let text = |row: Vec<Cow<'_, str>>| {
            let cells = row.iter().zip(&self.widths).map(|(cell, width)| format!("{cell:<width$}"));
            cells.collect::<Vec<_>>().join("   ").trim_end().to_owned()
        };
        header.into_iter().chain(rows).map(text).collect()
    }
}

/// Escapes the characters with which a text could control the terminal or change the direction of writing. This is
/// needed because commands print names and messages that any user of the control plane can write.
pub fn printable(text: &str) -> Cow<'_, str> {
    if !text.contains(is_terminal_control) {
        return Cow::Borrowed(text);
    }

    let escaped = |letter: char| {
        if is_terminal_control(letter) { letter.escape_default().to_string() } else { letter.to_string() }
    };
    Cow::Owned(text.chars().map(escaped).collect())
}

fn is_terminal_control(letter: char) -> bool {
    letter.is_control() || matches!(letter, '\u{200E}' | '\u{200F}' | '\u{202A}'..='\u{202E}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(cells: &[&str]) -> Vec<String> {
        cells.iter().map(|cell| (*cell).to_owned()).collect()
    }

    #[test]
    fn texts_cannot_control_the_terminal() {
        for (text, expected) in [
            ("web", "web"),
            ("Ä 漢字 \u{1F600}", "Ä 漢字 \u{1F600}"),
            ("a\u{1b}[31mred", "a\\u{1b}[31mred"),
            ("one\ntwo\ttabs\r", "one\\ntwo\\ttabs\\r"),
            ("\u{9b}2J\u{7f}", "\\u{9b}2J\\u{7f}"),
            ("abc\u{202e}fed", "abc\\u{202e}fed"),
        ] {
            assert_eq!(printable(text), expected);
        }
    }

    /// A name cannot add lines to a table, or overwrite other lines.
    #[test]
    fn control_characters_are_escaped() {
        let mut table = Table::new(&["NAME", "STATE"]);
        assert_eq!(
            table.render(&[row(&["web\n\u{1b}[2Jdb", "ready"]), row(&["größe", "\u{202e}x"])]),
            ["NAME               STATE", "web\\n\\u{1b}[2Jdb   ready", "größe              \\u{202e}x"]
        );
    }

    #[test]
    fn later_rows_keep_the_columns() {
        let mut table = Table::new(&["A", "B"]);
        assert_eq!(table.render(&[row(&["wide", "1"])]), ["A      B", "wide   1"]);
        assert_eq!(table.render(&[row(&["x", "2"])]), ["x      2"]);
        assert_eq!(Table::new(&["A", "B"]).render(&[]), ["A   B"]);
    }
}
