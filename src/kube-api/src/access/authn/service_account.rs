//! Authentication by service-account tokens. A token is valid as long as its signing key, its service account and the
//! object that it is bound to exist, and the tenant of its cluster is not disabled.
//!
//! *Cluster time* is the clock of the replicated state, which all replicas share.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, OnceLock};

use parking_lot::Mutex;
use quilt_proto::compare::Condition;
use quilt_proto::{Compare, Key, Record, Revision};
use quilt_raft::{ReadError, View};
use quilt_values::phase;
use quilt_values::well_known::SERVICE_ACCOUNT_TOKEN_ID;
use serde_json::Value;

use super::bound::{self, Bound};
use super::credential::{Authenticated, Principal, active_tenant_of};
use super::issuer::Issuer;
use super::jwt::UnverifiedToken;
use super::service_account_claims::{Binding, Claims, Reference, api_audiences, issuer};
use crate::access::identity::{
    AUTHENTICATED, CREDENTIAL_ID, Identity, IdentityKind, Scope, service_account_groups, service_account_user,
};
use crate::store::cache::Cache;
use crate::store::directory::{self, Entry};
use crate::store::{self, Head, NODES, PODS, ResourceKind, SECRETS, SERVICE_ACCOUNTS};

/// A token is accepted for this long after its expiry in cluster time, because a replica only estimates that time.
const LEEWAY_MS: u64 = 5_000;

/// A cache of the tokens whose signature was valid, by their text. It is useful because a client sends the same token
/// with each request. Everything that can change is still checked each time.
static SIGNED: LazyLock<Cache<Arc<str>, Arc<ParsedToken>>> = LazyLock::new(|| Cache::with_max_entries(1_024));

/// A token in a request.
#[derive(Clone, Debug)]
pub(crate) struct ServiceAccountToken {
    parsed: Arc<ParsedToken>,
    /// Cluster time of the request.
    pub(super) now_ms: u64,
}

#[derive(Debug)]
struct ParsedToken {
    text: Arc<str>,
    token: UnverifiedToken,
    /// The claims, which may be forged until the signature is verified.
    claims: Claims,
    /// The public key that has verified the signature.
    signer: OnceLock<Vec<u8>>,
    /// The result of the last check in which the API accepted the token.
    accepted: Mutex<Option<Arc<CachedAcceptance>>>,
}

/// The result of a successful check, which is valid until the token expires or one of `records` changes.
#[derive(Debug)]
struct CachedAcceptance {
    authenticated: Authenticated,
    /// The stored records that the check has read, such as the signing key and the service account, with their
    /// revisions.
    records: Vec<(Key, Revision)>,
    bound: Option<Arc<Bound>>,
}

impl CachedAcceptance {
    /// Returns `None` if a precondition is not about the revision of a record, so that the result cannot be cached.
    fn new(reviewed: &ReviewedToken, cluster: Entry) -> Option<Self> {
        let ReviewedToken { authenticated, bound, .. } = reviewed;
        let record = |compare: &Compare| match compare.condition {
            Some(Condition::ModRevision(at)) => Some((Key::from_bytes(compare.key.clone()).ok()?, Revision::new(at))),
            _ => None,
        };
        let records = authenticated.compares.iter().map(record).chain([Some((cluster.key, cluster.revision))]);

        Some(Self {
            records: records.collect::<Option<_>>()?,
            authenticated: authenticated.clone(),
            bound: bound.clone(),
        })
    }

    /// Whether none of the records has changed in `view`.
    fn holds(&self, view: &View) -> bool {
        let revision_of = |key| Some(Revision::new(read(view, key).ok()??.mod_revision));
        self.records.iter().all(|(key, revision)| revision_of(key) == Some(*revision))
    }
}

/// A valid token.
#[derive(Clone, Debug)]
pub(crate) struct ReviewedToken {
    pub(crate) authenticated: Authenticated,
    /// The audiences that are both in the token and in the caller's list.
    pub(crate) audiences: Vec<String>,
    bound: Option<Arc<Bound>>,
}

impl ServiceAccountToken {
    /// Parses a token without verifying it. Returns `None` if `text` is not a service-account token.
    pub(crate) fn parse(text: &str, now_ms: u64) -> Option<Self> {
        // Only a JWT has dots. Skip the cache for other texts, such as API keys, to avoid taking its lock.
        if text.contains('.')
            && let Some(parsed) = SIGNED.get(text)
        {
            return Some(Self { parsed, now_ms });
        }

        let token = UnverifiedToken::parse(text)?;
        let claims = Claims::parse(&token.unverified_claims()?)?;
        let parsed =
            ParsedToken { text: text.into(), token, claims, signer: OnceLock::new(), accepted: Mutex::default() };
        Some(Self { parsed: Arc::new(parsed), now_ms })
    }

