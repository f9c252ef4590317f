//! [`Complaints`]: the lines of output that say why the backup program restic has failed.

/// How many lines are kept from the beginning, where the cause usually is. Of the later lines only the last is kept,
/// which is a summary.
const FIRST_LINES: usize = 2;
const LINE_CHARS_MAX: usize = 250;

#[derive(Debug, Default)]
pub(super) struct Complaints {
    first: Vec<String>,
    last: Option<String>,
    /// Whether any line says that another process holds a lock on the repository.
    pub(super) is_locked: bool,
}

impl Complaints {
    pub(super) fn add(&mut self, line: &str) {
        let line = line.trim();
        match classify_line(line) {
            LineKind::Noise => return,
            LineKind::Locked => self.is_locked = true,
            LineKind::Other => {}
        }

        let line = line.chars().take(LINE_CHARS_MAX).collect();
        if self.first.len() < FIRST_LINES {
            self.first.push(line);
        } else {
            self.last = Some(line);
        }
    }

    pub(super) fn join(self) -> String {
        Vec::from_iter(self.first.into_iter().chain(self.last)).join("; ")
    }
}

/// The meaning of one line of restic's error output.
enum LineKind {
    /// An empty line, or a line of a Go stack trace.
    Noise,
    /// restic has met the lock of another process.
    Locked,
    Other,
}

/// Classifies a trimmed line. This is the only place that depends on the wording of restic's errors.
fn classify_line(line: &str) -> LineKind {
    // For each frame Go prints a function and then its file. Both have a dot, and neither has a space.
    let is_stack_frame = !line.contains(' ') && line.contains('.');

    if line.contains("already locked") || line.contains("unable to create lock") {
        LineKind::Locked
    } else if line.is_empty() || is_stack_frame {
        LineKind::Noise
    } else {
        LineKind::Other
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cause_outlasts_its_consequences() {
        let output = "Load(<data/4f1c>) failed: does not exist\n\nignoring error for /a: not found\n\
            ignoring error for /a: lchown failed\nFatal: There were 2 errors\nmain.runRestore\n\t/build/cmd_restore.go:7\n\
            runtime.goexit\n\t/usr/lib/go/src/runtime/asm_amd64.s:1594";
        let mut complaints = Complaints::default();
        output.lines().for_each(|line| complaints.add(line));

        let expected =
            "Load(<data/4f1c>) failed: does not exist; ignoring error for /a: not found; Fatal: There were 2 errors";
        assert_eq!(complaints.join(), expected);
    }
}
