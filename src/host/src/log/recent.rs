//! Keeps the last lines of the log in two ring buffers in memory, for `quiltd operator debug`.

use std::collections::VecDeque;

use parking_lot::Mutex;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::writer::OptionalWriter;

/// The size of each ring buffer.
const BYTES_MAX: usize = 1 << 20;
const LINE_BYTES_MAX: usize = 16 << 10;

static RECENT: Mutex<Recent> = Mutex::new(Recent::new());

/// Returns the kept lines, which are JSON, the oldest first.
pub fn text() -> String {
    RECENT.lock().text()
}

struct Recent {
    written: u64,
    /// The second ring has the `debug` and `trace` lines, so that they cannot displace a warning from the first ring.
    rings: [Ring; 2],
}

struct Ring {
    /// The lines, each with its sequence number.
    lines: VecDeque<(u64, String)>,
    bytes: usize,
}

impl Recent {
    const fn new() -> Self {
        Self { written: 0, rings: [const { Ring { lines: VecDeque::new(), bytes: 0 } }; 2] }
    }

    fn add(&mut self, line: &[u8], is_verbose: bool) {
        let line = match line.get(..LINE_BYTES_MAX) {
            Some(start) => format!("{}\n", serde_json::json!({"truncated": String::from_utf8_lossy(start)})),
            None => String::from_utf8_lossy(line).into_owned(),
        };

        let ring = &mut self.rings[usize::from(is_verbose)];
        self.written += 1;
        ring.bytes += line.len();
        ring.lines.push_back((self.written, line));

        while ring.bytes > BYTES_MAX
            && let Some((_, oldest)) = ring.lines.pop_front()
        {
            ring.bytes -= oldest.len();
        }
    }

    fn text(&self) -> String {
        let mut lines: Vec<_> = self.rings.iter().flat_map(|ring| &ring.lines).collect();
        lines.sort();
        lines.into_iter().map(|(_, line)| line.as_str()).collect()
    }
}

pub(super) struct Writer;

/// The writer for one event. Each write is one line.
pub(super) struct Line {
    is_verbose: bool,
}

impl MakeWriter<'_> for Writer {
    type Writer = OptionalWriter<Line>;

    fn make_writer(&self) -> Self::Writer {
        OptionalWriter::none()
    }

    /// Leaves out the `debug` and `trace` lines of third-party libraries, which may contain keys and objects.
    fn make_writer_for(&self, metadata: &Metadata<'_>) -> Self::Writer {
        let is_verbose = *metadata.level() > Level::INFO;
        (!is_verbose || metadata.target().starts_with("quilt")).then_some(Line { is_verbose }).into()
    }
}

impl std::io::Write for Line {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        RECENT.lock().add(line, self.is_verbose);
        Ok(line.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verbose_lines_displace_only_each_other() {
        let mut recent = Recent::new();
        recent.add(b"warning\n", false);
        for number in 0..2_000 {
            recent.add(format!("{number:01023}\n").as_bytes(), true);
        }
        recent.add(&vec![b'x'; 2 * BYTES_MAX], false);

        let text = recent.text();
        let lines: Vec<&str> = text.lines().map(|line| line.trim_start_matches('0')).collect();
        assert_eq!(lines.len(), 1_026);
        assert_eq!([lines[0], lines[1], lines[1_024]], ["warning", "976", "1999"]);
        assert!(lines[1_025].starts_with(r#"{"truncated":"xx"#));
    }
}
