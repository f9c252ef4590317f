//! Text of users in messages, which may be megabytes long.

use std::fmt::{self, Write};

/// `value` as text, with `…` for what exceeds `bytes_max`. That part is not even made.
pub fn shortened(value: &dyn fmt::Display, bytes_max: usize) -> String {
    let mut short = Short { text: String::new(), bytes_max };
    if write!(short, "{value}").is_err() {
        short.text.push('…');
    }
    short.text
}

struct Short {
    text: String,
    bytes_max: usize,
}

impl Write for Short {
    fn write_str(&mut self, part: &str) -> fmt::Result {
        let end = part.floor_char_boundary(self.bytes_max.saturating_sub(self.text.len()));
        self.text.push_str(part.get(..end).unwrap_or_default());
        if end < part.len() { Err(fmt::Error) } else { Ok(()) }
    }
}
