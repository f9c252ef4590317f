//! [`Dials`]: tracks whether a connection to a peer can be opened. An open connection that is slow or busy is no
//! failure here.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::Instant as _;
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;

use super::Link;
use crate::base::types::TypeConfig;

/// Dialling has failed when no attempt succeeds for this long. On a slow link, a few round trips are added.
const FAILS_AFTER: Duration = Duration::from_secs(1);

/// The attempts to open one of the connections to a peer, shared by all clones.
#[derive(Clone, Default)]
pub(crate) struct Dials {
    /// The start of the first attempt since the last success.
    since: Arc<Mutex<Option<openraft::alias::InstantOf<TypeConfig>>>>,
    was_rejected: Arc<AtomicBool>,
}

impl Dials {
    /// Awaits an attempt. An attempt that is dropped counts as failed, but not as rejected.
    pub(crate) async fn attempt<T, E>(&self, dial: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        self.since.lock().get_or_insert_with(TypeConfig::now);
        let result = dial.await;

        self.was_rejected.store(result.is_err(), Ordering::Relaxed);
        if result.is_ok() {
            *self.since.lock() = None;
        }
        result
    }

    /// Whether the last attempt that ran to its end returned an error. Attempts that were dropped do not count.
    pub(crate) fn was_rejected(&self) -> bool {
        self.was_rejected.load(Ordering::Relaxed)
    }

    /// Whether an attempt has begun since the last success.
    pub(crate) fn is_pending(&self) -> bool {
        self.since.lock().is_some()
    }

    pub(crate) fn has_failed(&self, link: &Link) -> bool {
        self.since.lock().is_some_and(|since| since.elapsed() >= link.extend_timeout(FAILS_AFTER))
    }
}
