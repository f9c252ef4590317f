//! [`Runtime`]: openraft's async runtime in the simulation. A task belongs to the simulated host that spawned it, and
//! reads that host's clock.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use openraft_rt::{AsyncRuntime, Instant as _};
use openraft_rt_tokio::{TokioMpsc, TokioMutex, TokioOneshot};
use rand::SeedableRng;
use rand::rngs::SmallRng;

use super::executor::{Sleep, sleep};
use super::host::{Ended, Host, JoinHandle};
use super::instant::HostInstant;
use super::watch::Watch;
use super::world::{self, World};

/// The longest that a blocking task takes.
const BLOCKING_US_MAX: u64 = 2_000;

/// The runtime of everything in the simulation.
#[derive(Debug)]
pub(crate) struct Runtime {
    world: World,
}

/// Runs work that takes long on another thread.
///
/// # Errors
/// The work panicked, or the replica is stopping.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    if Host::current().is_some_and(|host| host.is_stalled()) {
        std::future::pending::<()>().await;
    }

    Runtime::spawn_blocking(work).await
}

/// Converts a duration by the current host's clock to true time, the simulation's virtual time without any drift.
fn true_span(local: Duration) -> Duration {
    match Host::current() {
        Some(host) => {
            let local = u64::try_from(local.as_nanos()).unwrap_or(u64::MAX);
            Duration::from_nanos(host.true_span_ns(local))
        }
        None => local,
    }
}

#[derive(Debug, thiserror::Error)]
#[error("deadline has elapsed")]
pub(crate) struct Elapsed;

/// A future with a deadline. If the future is ready and the deadline has passed as well, the future's output is
/// returned.
pub(crate) struct Timeout<F>(Pin<Box<F>>, Sleep);

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match self.0.as_mut().poll(cx) {
            Poll::Ready(output) => Poll::Ready(Ok(output)),
            Poll::Pending => Pin::new(&mut self.1).poll(cx).map(|()| Err(Elapsed)),
        }
    }
}

impl AsyncRuntime for Runtime {
    type JoinError = Ended;
    type JoinHandle<T: Send + 'static> = JoinHandle<T>;
    type Sleep = Sleep;
    type Instant = HostInstant;
    type TimeoutError = Elapsed;
    type Timeout<R, T: Future<Output = R> + Send> = Timeout<T>;
    type ThreadLocalRng = SmallRng;

    fn spawn<T>(future: T) -> JoinHandle<T::Output>
    where
        T: Future + Send + 'static,
        T::Output: Send + 'static,
    {
        // A task that is spawned outside any replica's host belongs to the simulation itself. It runs on `ground`, a
        // host that outlives all others.
        Host::current().unwrap_or_else(world::ground).spawn(future)
    }

    fn sleep(duration: Duration) -> Sleep {
        sleep(true_span(duration))
    }

    fn sleep_until(deadline: HostInstant) -> Sleep {
        Self::sleep(deadline - HostInstant::now())
    }

    fn timeout<R, F>(duration: Duration, future: F) -> Timeout<F>
    where
        F: Future<Output = R> + Send,
    {
        Timeout(Box::pin(future), Self::sleep(duration))
    }

    fn timeout_at<R, F>(deadline: HostInstant, future: F) -> Timeout<F>
    where
        F: Future<Output = R> + Send,
    {
        Self::timeout(deadline - HostInstant::now(), future)
    }

    fn is_panic(_: &Ended) -> bool {
        // The simulation has already recorded any panic as a failure of the run.
        false
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        SmallRng::seed_from_u64(world::random_u64())
    }

    type Mpsc = TokioMpsc;
    type Watch = Watch;
    type Oneshot = TokioOneshot;
    type Mutex<T: Send + 'static> = TokioMutex<T>;

    fn new(_threads: usize) -> Self {
        Self { world: World::new(0) }
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.world.run(future)
    }

    /// Models a blocking thread: the work runs all at once, after a random delay.
    fn spawn_blocking<F, T>(work: F) -> impl Future<Output = Result<T, io::Error>> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        let pause = Duration::from_micros(world::draw(|rng| rng.between(1, BLOCKING_US_MAX)));
        let working = Self::spawn(async move {
            sleep(pause).await;
            work()
        });
        async move { working.await.map_err(io::Error::other) }
    }
}
