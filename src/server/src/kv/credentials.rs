//! [`Credentials`] checks the *admin key*, an administrator's credential, of a call to the key-value API. It looks in
//! this replica's own state first, and makes a linearizable read only for an unknown key.
//!
//! The digests of keys that do not expire are cached until any credential changes. A watch invalidates the cache, so it
//! lags the applied state only by the delivery of events.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderMap;
use parking_lot::RwLock;
use quilt_api_types::admin_keys::AdminRole;
use quilt_kube_api::authn::credential::{ADMIN_KEY_HEADER, bearer};
use quilt_kube_api::authn::{AdminKey, Digest, PresentedKeys};
use quilt_proto::KeyPrefix;
use quilt_raft::{Consistency, ReadError, Replica, View};
use tonic::Status;

/// The time limit for a read of this replica's own state. Such a read waits only while the replica catches up after its
/// start.
const LOCAL_READ_TIMEOUT: Duration = Duration::from_millis(100);
const LINEARIZABLE_READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The size of the cache. Operators have only a few keys.
const CACHED_KEYS_MAX: usize = 64;
const WATCH_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The checker with its cache. Clones share the cache.
#[derive(Clone)]
pub(crate) struct Credentials {
    replica: Replica,
    cache: Arc<RwLock<Cache>>,
}

#[derive(Default)]
struct Cache {
    /// Whether the watch on credentials is running. Without it nothing is cached.
    watching: bool,
    /// Counts invalidations, so that the result of a check that began before one is not cached.
    invalidations: u64,
    valid: BTreeSet<Digest>,
}

impl Credentials {
    pub(crate) fn new(replica: Replica) -> Self {
        Self { replica, cache: Arc::default() }
    }

    /// Whether the headers carry an admin key that is known to be valid.
    pub(super) fn is_cached(&self, headers: &HeaderMap) -> bool {
        presented(headers).is_some_and(|key| self.cache.read().valid.contains(&Digest::from_plain(key)))
    }

    /// Fails unless the headers carry a valid admin key. Does not use the cache, but adds the key to it.
    pub(super) async fn check(&self, headers: &HeaderMap) -> Result<(), Status> {
        let Some(key) = presented(headers) else { return Err(unauthenticated()) };
        let invalidations = self.cache.read().invalidations;
        let view = self.replica.read(Consistency::Stale, LOCAL_READ_TIMEOUT).await;
        let view = view.map_err(|_| Status::unavailable("this replica has not caught up yet"))?;

        match authorize(&PresentedKeys::from_text(key, self.replica.cluster_time_ms()), &view)? {
            // Only a key that cannot expire is cached.
            Some(AdminKey { bound: None, .. }) if !quilt_kube_api::authn::console_token::is_one(key) => {}
            Some(_) => return Ok(()),
            None => return self.check_linearizable(headers).await,
        }

        let mut cache = self.cache.write();
        if cache.watching && cache.invalidations == invalidations && cache.valid.len() < CACHED_KEYS_MAX {
            cache.valid.insert(Digest::from_plain(key));
        }
        Ok(())
    }

    /// Checks a key that is not in this replica's own state against the latest state, because the key may have been
    /// created a moment ago.
    async fn check_linearizable(&self, headers: &HeaderMap) -> Result<(), Status> {
        let unavailable = |error: ReadError| Status::unavailable(error.to_string());
        let view =
            self.replica.read(Consistency::Linearizable, LINEARIZABLE_READ_TIMEOUT).await.map_err(unavailable)?;
        let presented = PresentedKeys::for_admin(headers, self.replica.cluster_time_ms());
        authorize(&presented, &view)?.map(drop).ok_or_else(unauthenticated)
    }

    /// Watches the credentials, and clears the cache when one changes. It never returns.
    pub(crate) async fn invalidate_on_change(self) {
        let prefix = KeyPrefix::resource("", "quilt.sh", "credentials").expect("constants without a zero byte");
        loop {
            if let Ok(view) = self.replica.read(Consistency::Stale, LOCAL_READ_TIMEOUT).await {
                let mut changes = self.replica.watch(prefix.clone(), view.revision());
                // From here on every change invalidates the cache. Before, nothing was cached.
                self.cache.write().watching = true;
                while changes.next().await.is_ok() {
                    self.cache.write().invalidate();
                }
            }
            {
                let mut cache = self.cache.write();
                cache.watching = false;
                cache.invalidate();
            }
            tokio::time::sleep(WATCH_RETRY_INTERVAL).await;
        }
    }
}

impl Cache {
    fn invalidate(&mut self) {
        self.invalidations += 1;
        self.valid.clear();
    }
}

/// Returns the admin key, or `None` if it is unknown. A read-only admin key is refused even for reads, because the
/// stored values may be secrets.
fn authorize(presented: &PresentedKeys, view: &View) -> Result<Option<AdminKey>, Status> {
    match presented.authenticate_admin(view).map_err(|error| Status::unavailable(error.to_string()))? {
        Some((key, _)) if key.role == AdminRole::View => Err(Status::permission_denied(AdminKey::READ_ONLY.0)),
        found => Ok(found.map(|(key, _)| key)),
    }
}

fn presented(headers: &HeaderMap) -> Option<&str> {
    let text = headers.get(ADMIN_KEY_HEADER).and_then(|value| value.to_str().ok()).or_else(|| bearer(headers))?;
    Some(text.trim())
}

fn unauthenticated() -> Status {
    Status::unauthenticated("a valid admin key is required: send it as X-Quilt-Admin-Key or as a bearer token")
}
