//! [`Pace`] throttles the work of a backup so that it does not delay requests, and cancels the work when its caller no
//! longer waits for it.

use std::io::{self, Read};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// The first bytes of a backup are not throttled, because a small backup costs too little to matter.
const UNPACED_BYTES: usize = 32 << 20;
/// The working time between two pauses. It is shorter than the time that a client's write request takes.
const SLICE: Duration = Duration::from_micros(500);
/// A pause is this many times as long as the work before it.
const PAUSE_FACTOR: u32 = 3;
/// The longest pause. If the work since the last pause took so long that the next pause would exceed this, the thread
/// was not working all that time, but waiting for the network or for a CPU.
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// The nice value of a throttled thread. It gives a tenth of the weight of other threads, so that a backup finishes
/// even on a host that is always busy.
const NICE: i32 = 10;

#[derive(Clone)]
pub struct Pace {
    pub cancelled: CancellationToken,
    /// The bytes processed so far, and the time at which the last pause ended.
    progress: Arc<Mutex<(usize, Instant)>>,
}

impl Pace {
    /// Runs `work` on a new thread. A pooled thread would not do, because throttling lowers the thread's priority, and
    /// a thread cannot undo that. Dropping the future cancels the work.
    pub async fn run<T: Send + 'static>(
        work: impl FnOnce(&Self) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let pace = Self { cancelled: CancellationToken::new(), progress: Arc::new(Mutex::new((0, Instant::now()))) };
        let _cancels = pace.cancelled.clone().drop_guard();

        let thread = std::thread::Builder::new().name("backup".into()).spawn(move || work(&pace))?;
        // Joining in a blocking task makes a runtime that shuts down wait for the thread.
        let joined = tokio::task::spawn_blocking(|| thread.join()).await?;
        joined.map_err(|_| anyhow::anyhow!("the thread of the backup has panicked"))?
    }

    /// Counts processed bytes, and pauses if a pause is due. Fails if the work was cancelled.
    pub fn count(&self, bytes: usize) -> io::Result<()> {
        let (total, since) = &mut *self.progress.lock();
        if *total < UNPACED_BYTES && *total + bytes >= UNPACED_BYTES {
            // Lower the thread's priority. A failure is ignored, because the pauses still throttle the work.
            let _ = rustix::process::setpriority_process(Some(rustix::thread::gettid()), NICE);
        }

        *total += bytes;
        if *total >= UNPACED_BYTES && since.elapsed() >= SLICE {
            std::thread::sleep((since.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX));
            *since = Instant::now();
        }

        if self.cancelled.is_cancelled() { Err(io::Error::other("cancelled")) } else { Ok(()) }
    }

    pub fn limit<R: Read>(&self, reader: R) -> Paced<R> {
        Paced(reader, self.clone())
    }
}

/// A reader or a store whose reads are throttled by a [`Pace`].
pub struct Paced<T>(pub T, pub Pace);

impl<R: Read> Read for Paced<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.0.read(buffer)?;
        self.1.count(read).map(|()| read)
    }
}
