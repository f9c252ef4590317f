//! [`World`]: the single thread of a simulation, its virtual time and its seed.

use std::cell::RefCell;
use std::future::Future;
use std::time::Duration;

use quilt_test_support::Rng;

use super::executor::{Executor, now_ns};
use super::host::Host;

/// Wall-clock time at the start of a simulation: a day in 2025.
const WALL_MS: u64 = 1_750_000_000_000;

struct Present {
    rng: Rng,
    ground: Host,
    panics: Vec<String>,
}

thread_local! {
    static PRESENT: RefCell<Option<Present>> = const { RefCell::new(None) };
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
        let present = Present { rng, ground: Host::new(0), panics: Vec::new() };
        PRESENT.with(|here| *here.borrow_mut() = Some(present));
        Self { executor: Executor::new() }
    }

    /// Runs `what` to completion.
    pub fn run<T>(&mut self, what: impl Future<Output = T>) -> T {
        self.executor.block_on(what)
    }
}

impl Drop for World {
    fn drop(&mut self) {
        // The executor drops the tasks after this; they draw no more random numbers.
        PRESENT.with(|here| {
            if let Some(present) = here.borrow().as_ref() {
                present.ground.kill();
            }
        });
    }
}

fn with<T>(look: impl FnOnce(&mut Present) -> T) -> Option<T> {
    PRESENT.with(|here| here.borrow_mut().as_mut().map(look))
}

/// Draws from the world's own stream.
pub(super) fn draw(draw: impl FnOnce(&mut Rng) -> u64) -> u64 {
    with(|present| draw(&mut present.rng)).unwrap_or_default()
}

/// The host of the simulation's own tasks.
pub(super) fn ground() -> Host {
    with(|present| present.ground.clone()).expect("a world is made before anything runs in it")
}

/// Records a panic in a task of a host.
pub(crate) fn panicked(host: u64, message: &str) {
    with(|present| present.panics.push(format!("host {host}: {message}")));
}

impl World {
    /// Returns the panics since the last call.
    #[must_use]
    pub fn panics() -> Vec<String> {
        with(|present| std::mem::take(&mut present.panics)).unwrap_or_default()
    }
}

/// Milliseconds since the Unix epoch by the current host's clock.
pub(crate) fn wall_ms() -> u64 {
    let true_ms = WALL_MS + now_ns() / 1_000_000;
    let offset = Host::current().map_or(0, |host| host.wall_offset_ms());
    true_ms.saturating_add_signed(offset)
}

/// A modelled log writer has a CPU of its own.
pub(crate) const fn waited_for_cpu() -> Duration {
    Duration::ZERO
}

/// 64 random bits from the world's stream.
pub(crate) fn random_u64() -> u64 {
    draw(Rng::draw)
}

/// Lets other tasks run first.
pub async fn yield_now() {
    let mut yielded = false;
    std::future::poll_fn(|cx| {
        if std::mem::replace(&mut yielded, true) {
            return std::task::Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        std::task::Poll::Pending
    })
    .await;
}
