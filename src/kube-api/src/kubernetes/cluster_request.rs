//! [`ClusterRequest`]: one request on a path of the Kubernetes API, for objects or for a document such as discovery or
//! OpenAPI, with the methods by which it reads the replicated state.
//!
//! A *view* is a consistent snapshot of the state. A replica's own view may lag behind the leader; a linearizable view
//! does not.

use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::HeaderMap;
use hyper::upgrade::OnUpgrade;
use quilt_objects::kinds::Kind;
use quilt_proto::Key;
use quilt_raft::{Consistency, ReadError, View};
use quilt_values::status::Status;

use super::request::KubeRequest;
use crate::access::authz::{self, Attributes};
use crate::access::earlier_namespace::find_later_creation;
use crate::access::identity::Identity;
use crate::access::limits::QueuePlace;
use crate::access::{Authorized, ClusterPath, Credentials, authorize};
use crate::http::negotiate::{PatchType, patch_type};
use crate::http::problem::{Problem, Refusal};
use crate::http::query::{Query, ReadAt};
use crate::kubernetes::context::Api;
use crate::store::cluster_kinds::DefinitionVersion;
use crate::write::admission::reviews::InProgress;
use crate::write::object_key;

const BODY_BYTES_MAX: usize = 3 << 20;

/// How long a read of a newer resourceVersion waits for this replica to catch up, and how long discovery waits for a
/// leader.
const CATCH_UP: Duration = Duration::from_secs(3);

#[derive(Clone)]
pub(crate) struct ClusterRequest {
    pub(crate) api: Arc<Api>,
    pub(crate) cluster: ClusterPath,
    /// The CRD of the kind that the path names. `None` for built-in kinds, and for other paths.
    pub(crate) definition: Option<DefinitionVersion>,
    /// Empty if the path names no namespace.
    pub(crate) namespace: String,
    /// Empty if the path names no object.
    pub(crate) name: String,
    pub(crate) query: Query,
    pub(crate) headers: HeaderMap,
    /// Whether the answer is sent as protobuf. If so, the `Accept` in `headers` was rewritten to ask for JSON, and the
    /// JSON answer is converted afterwards.
    pub(crate) wants_protobuf: bool,
    pub(crate) credentials: Credentials,
    /// The verb, resource and name that authorization decides on.
    pub(crate) attributes: Arc<Attributes>,
    /// The sender and the cluster, once the request has been authorized. A write can rely on this authorization even if
    /// it was decided on an old view, because the write's transaction requires that the credential has not changed.
    pub(crate) authorized: Option<Arc<Authorized>>,
    /// How long the request may wait for the Raft leader, or for this replica to catch up.
    pub(crate) deadline: Duration,
    /// The connection, if the client asks to upgrade it to another protocol.
    pub(crate) upgrade: Option<OnUpgrade>,
    pub(crate) in_progress: Weak<InProgress>,
    /// Where a list or a watch waits for more seats, if it turns out to be long.
    pub(crate) place: Option<Box<QueuePlace>>,
}

impl ClusterRequest {
    /// Turns this into a request for objects of `kind`.
    pub(crate) const fn with_kind(self, kind: Arc<Kind>) -> KubeRequest {
        KubeRequest { common: self, kind }
    }

    pub(crate) fn authorize(&self, view: &View) -> Result<Authorized, Problem> {
        authorize(&self.api.writer.authorizer, view, &self.credentials, &self.cluster, &self.attributes)
    }

    /// Checks that the CRD of a custom kind has not changed since the request found it.
    pub(super) fn check_definition(&self, view: &View) -> Result<(), Problem> {
        self.definition.as_ref().map_or(Ok(()), |definition| definition.check(view))
    }

    /// Whether the CRD of a custom kind is unchanged in the latest state.
    pub(crate) async fn has_current_kind(&self) -> Result<bool, Problem> {
        let view = self.linearizable_view().await?;
        Ok(self.check_definition(&view).is_ok())
    }

    /// Whether the request is a server-side apply.
    pub(crate) fn is_apply(&self) -> bool {
        self.attributes.verb == "patch" && patch_type(&self.headers) == Ok(PatchType::Apply)
    }

    /// Returns the key of an object of any kind in this request's cluster.
    pub(crate) fn key_of(&self, kind: &Kind, namespace: &str, name: &str) -> Result<Key, Problem> {
        object_key(self.cluster.id.as_str(), kind, namespace, name)
    }

