//! [`World`]: the single thread of a simulation, its virtual time and its seed.

use std::cell::RefCell;
use std::future::Future;
use std::time::Duration;

use quilt_test_support::Rng;

use super::executor::{Executor, now_ns};
use super::host::Host;

/// Wall-clock time at the start of a simulation: a day in 2025.
const WALL_MS: u64 = 1_750_000_000_000;

/// The state of the simulation that runs on this thread.
struct WorldState {
    rng: Rng,
    /// The host of the simulation's own tasks.
    ground: Host,
    panics: Vec<String>,
}

thread_local! {
    static WORLD: RefCell<Option<WorldState>> = const { RefCell::new(None) };
}

/// A simulated world: everything in it follows from its seed.
#[derive(Debug)]
pub struct World {
    executor: Executor,
}

impl World {
    /// A world from a seed. A thread can have one at a time.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let rng = Rng::new(seed).child(1);
        let state = WorldState { rng, ground: Host::new(0), panics: Vec::new() };
        WORLD.with(|here| *here.borrow_mut() = Some(state));
        Self { executor: Executor::new() }
    }

    /// Runs `work` to completion.
    pub fn run<T>(&mut self, work: impl Future<Output = T>) -> T {
        self.executor.block_on(work)
    }
}

impl Drop for World {
    fn drop(&mut self) {
        // The executor drops the tasks after this; they draw no more random numbers.
        WORLD.with(|here| {
            if let Some(state) = here.borrow().as_ref() {
                state.ground.kill();
            }
        });
    }
}

fn with<T>(look: impl FnOnce(&mut WorldState) -> T) -> Option<T> {
    WORLD.with(|here| here.borrow_mut().as_mut().map(look))
}

/// Draws a number from the world's seeded generator.
pub(super) fn draw(draw: impl FnOnce(&mut Rng) -> u64) -> u64 {
    with(|state| draw(&mut state.rng)).unwrap_or_default()
}

/// The host of the simulation's own tasks.
pub(super) fn ground() -> Host {
    with(|state| state.ground.clone()).expect("a world is made before anything runs in it")
}

/// Records a panic in a task of a host.
pub(crate) fn panicked(host: u64, message: &str) {
    with(|state| state.panics.push(format!("host {host}: {message}")));
}

impl World {
    /// Returns the panics since the last call.
    #[must_use]
    pub fn panics() -> Vec<String> {
        with(|state| std::mem::take(&mut state.panics)).unwrap_or_default()
    }
}

/// Milliseconds since the Unix epoch by the current host's clock.
pub(crate) fn wall_ms() -> u64 {
    let true_ms = WALL_MS + now_ns() / 1_000_000;
    let offset = Host::current().map_or(0, |host| host.wall_offset_ms());
    true_ms.saturating_add_signed(offset)
}

/// How long the calling thread has waited for a CPU. Always zero: only the thread that writes the Raft log asks, and
/// the simulation gives that thread a CPU of its own.
pub(crate) const fn waited_for_cpu() -> Duration {
    Duration::ZERO
}

/// Returns 64 bits from the world's seeded generator.
pub(crate) fn random_u64() -> u64 {
    draw(Rng::draw)
}

/// Lets other tasks run first.
pub async fn yield_now() {
    let mut yielded = false;
    std::future::poll_fn(|cx| {
        if yielded {
            return std::task::Poll::Ready(());
        }

        yielded = true;
        cx.waker().wake_by_ref();
        std::task::Poll::Pending
    })
    .await;
}
