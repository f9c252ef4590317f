//! Waits for changes of files with inotify. The process has one inotify instance and one thread for all files, because
//! a user may have only 128 instances.

use std::collections::BTreeMap;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, Reader, WatchFlags};
use rustix::io::Errno;
use tokio::sync::oneshot;
use tokio::time::sleep;
use tracing::warn;

/// How long a wait lasts for a file that cannot be watched.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The waiting callers, by watch descriptor. Dropping a sender wakes its receiver.
type Waiting = BTreeMap<i32, Vec<oneshot::Sender<()>>>;

static WAITING: Mutex<Waiting> = Mutex::new(BTreeMap::new());
static INSTANCE: LazyLock<Option<OwnedFd>> =
    LazyLock::new(|| start().inspect_err(|error| warn!(%error, "cannot use inotify: polling logs instead")).ok());

/// Returns a future that completes at the first of these events after the call. It may also complete earlier. A later
/// call for the same file replaces the set of events that is watched.
pub(crate) fn next(file: &Path, events: WatchFlags) -> impl Future<Output = ()> + use<> {
    let watched = INSTANCE.as_ref().and_then(|instance| {
        let mut waiting = waiting();
        let descriptor = inotify::add_watch(instance, file, events | WatchFlags::ONESHOT).ok()?;
        let (sender, receiver) = oneshot::channel();
        waiting.entry(descriptor).or_default().push(sender);
        Some(receiver)
    });

    async {
        match watched {
            Some(receiver) => drop(receiver.await),
            None => sleep(POLL_INTERVAL).await,
        }
    }
}

fn waiting() -> MutexGuard<'static, Waiting> {
    WAITING.lock().unwrap_or_else(PoisonError::into_inner)
}

fn start() -> io::Result<OwnedFd> {
    let instance = inotify::init(CreateFlags::CLOEXEC)?;
    let events = instance.try_clone()?;

    std::thread::Builder::new().name("inotify".to_owned()).spawn(move || {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut reader = Reader::new(events, &mut buffer);
        loop {
            match reader.next() {
                Ok(event) if event.events().contains(ReadFlags::QUEUE_OVERFLOW) => waiting().clear(),
                // Wake the callers that wait for this file. The removal of a file is an event too, so no entry stays in
                // `WAITING` for a deleted file.
                Ok(event) => drop(waiting().remove(&event.wd())),
                Err(Errno::INTR) => {}
                Err(error) => return warn!(%error, "cannot read the events of inotify"),
            }
        }
    })?;

    Ok(instance)
}
