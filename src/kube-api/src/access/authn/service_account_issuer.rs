//! [`TokenIssuer`]: issues the tokens of one cluster's service accounts: on request, for Pods and for Secrets.

use quilt_proto::{Compare, Op};
use quilt_raft::{ReadError, View};

use super::bound::Bound;
use super::issuer::{Issuer, Signer};
use super::service_account_claims::{Binding, NewToken, Reference, api_audiences, issuer, sign_stored};
use crate::http::problem::Problem;
use crate::store::Store;
use crate::store::commit::WritePlan;
use crate::store::{NODES, StoredObject};

/// The longest validity of a token. A longer request is shortened to it.
pub const TTL_SECS_MAX: u64 = 365 * 24 * 60 * 60;
/// The validity that Pods ask for by default, as in upstream.
///
/// A program in a Pod might never read its token again. So a Pod's token for the API with this validity is really valid
/// for [`TTL_SECS_MAX`], unless a short-lived credential has requested it. Only the claim `warnafter` says when the
/// token should have been renewed.
pub(crate) const POD_TTL_SECS: u64 = 3607;

pub struct TokenIssuer<'a> {
    store: &'a Store,
    cluster: &'a str,
    signer: Signer,
    bound: Option<&'a Bound>,
}

impl<'a> TokenIssuer<'a> {
    pub fn new(store: &'a Store, view: &View, cluster: &'a str) -> Result<Self, Problem> {
        let created_at = store.replica.wall_ms() / 1000;
        let issuers = Issuer::service_accounts(cluster);
        let signer = issuers.signer(view, &store.root_key, &issuer(cluster), created_at)?;
        Ok(Self { store, cluster, signer, bound: None })
    }

    /// Ties the tokens to the short-lived credential that requests them, whose limits are in `bound`. The tokens are
    /// then revoked with that credential, and are never valid for longer than was asked.
    pub(crate) const fn within(mut self, bound: Option<&'a Bound>) -> Self {
        self.bound = bound;
        self
    }

    /// Issues a token for `audiences`, or for the API if there are none.
    pub fn issue(&self, audiences: &[String], ttl_secs: u64, mut binding: Binding) -> Result<String, Problem> {
        let own = api_audiences(&self.signer.issuer);
        let audiences = if audiences.is_empty() { own.get(..1).unwrap_or_default() } else { audiences };

        let wall_ms = self.store.replica.wall_ms();
        let is_extended = binding.pod.is_some()
            && self.bound.is_none()
            && ttl_secs == POD_TTL_SECS
            && audiences.iter().all(|wanted| own.contains(wanted));
        if is_extended {
            binding.warnafter = Some(wall_ms / 1000 + ttl_secs);
        }

        let token = NewToken {
            cluster: self.cluster,
            audiences,
            binding,
            ttl_secs: if is_extended { TTL_SECS_MAX } else { ttl_secs },
            wall_ms,
            cluster_ms: self.store.replica.cluster_time_ms(),
            bound: self.bound,
        };
        token.sign(&self.signer).map_err(|error| Problem::internal(&error.to_string()))
    }

    /// Returns the audiences of the API. The first is the default audience of tokens.
    pub(crate) fn api_audiences(&self) -> Vec<String> {
        api_audiences(&self.signer.issuer)
    }

    /// Issues a token that is stored in a Secret and does not expire. Returns the token with its id.
    pub(crate) fn issue_stored(
        &self,
        namespace: &str,
        secret: &str,
        account: Reference,
    ) -> Result<(String, String), Problem> {
        sign_stored(&self.signer, self.cluster, namespace, secret, account)
            .map_err(|error| Problem::internal(&error.to_string()))
    }

    /// Returns a write that stores the signing key if it is new, and otherwise changes nothing. `answer` is its result.
    pub fn plan<T>(self, answer: T) -> WritePlan<T> {
        let (compares, ops) = self.claims();
        if ops.is_empty() { WritePlan::Unchanged(answer) } else { WritePlan::commit(compares, ops, answer) }
    }

    /// Returns the preconditions and operations that store the signing key if it is new. A transaction that stores a
    /// token must include them.
    pub(crate) fn claims(self) -> (Vec<Compare>, Vec<Op>) {
        if self.signer.ops.is_empty() { (Vec::new(), Vec::new()) } else { (self.signer.compares, self.signer.ops) }
    }
}

impl Reference {
    pub(crate) fn to(object: &StoredObject) -> Self {
        Self { name: object.name().to_owned(), uid: object.uid().to_owned() }
    }
}

impl Binding {
    pub fn to_account(account: &StoredObject) -> Self {
        Self { namespace: account.namespace().to_owned(), serviceaccount: Reference::to(account), ..Self::default() }
    }

    /// Binds the token to a Pod. The Pod's node is in the token too, so that services can see where a request comes
    /// from.
    pub fn and_pod(self, view: &View, cluster: &str, pod: &StoredObject) -> Result<Self, ReadError> {
        let name = pod.text(&["spec", "nodeName"]);
        let node = if name.is_empty() {
            None
        } else if let Some(node) = NODES.get(view, cluster, "", name)? {
            Some(Reference::to(&node))
        } else {
            Some(Reference { name: name.to_owned(), uid: String::new() })
        };

        Ok(Self { pod: Some(Reference::to(pod)), node, ..self })
    }
}
