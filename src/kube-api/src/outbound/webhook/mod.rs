//! Calls the admission and conversion webhooks of users, at the addresses that the operator has allowed.
//!
//! Every call has a deadline, and the number of concurrent calls is limited: for each admission webhook, for the
//! conversion webhooks of each cluster, and for each tenant. So slow webhooks only delay the requests that need them.

mod exchange;
mod target;

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::outbound::Outbound;

pub use crate::outbound::WebhookAllow;
pub(crate) use target::Target;

/// How long a webhook may take, as in upstream.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// The most conversion calls at once for each cluster. Further calls wait.
const CALLS_MAX: usize = 8;
/// The most calls at once for each admission webhook. Further calls wait.
const CALLS_PER_TARGET_MAX: usize = 32;

/// How often a webhook may ask for a later attempt with `Retry-After`, as in upstream.
const RETRIES_MAX: u32 = 10;

/// The semaphores that limit the calls under way, by cluster or by webhook.
#[derive(Debug, Default)]
pub(crate) struct Webhooks {
    by_cluster: Mutex<HashMap<String, Weak<Semaphore>>>,
}

/// A permit to make one call at a time.
pub(crate) struct Slot<'a> {
    outbound: &'a Outbound,
    cluster: &'a str,
    _permit: OwnedSemaphorePermit,
}

impl Webhooks {
    fn find_semaphore(&self, cluster: &str, max: usize) -> Arc<Semaphore> {
        let mut by_cluster = self.by_cluster.lock();
        if let Some(calls) = by_cluster.get(cluster).and_then(Weak::upgrade) {
            return calls;
        }

        by_cluster.retain(|_, calls| calls.strong_count() > 0);
        let calls = Arc::new(Semaphore::new(max));
        by_cluster.insert(cluster.to_owned(), Arc::downgrade(&calls));
        calls
    }
}

impl<'a> Slot<'a> {
    /// Waits until fewer than [`CALLS_MAX`] calls for this cluster are under way.
    pub(crate) async fn wait(outbound: &'a Outbound, cluster: &'a str, until: Instant) -> Result<Self, String> {
        let permit =
            tokio::time::timeout_at(until, outbound.webhooks.find_semaphore(cluster, CALLS_MAX).acquire_owned()).await;
        let permit = permit.ok().and_then(Result::ok);
        let permit = permit.ok_or_else(|| format!("{CALLS_MAX} other webhook calls of this cluster took too long"))?;
        Ok(Self { outbound, cluster, _permit: permit })
    }

    /// Waits until fewer than [`CALLS_PER_TARGET_MAX`] calls of this webhook are under way. Calls of other webhooks do
    /// not count.
    pub(crate) async fn wait_for(
        outbound: &'a Outbound,
        cluster: &'a str,
        target: &Target,
        until: Instant,
    ) -> Result<Self, String> {
        let calls = outbound.webhooks.find_semaphore(&format!("{cluster} {}", target.url()), CALLS_PER_TARGET_MAX);
        let permit = tokio::time::timeout_at(until, calls.acquire_owned()).await.ok().and_then(Result::ok);
        let permit =
            permit.ok_or_else(|| format!("{CALLS_PER_TARGET_MAX} other calls of this webhook took too long"))?;
        Ok(Self { outbound, cluster, _permit: permit })
    }

    /// Sends a JSON document, and returns the body of the response.
    pub(crate) async fn call(&self, target: &Target, body: Vec<u8>, until: Instant) -> Result<Vec<u8>, String> {
        let holder = self.outbound.store.replica.find_holder(self.cluster);
        let claim = self.outbound.pools.webhook_calls.take_until(&holder, 1, tokio::time::sleep_until(until)).await;
        let _claim = claim.map_err(|full| full.to_string())?;

        let body: Bytes = body.into();
        let attempts = async {
            let mut retries = 0;
            loop {
                match exchange::post(self.outbound, self.cluster, target, &body).await? {
                    exchange::Answer::Body(body) => return Ok(body),
                    exchange::Answer::Later { wait, .. } if retries < RETRIES_MAX => tokio::time::sleep(wait).await,
                    exchange::Answer::Later { why, .. } => return Err(why),
                }
                retries += 1;
            }
        };

        let outcome = tokio::time::timeout_at(until, attempts).await;
        let outcome = outcome.unwrap_or_else(|_| Err("context deadline exceeded".to_owned()));
        outcome.map_err(|why| format!("Post \"{}\": {why}", target.url()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The limit is for each cluster, and clusters without calls take no memory.
    #[test]
    fn calls_are_limited_by_cluster() {
        let calls = Webhooks::default();
        let a = calls.find_semaphore("a", 8);
        let b = calls.find_semaphore("b", 8);

        let _all = Arc::clone(&a).try_acquire_many_owned(8).expect("free");
        assert!(calls.find_semaphore("a", 8).try_acquire().is_err());
        assert!(b.try_acquire().is_ok());

        drop((a, b));
        assert!(calls.find_semaphore("a", 8).try_acquire().is_err(), "a call is under way");
        drop(calls.find_semaphore("c", 8));
        assert_eq!(calls.by_cluster.lock().len(), 2);
    }
}