    fn is_signed_by(&self, public_key: &[u8]) -> bool {
        let ParsedToken { text, token, signer, .. } = &*self.parsed;
        if signer.get().is_some_and(|known| known == public_key) {
            return true;
        }

        if !token.is_signed_by(public_key) {
            return false;
        }

        let is_first = signer.set(public_key.to_vec()).is_ok();
        if is_first {
            SIGNED.insert(Arc::clone(text), Arc::clone(&self.parsed));
        }
        true
    }

    /// Returns the cluster that the token claims to belong to. It is valid in no other.
    pub(crate) fn cluster(&self) -> &str {
        &self.parsed.claims.cluster
    }

    /// Checks the token as the credential of a request to the Kubernetes API.
    pub(super) fn authenticate(&self, view: &View, now_secs: u64) -> Result<Option<Authenticated>, ReadError> {
        let accepted = self.parsed.accepted.lock().clone();
        if let Some(accepted) = accepted
            && !self.is_expired(accepted.bound.as_deref(), now_secs)
            && accepted.holds(view)
        {
            return Ok(Some(accepted.authenticated.clone()));
        }

        let Some(reviewed) = self.review_at(view, &api_audiences(&issuer(self.cluster())), now_secs)? else {
            return Ok(None);
        };

        let cluster = directory::find(view, self.cluster())?;
        let accepted = cluster.and_then(|cluster| CachedAcceptance::new(&reviewed, cluster));
        *self.parsed.accepted.lock() = accepted.map(Arc::new);
        Ok(Some(reviewed.authenticated))
    }

    /// Whether the token has expired by wall time or by cluster time. If a short-lived credential has requested the
    /// token, `bound` has the expiry of that credential, which counts too.
    fn is_expired(&self, bound: Option<&Bound>, now_secs: u64) -> bool {
        let printed = [self.parsed.claims.expires_at, bound.map(|bound| bound.expires_at)];
        if printed.into_iter().flatten().any(|end| bound::has_passed(end, now_secs)) {
            return true;
        }

        let ends = [self.parsed.claims.expires_at_ms, bound.map(|bound| bound.expires_at_cluster_ms)];
        ends.into_iter().flatten().any(|end| self.now_ms >= end.saturating_add(LEEWAY_MS))
    }

    /// Checks the token, which must have been issued for at least one of `audiences`.
    ///
    /// # Errors
    /// When `view` cannot be read.
    pub(crate) fn review(&self, view: &View, audiences: &[String]) -> Result<Option<ReviewedToken>, ReadError> {
        self.review_at(view, audiences, view.wall_ms() / 1000)
    }

    fn review_at(&self, view: &View, audiences: &[String], now_secs: u64) -> Result<Option<ReviewedToken>, ReadError> {
        match self.check(view, audiences, now_secs) {
            // The cluster was deleted, and its keys with it.
            Err(ReadError::Dropped) => Ok(None),
            checked => checked,
        }
    }

    fn check(&self, view: &View, audiences: &[String], now_secs: u64) -> Result<Option<ReviewedToken>, ReadError> {
        let Claims { cluster, binding, .. } = &self.parsed.claims;
        let Some(key) = Issuer::service_accounts(cluster).verifying_key(view, self.parsed.token.key_id())? else {
            return Ok(None);
        };
        if self.is_expired(None, now_secs) || !self.is_signed_by(&key.public_key) {
            return Ok(None);
        }

        let own = match &self.parsed.claims.audiences {
            Some(own) if self.parsed.claims.issuer == key.issuer => own.clone(),
            Some(_) => return Ok(None),
            None => api_audiences(&key.issuer),
        };
        let audiences: Vec<String> = audiences.iter().filter(|wanted| own.contains(wanted)).cloned().collect();
        if audiences.is_empty() {
            return Ok(None);
        }

        let Some(tenant) = active_tenant_of(view, cluster)? else { return Ok(None) };
        let account = live_object_guard(view, cluster, SERVICE_ACCOUNTS, &binding.namespace, &binding.serviceaccount)?;
        let (object, bound) = match &binding.secret {
            Some(secret) if self.parsed.claims.audiences.is_none() => {
                let Some((unchanged, secret)) = self.secret_with_token(view, secret)? else { return Ok(None) };
                (Some(vec![unchanged]), Bound::from_secret(&secret))
            }
            _ => (self.bound_object(view)?, self.parsed.claims.bound.clone().map(Arc::new)),
        };

        let guards = bound::guards(bound.as_deref(), view, tenant)?;
        if self.is_expired(bound.as_deref(), now_secs) {
            return Ok(None);
        }
        let (Some(account), Some(object), Some(guards)) = (account, object, guards) else { return Ok(None) };

        let compares = [key.unchanged, account].into_iter().chain(object).chain(guards).collect();
        let principal = Principal::User(Box::new(self.identity(bound.clone())));
        Ok(Some(ReviewedToken { authenticated: Authenticated { principal, compares }, audiences, bound }))
    }

