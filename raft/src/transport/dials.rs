//! [`Dials`]: whether a connection to a peer can be opened. One that is slow or busy is no failure here.

use std::sync::Arc;
use std::time::Duration;

use openraft::Instant as _;
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;

use crate::types::TypeConfig;

/// Dialling has failed when no attempt succeeds for this long. It is the time limit of one attempt.
const FAILS_AFTER: Duration = Duration::from_secs(1);

/// The attempts to open one of the connections to a peer, shared by all clones.
#[derive(Clone, Default)]
pub(super) struct Dials {
    /// The start of the first attempt since the last success.
    since: Arc<Mutex<Option<openraft::alias::InstantOf<TypeConfig>>>>,
}

impl Dials {
    /// Awaits an attempt. If it is dropped, it counts as failed.
    pub(super) async fn attempt<T, E>(&self, dial: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        self.since.lock().get_or_insert_with(TypeConfig::now);
        dial.await.inspect(|_| *self.since.lock() = None)
    }

    /// Whether an attempt has begun since the last success.
    pub(super) fn is_pending(&self) -> bool {
        self.since.lock().is_some()
    }

    pub(super) fn has_failed(&self) -> bool {
        self.since.lock().is_some_and(|since| since.elapsed() >= FAILS_AFTER)
    }
}
