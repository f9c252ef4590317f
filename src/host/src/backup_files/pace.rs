//! [`Pace`]: keeps the work of a backup from delaying requests, and ends it when nobody waits for it any more.

use std::io::{self, Read};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// Small backups cost too little to wait for.
const UNPACED_BYTES: usize = 32 << 20;
/// Work between two pauses: less than a write takes.
const SLICE: Duration = Duration::from_micros(500);
/// A pause is this many times as long as the work before it.
const PAUSE_FACTOR: u32 = 3;
/// A longer step has waited for the network or for a CPU.
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// A tenth of the weight of other threads, so that a backup also ends on a host that is always busy.
const NICE: i32 = 10;

#[derive(Clone)]
pub struct Pace {
    pub cancelled: CancellationToken,
    /// Bytes so far, and the end of the last pause.
    progress: Arc<Mutex<(usize, Instant)>>,
}

impl Pace {
    /// Runs `work` on a new thread, because a thread cannot raise its priority again. Dropping the future cancels it.
    pub async fn run<T: Send + 'static>(
        work: impl FnOnce(&Self) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let pace = Self { cancelled: CancellationToken::new(), progress: Arc::new(Mutex::new((0, Instant::now()))) };
        let _cancels = pace.cancelled.clone().drop_guard();
        let thread = std::thread::Builder::new().name("backup".into()).spawn(move || work(&pace))?;
        // A runtime that stops waits for its blocking tasks.
        let joined = tokio::task::spawn_blocking(|| thread.join()).await?;
        joined.map_err(|_| anyhow::anyhow!("the thread of the backup has panicked"))?
    }

    /// Counts work, and pauses if it is time.
    pub fn count(&self, bytes: usize) -> io::Result<()> {
        let (total, since) = &mut *self.progress.lock();
        if *total < UNPACED_BYTES && *total + bytes >= UNPACED_BYTES {
            // If this is not allowed, the pauses remain.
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

/// A reader or a store that counts what is read.
pub struct Paced<T>(pub T, pub Pace);

impl<R: Read> Read for Paced<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.0.read(buffer)?;
        self.1.count(read).map(|()| read)
    }
}
