//! Truncates user input, which may be megabytes long, for use in messages.

use std::fmt::{self, Write};

/// Formats `value`, and replaces everything beyond `bytes_max` with `…`. Formatting stops at the limit.
pub fn shortened(value: &dyn fmt::Display, bytes_max: usize) -> String {
    let mut short = TruncatingWriter { text: String::new(), bytes_max };
    if write!(short, "{value}").is_err() {
        short.text.push('…');
    }
    short.text
}

struct TruncatingWriter {
    text: String,
    bytes_max: usize,
}

impl Write for TruncatingWriter {
    fn write_str(&mut self, part: &str) -> fmt::Result {
        let end = part.floor_char_boundary(self.bytes_max.saturating_sub(self.text.len()));
        self.text.push_str(part.get(..end).unwrap_or_default());
        if end < part.len() { Err(fmt::Error) } else { Ok(()) }
    }
}
