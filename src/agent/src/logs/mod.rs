//! Container logs: their files, and requests for them.
//!
//! Each line of a file is `<time> <stdout|stderr> <F|P> <text>`, the format of container runtimes (CRI). `F` marks a
//! full line, and `P` a part of a line that was too long. Each *run* of a container, from a start to its exit, has its
//! own file `N.log`, where N is the restart count. That file is rotated to `N.log.1`. A *follower* is a client that
//! keeps reading while the log grows.
//!
//! | module | job |
//! | --- | --- |
//! | [`request`] | parses the request for a log |
//! | [`stream`] | reads and follows a log |
//! | [`write`](mod@write) | writes and rotates the log of a process |
//! | [`shared`] | puts the logs of containers that run from images where log collectors look for them |
//! | [`inotify`] | waits for changes of files |

pub(crate) mod inotify;
pub(crate) mod request;
pub(crate) mod shared;
pub(crate) mod stream;
pub(crate) mod write;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::watch;

/// The state of the newest log of a container, which followers watch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Written {
    /// Restart count of the container.
    pub(crate) run: u32,
    /// How often the file was rotated.
    pub(crate) rotations: u64,
    /// Size of the current file.
    pub(crate) bytes: u64,
    /// Whether the run may still write to the log.
    pub(crate) open: bool,
    /// Whether a rotation is under way. Readers open no file meanwhile, because the renamed file may still grow.
    pub(crate) is_rotating: bool,
}

/// The log files of one container, over all its runs.
#[derive(Debug)]
pub(crate) struct ContainerLog {
    pub(crate) directory: PathBuf,
    pub(crate) written: watch::Sender<Written>,
}

impl ContainerLog {
    pub(crate) fn new(directory: PathBuf) -> Self {
        Self { directory, written: watch::Sender::default() }
    }

    /// Notifies followers that a run begins, and deletes the logs that can no longer be requested: of the earlier runs,
    /// only the previous one keeps its log.
    pub(crate) fn begin(&self, run: u32, bytes: u64) {
        for entry in std::fs::read_dir(&self.directory).into_iter().flatten().flatten() {
            let name = entry.file_name();
            let number = name.to_str().and_then(|name| name.split_once(".log")?.0.parse::<u32>().ok());
            if number.is_some_and(|number| number < run.saturating_sub(1)) {
                let _missing = std::fs::remove_file(entry.path());
            }
        }

        self.written.send_replace(Written { run, bytes, open: true, ..Written::default() });
    }

    /// Notifies followers that the log of a run is complete.
    pub(crate) fn end(&self, run: u32) {
        self.written.send_modify(|written| {
            if written.run == run {
                written.open = false;
                written.is_rotating = false;
            }
        });
    }

    pub(crate) fn file(&self, run: u32) -> PathBuf {
        self.directory.join(format!("{run}.log"))
    }

    /// Returns the file with the exit code of a run. The *keeper*, the parent process of a container, writes it.
    pub(crate) fn exit_file(&self, run: u32) -> PathBuf {
        self.directory.join(format!("{run}.exit"))
    }

    pub(crate) fn rotated_file(&self, run: u32) -> PathBuf {
        self.directory.join(format!("{run}.log.1"))
    }
}

/// The logs of a pod, by container. The runtime creates their directories and files.
#[derive(Debug)]
pub(crate) struct PodLogs {
    directory: PathBuf,
    containers: Mutex<BTreeMap<String, Arc<ContainerLog>>>,
}

impl PodLogs {
    pub(crate) fn new(pod_directory: &Path) -> Self {
        Self { directory: pod_directory.join(shared::LINK), containers: Mutex::default() }
    }

    /// Returns the log of a container. `name` must be the name of one of the pod's containers.
    pub(crate) fn container(&self, name: &str) -> Arc<ContainerLog> {
        let mut containers = self.containers.lock().unwrap_or_else(PoisonError::into_inner);
        let new = || Arc::new(ContainerLog::new(self.directory.join(name)));
        Arc::clone(containers.entry(name.to_owned()).or_insert_with(new))
    }
}
