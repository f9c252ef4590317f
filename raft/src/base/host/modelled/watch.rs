//! A watch channel with tokio's interface. tokio wakes waiting receivers in random order; this one wakes them in the
//! order in which they started to wait.

use std::collections::VecDeque;
use std::ops::Deref;
use std::sync::Arc;
use std::task::{Poll, Waker};

use openraft_rt::watch as rt;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};

/// All senders have been dropped.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("channel closed")]
pub struct RecvError(());

#[derive(Debug)]
struct Shared<T> {
    /// The value and its version, which counts the changes.
    value: RwLock<(T, u64)>,
    waiters: Mutex<Waiters>,
}

#[derive(Debug, Default)]
struct Waiters {
    /// The number of the newest waiter.
    next: u64,
    queue: VecDeque<(u64, Waker)>,
    senders: usize,
    receivers: usize,
}

impl<T> Shared<T> {
    fn wake_all(&self) {
        let queue = std::mem::take(&mut self.waiters.lock().queue);
        for (_, waker) in queue {
            waker.wake();
        }
    }
}

#[derive(Debug)]
pub struct Sender<T> {
    shared: Arc<Shared<T>>,
}

#[derive(Debug)]
pub struct Receiver<T> {
    shared: Arc<Shared<T>>,
    /// The version of the value that this receiver saw last.
    seen: u64,
}

#[derive(Debug)]
pub struct Ref<'a, T>(RwLockReadGuard<'a, (T, u64)>);

impl<T> Deref for Ref<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.0
    }
}

#[must_use]
pub fn channel<T>(value: T) -> (Sender<T>, Receiver<T>) {
    let sender = Sender::new(value);
    let receiver = sender.subscribe();
    (sender, receiver)
}

impl<T> Sender<T> {
    #[must_use]
    pub fn new(value: T) -> Self {
        let waiters = Mutex::new(Waiters { senders: 1, ..Waiters::default() });
        Self { shared: Arc::new(Shared { value: RwLock::new((value, 0)), waiters }) }
    }

    #[must_use]
    pub fn subscribe(&self) -> Receiver<T> {
        Receiver::new(&self.shared, self.shared.value.read().1)
    }

    #[must_use]
    pub fn borrow(&self) -> Ref<'_, T> {
        Ref(self.shared.value.read())
    }

    /// Modifies the value, and wakes all receivers if `change` returns true.
    pub fn send_if_modified(&self, change: impl FnOnce(&mut T) -> bool) -> bool {
        let changed = {
            let mut value = self.shared.value.write();
            let changed = change(&mut value.0);
            value.1 += u64::from(changed);
            changed
        };

        if changed {
            self.shared.wake_all();
        }
        changed
    }

    /// Modifies the value and wakes all receivers.
    pub fn send_modify(&self, change: impl FnOnce(&mut T)) {
        self.send_if_modified(|value| {
            change(value);
            true
        });
    }

    /// Replaces the value and wakes all receivers.
    pub fn send_replace(&self, value: T) -> T {
        let mut value = value;
        self.send_modify(|held| std::mem::swap(held, &mut value));
        value
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.shared.waiters.lock().senders += 1;
        Self { shared: Arc::clone(&self.shared) }
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let mut waiters = self.shared.waiters.lock();
        waiters.senders -= 1;
        if waiters.senders == 0 {
            drop(waiters);
            self.shared.wake_all();
        }
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self::new(&self.shared, self.seen)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.shared.waiters.lock().receivers -= 1;
    }
}

/// Removes a waiter from the queue when it stops waiting.
struct Waiting<'a, T> {
    shared: &'a Shared<T>,
    number: Option<u64>,
}

impl<T> Drop for Waiting<'_, T> {
    fn drop(&mut self) {
        if let Some(number) = self.number {
            self.shared.waiters.lock().queue.retain(|(waiting, _)| *waiting != number);
        }
    }
}

impl<T> Receiver<T> {
    fn new(shared: &Arc<Shared<T>>, seen: u64) -> Self {
        shared.waiters.lock().receivers += 1;
        Self { shared: Arc::clone(shared), seen }
    }

    #[must_use]
    pub fn borrow(&self) -> Ref<'_, T> {
        Ref(self.shared.value.read())
    }

    /// Returns the value and marks it as seen.
    pub fn borrow_and_update(&mut self) -> Ref<'_, T> {
        let value = self.shared.value.read();
        self.seen = value.1;
        Ref(value)
    }

    /// Marks the current value as seen.
    pub fn mark_unchanged(&mut self) {
        self.seen = self.shared.value.read().1;
    }

    /// Waits for a value that has not been seen.
    ///
    /// # Errors
    /// All senders have been dropped.
    pub async fn changed(&mut self) -> Result<(), RecvError> {
        let shared = Arc::clone(&self.shared);
        let mut waiting = Waiting { shared: &shared, number: None };

        std::future::poll_fn(|cx| {
            let version = shared.value.read().1;
            if version != self.seen {
                self.seen = version;
                return Poll::Ready(Ok(()));
            }

            let mut waiters = shared.waiters.lock();
            if waiters.senders == 0 {
                return Poll::Ready(Err(RecvError(())));
            }

            let number = match waiting.number {
                Some(number) => number,
                None => {
                    waiters.next += 1;
                    waiters.next
                }
            };
            waiting.number = Some(number);

            match waiters.queue.iter_mut().find(|(waiting, _)| *waiting == number) {
                Some((_, waker)) => waker.clone_from(cx.waker()),
                None => waiters.queue.push_back((number, cx.waker().clone())),
            }
            Poll::Pending
        })
        .await
    }

    /// Waits until the value satisfies `wanted`.
    ///
    /// # Errors
    /// All senders have been dropped.
    pub async fn wait_for(&mut self, mut wanted: impl FnMut(&T) -> bool) -> Result<Ref<'_, T>, RecvError> {
        loop {
            let found = {
                let value = self.shared.value.read();
                self.seen = value.1;
                wanted(&value.0)
            };

            if found {
                return Ok(Ref(self.shared.value.read()));
            }
            self.changed().await?;
        }
    }
}

/// Offers this channel to openraft as its watch channel.
pub(crate) struct Watch;

impl rt::Watch for Watch {
    type Sender<T: Send + Sync> = Sender<T>;
    type Receiver<T: Send + Sync> = Receiver<T>;
    type Ref<'a, T: Send + 'a> = Ref<'a, T>;

    fn channel<T: Send + Sync>(value: T) -> (Sender<T>, Receiver<T>) {
        channel(value)
    }
}

impl<T: Send + Sync> rt::WatchSender<Watch, T> for Sender<T> {
    fn send(&self, value: T) -> Result<(), rt::SendError<T>> {
        if self.shared.waiters.lock().receivers == 0 {
            return Err(rt::SendError(value));
        }

        self.send_replace(value);
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, change: F) -> bool {
        self.send_if_modified(change)
    }

    fn borrow_watched(&self) -> Ref<'_, T> {
        self.borrow()
    }

    fn subscribe(&self) -> Receiver<T> {
        self.subscribe()
    }
}

impl<T: Send + Sync> rt::WatchReceiver<Watch, T> for Receiver<T> {
    async fn changed(&mut self) -> Result<(), rt::RecvError> {
        self.changed().await.map_err(|_| rt::RecvError(()))
    }

    fn borrow_watched(&self) -> Ref<'_, T> {
        self.borrow()
    }

    fn borrow_and_update(&mut self) -> Ref<'_, T> {
        self.borrow_and_update()
    }
}
