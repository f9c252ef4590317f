//! [`Judging`]: runs the oracle on the history of a long run part by part, and merges the verdicts. It keeps the files
//! of the parts with violations, and that of the last part, in case something other than the oracle fails the run.
//!
//! The *history* is the record of the clients' requests and answers. The *oracle* checks it against quiltd's
//! guarantees.

use std::path::PathBuf;

use anyhow::Result;

use crate::history::{self, History};
use crate::oracle::{self, Verdict};

#[derive(Debug)]
pub(super) struct Judging {
    /// Where the parts are saved.
    directory: PathBuf,
    parts: u64,
    /// The file of the last part, if it has no violation. It is deleted when the next part has been checked.
    last_clean_file: Option<PathBuf>,
    verdict: Verdict,
}

impl Judging {
    pub(super) fn new(directory: PathBuf) -> Self {
        Self { directory, parts: 0, last_clean_file: None, verdict: Verdict::default() }
    }

    /// Saves and checks a part. Its file stays until the next part, or for good if it has a violation.
    pub(super) async fn take(&mut self, history: History) -> Result<()> {
        self.parts += 1;
        let name = if self.parts == 1 { "history.jsonl".to_owned() } else { format!("history-{}.jsonl", self.parts) };
        let path = self.directory.join(name);

        let file = path.clone();
        let verdict = tokio::task::spawn_blocking(move || {
            // The file only helps to investigate the run, so an error is ignored.
            let _cannot_be_kept = history::save(&history, &file);
            oracle::check(&history)
        });
        let verdict = verdict.await?;

        if let Some(before) = self.last_clean_file.take() {
            let _cannot_be_removed = std::fs::remove_file(before);
        }
        self.last_clean_file = verdict.passed().then_some(path);
        self.verdict.merge(verdict);
        Ok(())
    }

    pub(super) fn passed(&self) -> bool {
        self.verdict.passed()
    }

    /// Returns the number of parts, and the verdict over all of them.
    pub(super) fn finish(self) -> (u64, Verdict) {
        (self.parts, self.verdict)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Collection, Writers};

    /// After a failed run the last part is there even if the oracle found nothing in it. Earlier parts without
    /// violations are not.
    #[tokio::test]
    async fn the_last_part_is_kept() -> Result<()> {
        let directory = tempfile::tempdir()?;
        let mut judging = Judging::new(directory.path().to_owned());
        let history = || {
            let collection = Collection { path: "/api/v1/namespaces/x/configmaps".into(), writers: Writers::Ours };
            History { collections: vec![collection], ..History::default() }
        };

        judging.take(history()).await?;
        assert!(directory.path().join("history.jsonl").exists());

        judging.take(history()).await?;
        assert!(directory.path().join("history-2.jsonl").exists());
        assert!(!directory.path().join("history.jsonl").exists());
        assert!(judging.passed());
        assert_eq!(judging.finish().0, 2);
        Ok(())
    }
}
