//! Finds panics in logs. A panic ends `quiltd`, but a test may not notice, because the other replicas keep serving or
//! the process is restarted.

use std::path::Path;
use std::process::Command;

/// The arguments of grep that select the files with the output of processes.
const LOGS: [&str; 3] = ["--include=*.log", "--include=*.out", "--include=*.terminal"];

/// Returns the place and the message of the first panic in each log at or below `path`, if there is any.
#[must_use]
pub fn find(path: &Path) -> Option<String> {
    let mut grep = Command::new("grep");
    grep.args(["--recursive", "--text", "--devices=skip", "--with-filename", "--max-count=1", "--after-context=1"]);
    let output = grep.args(LOGS).arg(" panicked at ").arg(path).output().expect("every Linux has grep");

    // The exit code of grep is ignored, because it also reports files that have vanished meanwhile.
    let found = String::from_utf8_lossy(&output.stdout);
    (!found.is_empty()).then(|| found.into_owned())
}

/// Fails the test if a log has a panic. It is safe in `Drop`, since it does nothing in a thread that is already
/// panicking.
pub fn assert_none(path: &Path) {
    if let Some(found) = find(path) {
        assert!(std::thread::panicking(), "a process of this test has panicked:\n{found}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_is_found_in_any_log() {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("logs/agent-1.log");
        std::fs::create_dir(log.parent().unwrap()).unwrap();

        std::fs::write(&log, "ready\n").unwrap();
        assert_eq!(find(directory.path()), None);

        std::fs::write(&log, "\0\nthread 'main' (7) panicked at src/a.rs:1:1:\nthe cause\nready\n").unwrap();
        for path in [directory.path(), &log] {
            assert!(find(path).unwrap().ends_with("agent-1.log-the cause\n"));
        }
    }
}
