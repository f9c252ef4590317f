//! [`Finished`]: keeps the last status reports of pods that ran to their end on this node and were then deleted.
//!
//! A control plane that is restored from a backup believes that these pods still run. Without the reports, the agent
//! would start them again.

use std::io;
use std::path::PathBuf;

use quilt_api_types::agents::PlacementReport;
use quilt_api_types::request_body;
use quilt_durable as durable;
use tracing::warn;

/// How many reports are kept at least. Once their number exceeds this by a tenth, the oldest are deleted.
const KEPT: usize = 1000;

/// A directory with a file for each pod, named by its uid.
#[derive(Debug)]
pub(crate) struct Finished(pub(crate) PathBuf);

impl Finished {
    fn file(&self, uid: &str) -> PathBuf {
        self.0.join(format!("{uid}.json"))
    }

    pub(crate) fn find(&self, uid: &str) -> Option<PlacementReport> {
        serde_json::from_slice(&std::fs::read(self.file(uid)).ok()?).ok()
    }

    pub(crate) fn store(&self, uid: &str, report: &PlacementReport) {
        let stored = durable::private_directory(&self.0)
            .and_then(|()| durable::replace_unsynced(&self.file(uid), request_body(report).to_string().as_bytes()))
            .and_then(|()| self.prune());
        if let Err(error) = stored {
            warn!(uid, %error, "cannot record that the pod has finished: after a restore it may run again");
        }
    }

    fn prune(&self) -> io::Result<()> {
        let mut files = std::fs::read_dir(&self.0)?.collect::<io::Result<Vec<_>>>()?;
        if files.len() <= KEPT + KEPT / 10 {
            return Ok(());
        }

        files.sort_by_cached_key(|file| file.metadata().and_then(|metadata| metadata.modified()).ok());
        files[..files.len() - KEPT].iter().try_for_each(|file| durable::remove_optional(&file.path()))
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn the_oldest_reports_are_deleted() {
        let directory = tempfile::tempdir().expect("a directory");
        let finished = Finished(directory.path().to_owned());
        for number in 0..KEPT + KEPT / 10 {
            let file = std::fs::File::create(finished.file(&number.to_string())).expect("a file");
            file.set_modified(SystemTime::UNIX_EPOCH).expect("a time");
        }

        let report = PlacementReport { state: "stopped".into(), ..PlacementReport::default() };
        finished.store("new", &report);

        assert_eq!(std::fs::read_dir(directory.path()).expect("reads").count(), KEPT);
        assert_eq!(finished.find("new"), Some(report));
        assert_eq!(finished.find("other"), None);
    }
}
