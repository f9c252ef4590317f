//! Container logs: their files, and requests for them.
//!
//! Each line of a file is `<time> <stdout|stderr> <F|P> <text>`, the format of container runtimes (CRI). `P` marks a
//! partial line, because the line was too long. Each run of a container has its own file `<restart count>.log`, which
//! is rotated to `<restart count>.log.1`.

pub(crate) mod request;
pub(crate) mod stream;
pub(crate) mod write;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::sync::{broadcast, watch};

use crate::durable;
use crate::logs::write::Stream;
use crate::pod::Container;

/// Parts of the output that wait for attached clients. Each has up to 16 KiB.
const LIVE_PARTS_MAX: usize = 32;

/// The state of the newest log of a container, which followers watch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Written {
    /// Restart count of the container.
    pub(crate) run: u32,
    /// How often the file was rotated.
    pub(crate) rotations: u64,
    /// Size of the current file.
    pub(crate) bytes: u64,
    pub(crate) open: bool,
}

#[derive(Debug)]
pub(crate) struct ContainerLog {
    pub(crate) directory: PathBuf,
    pub(crate) written: watch::Sender<Written>,
    /// The output as it is written, for attached clients. One that is too slow misses a part.
    pub(crate) live: broadcast::Sender<(Stream, Bytes)>,
}

impl ContainerLog {
    pub(crate) fn new(directory: PathBuf) -> Self {
        Self { directory, written: watch::Sender::default(), live: broadcast::Sender::new(LIVE_PARTS_MAX) }
    }

    pub(crate) fn file(&self, run: u32) -> PathBuf {
        self.directory.join(format!("{run}.log"))
    }

    /// Written by the keeper when the container exits.
    pub(crate) fn exit_file(&self, run: u32) -> PathBuf {
        self.directory.join(format!("{run}.exit"))
    }

    pub(crate) fn rotated_file(&self, run: u32) -> PathBuf {
        self.directory.join(format!("{run}.log.1"))
    }
}

/// The logs of a pod by container. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct PodLogs {
    containers: Arc<Mutex<BTreeMap<String, Arc<ContainerLog>>>>,
}

impl PodLogs {
    /// For the simulated runtime.
    pub(crate) fn none() -> Self {
        Self { containers: Arc::default() }
    }

    pub(crate) fn new<'a>(pod: &Path, containers: impl Iterator<Item = &'a Container>) -> io::Result<Self> {
        let logs = Self::none();
        for container in containers {
            logs.add(pod, container)?;
        }
        Ok(logs)
    }

    /// Adds a container, unless it is there already.
    pub(crate) fn add(&self, pod: &Path, container: &Container) -> io::Result<()> {
        let directory = pod.join("containers").join(&container.name);
        durable::private_directory(&directory)?;
        self.lock().entry(container.name.clone()).or_insert_with(|| Arc::new(ContainerLog::new(directory)));
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Arc<ContainerLog>>> {
        self.containers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn container(&self, name: &str) -> Option<Arc<ContainerLog>> {
        self.lock().get(name).cloned()
    }
}