    async fn stale_view(&self) -> Result<View, Problem> {
        Ok(self.api.replica.read(Consistency::Stale, self.deadline).await?)
    }

    pub(crate) async fn linearizable_view(&self) -> Result<View, Problem> {
        Ok(self.api.replica.read(Consistency::Linearizable, self.deadline).await?)
    }

    /// Returns a view at `version` or newer. Waits briefly for this replica to get there.
    async fn view_not_older_than(&self, version: u64) -> Result<View, Problem> {
        let wait = self.deadline.min(CATCH_UP);
        match self.api.replica.read(Consistency::AtLeast(version.into()), wait).await {
            Ok(view) => Ok(view),
            Err(ReadError::Ahead { current }) => Err(Problem::version_ahead(version, current.get())),
            Err(error) => Err(error.into()),
        }
    }

    /// Authorizes the request and returns the latest state, or this replica's own state while there is no leader.
    pub(crate) async fn newest_view(&self) -> Result<View, Problem> {
        match self.api.replica.read(Consistency::Linearizable, self.deadline.min(CATCH_UP)).await {
            Ok(view) => {
                self.authorize(&view)?;
                Ok(view)
            }
            Err(ReadError::NoLeader) => self.view(ReadAt::Any).await,
            Err(error) => Err(error.into()),
        }
    }

    /// Authorizes the request, and returns the view that `at` asks for.
    pub(crate) async fn view(&self, at: ReadAt) -> Result<View, Problem> {
        Ok(self.authorized_view(at).await?.0)
    }

    /// Returns the view that `at` asks for, and the authorized client. If the request would be refused because of the
    /// contents of a view that may lag, it is checked again on a linearizable view.
    pub(crate) async fn authorized_view(&self, at: ReadAt) -> Result<(View, Authorized), Problem> {
        let view = match at {
            ReadAt::Latest => self.linearizable_view().await?,
            ReadAt::Any => self.stale_view().await?,
            ReadAt::NotOlderThan(version) | ReadAt::Exact(version) => self.view_not_older_than(version).await?,
        };

        let check = |view: &View| {
            let authorized = self.authorize(view)?;
            // A read that accepts any state skips the check of the CRD: the kind was found in some state of this
            // replica, which is good enough for such a read.
            if at != ReadAt::Any {
                self.check_definition(view)?;
            }
            Ok::<_, Problem>(authorized)
        };

        let (authorized, view) = match check(&view) {
            Ok(authorized) => (authorized, view),
            Err(refusal) if at == ReadAt::Latest || !refusal.rests_on_state() => return Err(refusal),
            Err(_) => {
                let latest = self.linearizable_view().await?;
                (check(&latest)?, latest)
            }
        };

        let ReadAt::Exact(version) = at else { return Ok((view, authorized)) };
        // A read at an earlier revision is authorized with the current permissions. If the namespace has been deleted
        // and created again since that revision, the new namespace's roles do not cover the old one's objects, so the
        // client needs the permission in all namespaces.
        let Authorized { identity, cluster } = &authorized;
        if let Some(created) = find_later_creation(&view, &cluster.id, &self.attributes.namespace, version.into())? {
            let everywhere = Attributes { namespace: String::new(), ..Attributes::clone(&self.attributes) };
            if authz::allows(&self.api.writer.authorizer, &view, cluster, identity, &everywhere)?.is_none() {
                return Err(Status::too_old(version, created.get()).into());
            }
        }

        Ok((view.at(version.into())?, authorized))
    }

    /// Refuses the request with `problem`. If the request is not authorized, it gets that error instead.
    pub(crate) async fn refuse<T>(&self, problem: Problem) -> Result<T, Problem> {
        self.view(ReadAt::Any).await?;
        Err(problem)
    }

    pub(crate) async fn read_body(&self, body: Body) -> Result<Bytes, Problem> {
        Ok(self.api.read_body(body, BODY_BYTES_MAX).await?)
    }

    /// Returns the name under which the history of changes records the sender, who acts as `identity`.
    pub(crate) fn author(&self, view: &View, identity: &Identity) -> Result<String, Problem> {
        if !self.credentials.is_impersonating() {
            return Ok(identity.author());
        }

        let sender = self.credentials.identify(view)?.ok_or_else(Problem::unauthorized)?;
        Ok(format!("{} as {}", sender.author(), identity.author()))
    }
}