    /// Returns the preconditions that the object to which the token is bound, if any, has not changed. Returns `None`
    /// if the object is gone.
    fn bound_object(&self, view: &View) -> Result<Option<Vec<Compare>>, ReadError> {
        let Claims { cluster, binding, .. } = &self.parsed.claims;
        let guard =
            |resource, namespace: &str, reference| live_object_guard(view, cluster, resource, namespace, reference);
        let unchanged = match binding {
            Binding { pod: Some(pod), .. } => guard(PODS, &binding.namespace, pod)?,
            Binding { secret: Some(secret), .. } => guard(SECRETS, &binding.namespace, secret)?,
            Binding { node: Some(node), .. } => guard(NODES, "", node)?,
            _ => return Ok(Some(Vec::new())),
        };
        Ok(unchanged.map(|unchanged| vec![unchanged]))
    }

    /// Returns the precondition that the Secret still has this token, and the Secret. Returns `None` if it does not
    /// have the token.
    fn secret_with_token(&self, view: &View, secret: &Reference) -> Result<Option<(Compare, Value)>, ReadError> {
        let Claims { cluster, binding, id, .. } = &self.parsed.claims;
        let Some(key) = SECRETS.key(cluster, &binding.namespace, &secret.name) else { return Ok(None) };
        let Some(record) = view.get(&key)? else { return Ok(None) };
        let stored = store::parse(&key, &record)?;
        let has_token = stored.annotation(SERVICE_ACCOUNT_TOKEN_ID) == Some(id) && !stored.is_terminating();
        Ok(has_token.then(|| (Compare::at(&key, Revision::new(record.mod_revision)), stored.value)))
    }

    /// Returns the id of the token, in the form that it has in its user's extra attributes and in the audit event of
    /// its creation.
    pub(crate) fn credential_id(&self) -> String {
        format!("JTI={}", self.parsed.claims.id)
    }

    fn identity(&self, bound: Option<Arc<Bound>>) -> Identity {
        let Claims { cluster, binding, audiences, .. } = &self.parsed.claims;
        let Binding { namespace, serviceaccount, pod, node, .. } = binding;

        let mut extra = BTreeMap::new();
        if audiences.is_some() {
            extra.insert(CREDENTIAL_ID.to_owned(), vec![self.credential_id()]);
        }

        let mut add = |name: &str, value: &str| {
            if !value.is_empty() {
                extra.insert(format!("authentication.kubernetes.io/{name}"), vec![value.to_owned()]);
            }
        };
        for (kind, reference) in [("pod", pod), ("node", node)] {
            if let Some(Reference { name, uid }) = reference {
                add(&format!("{kind}-name"), name);
                add(&format!("{kind}-uid"), uid);
            }
        }

        Identity {
            user: service_account_user(namespace, &serviceaccount.name),
            uid: serviceaccount.uid.clone(),
            groups: service_account_groups(namespace).into_iter().chain([AUTHENTICATED.into()]).collect(),
            extra,
            scope: Scope::Cluster(cluster.clone()),
            kind: IdentityKind::ServiceAccount,
            guards: Vec::new(),
            bound,
        }
    }
}

fn read(view: &View, key: &Key) -> Result<Option<Record>, ReadError> {
    // Pods change all the time, so they are not worth caching.
    if key.parts().resource == PODS.resource { view.get(key) } else { view.get_cached(key) }
}

/// Returns the precondition that an object has not changed. Returns `None` if the object does not exist any more, has
/// another uid, or is being deleted. A Pod that is being deleted counts as live until its containers have ended.
fn live_object_guard(
    view: &View,
    cluster: &str,
    resource: ResourceKind,
    namespace: &str,
    reference: &Reference,
) -> Result<Option<Compare>, ReadError> {
    let Some(key) = resource.key(cluster, namespace, &reference.name) else { return Ok(None) };
    let Some(record) = read(view, &key)? else { return Ok(None) };

    let head = Head::read(&key, &record)?;
    if head.uid != reference.uid {
        return Ok(None);
    }

    let is_gone = head.deletion_timestamp.is_some()
        && (resource != PODS || phase::terminal(store::parse(&key, &record)?.text(&["status", "phase"])).is_some());
    if is_gone {
        return Ok(None);
    }

    Ok(Some(Compare::at(&key, Revision::new(record.mod_revision))))
}
