//! Calls webhooks of users, wherever [`crate::outbound`] may connect to.
//!
//! Every call has a deadline, and each cluster and each tenant a maximum number of calls at once, so that slow webhooks
//! only delay requests that need them.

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

/// How long a webhook may take, as upstream.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// Conversions at once for each cluster, and calls at once for each admission webhook. Further ones wait.
const CALLS_MAX: usize = 8;
const OF_TARGET_MAX: usize = 32;

/// How often a webhook may ask for a later attempt with `Retry-After`, as upstream.
const RETRIES_MAX: u32 = 10;

/// The calls under way.
#[derive(Debug, Default)]
pub(crate) struct Webhooks {
    by_cluster: Mutex<HashMap<String, Weak<Semaphore>>>,
}

/// Permission for one call at a time.
pub(crate) struct Slot<'a> {
    outbound: &'a Outbound,
    cluster: &'a str,
    _permit: OwnedSemaphorePermit,
}

impl Webhooks {
    fn of(&self, cluster: &str, max: usize) -> Arc<Semaphore> {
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
        let permit = tokio::time::timeout_at(until, outbound.webhooks.of(cluster, CALLS_MAX).acquire_owned()).await;
        let permit = permit.ok().and_then(Result::ok);
        let permit = permit.ok_or_else(|| format!("{CALLS_MAX} other webhook calls of this cluster took too long"))?;
        Ok(Self { outbound, cluster, _permit: permit })
    }

    /// Waits until fewer than [`OF_TARGET_MAX`] calls of this webhook are under way. Other webhooks do not count.
    pub(crate) async fn wait_for(
        outbound: &'a Outbound,
        cluster: &'a str,
        target: &Target,
        until: Instant,
    ) -> Result<Self, String> {
        let calls = outbound.webhooks.of(&format!("{cluster} {}", target.url()), OF_TARGET_MAX);
        let permit = tokio::time::timeout_at(until, calls.acquire_owned()).await.ok().and_then(Result::ok);
        let permit = permit.ok_or_else(|| format!("{OF_TARGET_MAX} other calls of this webhook took too long"))?;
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
        let a = calls.of("a", 8);
        let b = calls.of("b", 8);
        let _all = Arc::clone(&a).try_acquire_many_owned(8).expect("free");
        assert!(calls.of("a", 8).try_acquire().is_err());
        assert!(b.try_acquire().is_ok());
        drop((a, b));
        assert!(calls.of("a", 8).try_acquire().is_err(), "a call is under way");
        drop(calls.of("c", 8));
        assert_eq!(calls.by_cluster.lock().len(), 2);
    }
}
