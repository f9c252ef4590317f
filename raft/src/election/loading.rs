//! [`Loading`]: whether this replica is still loading the indexes of the controllers and the scheduler after its start.
//!
//! Such a replica serves clients and votes as usual, but as leader it could not act for seconds. So it lets other
//! voters start an election first (decision 92 in `docs/decisions`).

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Counts the [`LoadingGuard`]s of a replica. Clones share the count.
#[derive(Clone, Debug, Default)]
pub struct Loading(Arc<AtomicUsize>);

/// The replica counts as loading until this is dropped.
#[derive(Debug)]
#[must_use]
pub struct LoadingGuard(Loading);

impl Loading {
    pub fn begin(&self) -> LoadingGuard {
        self.0.fetch_add(1, Ordering::SeqCst);
        LoadingGuard(self.clone())
    }

    #[must_use]
    pub fn is_loading(&self) -> bool {
        self.0.load(Ordering::SeqCst) > 0
    }
}

impl Drop for LoadingGuard {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::SeqCst);
    }
}
