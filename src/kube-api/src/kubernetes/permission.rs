//! [`lost`]: notices when a client loses the permission for a long request, such as a watch or an `exec`.
//!
//! By default a watch lasts for up to an hour, and meanwhile its credential can be revoked or expire, and its roles can
//! change.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::HeaderMap;
use quilt_proto::{Compare, Key, KeyPrefix, Revision};
use quilt_raft::Replica;

use crate::access::Authorized;
use crate::access::authn::credential::bearer;
use crate::access::authn::external;
use crate::http::problem::Problem;
use crate::http::query::ReadAt;
use crate::kubernetes::cluster_request::ClusterRequest;

/// How often the permission is checked even if none of the stored credentials, roles and bindings that grant it has
/// changed. This is needed because credentials also expire.
const CHECK_EVERY: Duration = Duration::from_secs(30);
/// The interval that replaces `CHECK_EVERY` when the credential is about to expire. It is also the pause after a check
/// that could not be completed.
const SOON: Duration = Duration::from_secs(1);

/// Waits until the client may no longer send `request`, and returns the refusal. `authorized` is the result of its
/// authorization at the revision `at`.
pub(crate) async fn lost(request: ClusterRequest, authorized: Authorized, mut at: Revision) -> Problem {
    let reviewed_token = if request.credentials.is_reviewed() { bearer(&request.headers) } else { None };
    let ends_at = reviewed_token.and_then(external::ends_at);

    // The request is kept for a long time, so the parts that authorization does not need are dropped.
    let mut request =
        ClusterRequest { headers: HeaderMap::new(), authorized: None, upgrade: None, place: None, ..request };
    let mut guards = authorized.identity.guards;

    loop {
        let pause = if is_valid_after(&request, ends_at, CHECK_EVERY) { CHECK_EVERY } else { SOON };
        let changed = first_change(&request.api.replica, &guards, at);
        let _is_changed = tokio::time::timeout(pause, changed).await;

        if !is_valid_after(&request, ends_at, Duration::ZERO) {
            return Problem::unauthorized();
        }

        request.credentials = request.credentials.clone().now(&request.api.replica);
        match Box::pin(request.authorized_view(ReadAt::Any)).await {
            Ok((view, authorized)) => {
                at = view.revision();
                guards = authorized.identity.guards;
            }
            Err(refusal) if matches!(refusal.code(), 401 | 403 | 404) => return refusal,
            // The permission could not be checked, as when there is no leader. Let the client continue, and check
            // again.
            Err(_) => tokio::time::sleep(SOON).await,
        }
    }
}

/// Whether the credential will still be valid after `time`, as far as this replica knows. `ends_at` is the expiry of a
/// token from an external service, in Unix seconds.
fn is_valid_after(request: &ClusterRequest, ends_at: Option<u64>, time: Duration) -> bool {
    let replica = &request.api.replica;
    if ends_at.is_some_and(|end| end <= replica.wall_ms() / 1000 + time.as_secs()) {
        return false;
    }

    let credentials = request.credentials.clone().after(&request.api.replica, time);
    !matches!(credentials.identify(&replica.own_view()), Ok(None))
}

/// Completes when one of the records that a permission depends on is written after the revision `at`. `guards` has the
/// keys of those records.
async fn first_change(replica: &Replica, guards: &[Compare], at: Revision) {
    let keys = guards.iter().filter_map(|guard| Key::from_bytes(guard.key.clone()).ok());
    let changes = keys.map(|key| {
        let mut changes = replica.watch(KeyPrefix::exact(&key), at);
        // A failed watch completes this future too, so that the caller checks the permission.
        async move { changes.next().await.is_ok() }
    });

    if changes.collect::<FuturesUnordered<_>>().next().await.is_none() {
        std::future::pending::<()>().await;
    }
}
