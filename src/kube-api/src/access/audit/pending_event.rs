//! [`PendingEvent`]: collects the facts for the audit event of one request while the request is served. When the last
//! clone is dropped, the request is over and its event is recorded, even if the client has gone.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::task::Poll;

use axum::body::Body;
use axum::extract::ConnectInfo;
use bytes::Bytes;
use http::header::USER_AGENT;
use http::{Request, Response};
use parking_lot::Mutex;
use quilt_objects::kinds::Kind;
use quilt_raft::Replica;
use quilt_values::field;
use serde_json::{Map, Value};

use super::event::{BodyContent, DECISION, Event, FORBID, REASON, RequestFacts, SentObject, User};
use super::policy::{Action, Decision, Level, ObjectReference, Stage};
use super::{Audit, redact};
use crate::access;
use crate::access::authn::{PresentedKeys, Principal};
use crate::access::authz::{self, Attributes};
use crate::access::identity::{Identity, NODES};
use crate::http::observed_body::{ObservedBody, Observer, Polled};
use crate::http::query::Query;
use crate::http::route::{self, Route, Target};

/// The longest response body that is recorded.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// The longest response body that is kept only to record its status.
const STATUS_BYTES_MAX: usize = 64 << 10;

/// Webhooks and admission policies add no annotations beyond this number.
const ANNOTATIONS_MAX: usize = 64;

/// A handle to the audit event of a request. It is cheap to clone, and empty unless requests are audited.
#[derive(Clone, Default)]
pub struct PendingEvent(Option<Arc<Recording>>);

impl fmt::Debug for PendingEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PendingEvent")
    }
}

struct Recording {
    replica: Replica,
    audit: Arc<Audit>,
    line: Arc<RequestFacts>,
    /// The sender, and the policy's decision for it. It is set by the first authentication of the request, so the event
    /// names the sender even if its credential is revoked while the request runs.
    sender: OnceLock<(User, Decision)>,
    found: Mutex<Findings>,
}

/// The facts that become known while the request is served.
#[derive(Clone, Default)]
struct Findings {
    impersonated: Option<User>,
    cluster: Option<String>,
    kind: Option<Arc<Kind>>,
    code: Option<u16>,
    request: Option<BodyContent>,
    sent: Option<SentObject>,
    has_secret: bool,
    response: Option<BodyContent>,
    annotations: BTreeMap<Cow<'static, str>, String>,
}

impl PendingEvent {
    /// Begins the audit event of `request`, and puts it into the request's extensions.
    pub fn begin(audit: Option<&Arc<Audit>>, replica: &Replica, request: &mut Request<Body>, audit_id: &str) -> Self {
        let Some(audit) = audit.cloned() else { return Self(None) };

        let source = request.extensions().get::<ConnectInfo<SocketAddr>>().map(|ConnectInfo(peer)| peer.ip());
        let (action, cluster) = parse_action(request);
        let line = RequestFacts {
            audit_id: audit_id.to_owned(),
            uri: request.uri().path_and_query().map_or("/", |uri| uri.as_str()).to_owned(),
            source,
            user_agent: request.headers().get(USER_AGENT).map(|text| String::from_utf8_lossy(text.as_bytes()).into()),
            action,
            cluster,
            received_ms: replica.wall_ms(),
        };

        let entry = Recording {
            replica: replica.clone(),
            audit,
            line: Arc::new(line),
            sender: OnceLock::new(),
            found: Mutex::default(),
        };
        let audit_event = Self(Some(Arc::new(entry)));
        request.extensions_mut().insert(audit_event.clone());

        // The handlers under `/api/admin/` do not record an identity themselves, so their sender is authenticated here.
        if request.uri().path().starts_with("/api/admin/")
            && let Ok(Some(operator)) = PresentedKeys::for_admin(request.headers(), replica.cluster_time_ms())
                .authenticate(&replica.own_view(), |principal| matches!(principal, Principal::Admin(_)))
        {
            let identity = access::identity(operator.principal, Vec::new());
            audit_event.sent_by(&identity);
            // An operator's key with the read-only role `view` is not recorded as allowed here, because the handler of
            // the route decides whether that role suffices.
            if identity.is_in(access::identity::MASTERS) {
                audit_event.allowed(String::new);
            }
        }

        audit_event
    }

    /// Returns the audit event of a request from its extensions, where the server has put it.
    pub fn from_extensions(extensions: &http::Extensions) -> Self {
        extensions.get().cloned().unwrap_or_default()
    }

    pub const fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// Records who has sent the request.
    pub fn sent_by(&self, identity: &Identity) {
        self.sent(|| User::from_identity(identity));
    }

    /// Records that the agent of a node has sent the request.
    pub fn sent_by_node(&self, node: &str) {
        self.sent(|| User::named(&format!("quilt:node:{node}"), NODES));
        self.allowed(String::new);
    }

    fn sent(&self, user: impl FnOnce() -> User) {
        let Some(entry) = &self.0 else { return };
        if entry.sender.get().is_some() {
            return;
        }

        let user = user();
        let decision = entry.audit.decide(Some((&user.name, &user.groups)), &entry.line.action);
        let is_recorded = decision.records(Stage::RequestReceived);

        let is_first = entry.sender.set((user, decision)).is_ok();
        if is_first && is_recorded {
            entry.record(Stage::RequestReceived, Findings::default());
        }
    }

    /// Records the user that the sender impersonates.
    pub(crate) fn impersonates(&self, identity: &Identity) {
        if let Some(entry) = &self.0 {
            entry.found.lock().impersonated = Some(User::from_identity(identity));
        }
    }

    /// Records the cluster, which the path need not name, and the kind of the objects in the bodies. The kind decides
    /// which of their fields are secret.
    pub fn about(&self, cluster: &str, kind: &Arc<Kind>) {
        if let Some(entry) = &self.0 {
            let mut found = entry.found.lock();
            found.cluster = Some(cluster.to_owned());
            found.kind = Some(Arc::clone(kind));
        }
    }

    /// Adds an annotation to the event. It replaces an annotation with the same key, because a write that conflicts
    /// with another write is computed again and then adds its annotations again.
    pub fn annotate(&self, key: &'static str, value: &str) {
        if let Some(entry) = &self.0 {
            entry.found.lock().annotations.insert(key.into(), value.to_owned());
        }
    }

    /// Adds an annotation of a webhook or an admission policy.
    ///
    /// An existing annotation with the same key is not replaced, so that a tenant's webhook or policy cannot forge the
    /// annotations that this server sets.
    pub fn annotate_once(&self, key: String, value: String) {
        if let Some(entry) = &self.0 {
            let annotations = &mut entry.found.lock().annotations;
            if annotations.len() < ANNOTATIONS_MAX {
                annotations.entry(key.into()).or_insert(value);
            }
        }
    }

    /// Records that the request is authorized, and why.
    pub fn allowed(&self, reason: impl FnOnce() -> String) {
        self.decided("allow", reason);
    }

    pub fn forbidden(&self) {
        self.decided(FORBID, String::new);
    }

    /// Records a decision of authorization. The last decision before the response counts: a refused request is checked
    /// again on a newer view of the state, and a watch is authorized repeatedly.
    fn decided(&self, decision: &str, reason: impl FnOnce() -> String) {
        let Some(entry) = &self.0 else { return };
        if self.level() == Level::None {
            return;
        }

        let mut found = entry.found.lock();
        if found.code.is_none() {
            found.annotations.extend([(DECISION.into(), decision.to_owned()), (REASON.into(), reason())]);
        }
    }

    /// Records that the body is an object of the expected kind, and the object's name, uid and version.
    pub(crate) fn decoded(&self, object: &Value) {
        if let Some(entry) = &self.0 {
            let text = |field| field::text_or_empty(object, &["metadata", field]).to_owned();
            let sent = SentObject { name: text("name"), uid: text("uid"), resource_version: text("resourceVersion") };
            entry.found.lock().sent = Some(sent);
        }
    }

    fn level(&self) -> Level {
        self.0.as_ref().and_then(|entry| entry.sender.get()).map_or(Level::None, |(_, decision)| decision.level)
    }

    /// Keeps the body of a request on the Kubernetes API, if that is to be recorded.
    pub fn received(&self, body: &Bytes) {
        let Some(entry) = &self.0 else { return };
        if self.level() == Level::None || body.is_empty() {
            return;
        }

        let has_secret = redact::has_secret_object(&String::from_utf8_lossy(body));
        let mut found = entry.found.lock();
        found.has_secret = has_secret;
        found.request = (self.level() >= Level::Request).then(|| BodyContent::Encoded(body.clone()));
    }

    /// Keeps the body of a request on the Quilt API (the server's own REST API), if that is to be recorded.
    pub fn received_fields(&self, body: &Map<String, Value>) {
        if self.level() >= Level::Request && !body.is_empty() {
            self.received(&Value::Object(body.clone()).to_string().into());
        }
    }

    /// Keeps the body of a response while it is sent, if that is to be recorded. The body must not be compressed yet.
    pub fn keep(&self, response: Response<Body>) -> Response<Body> {
        let Some(entry) = &self.0 else { return response };
        // Like an error, a deletion is answered with a `Status` object, which the event records.
        let is_status = response.status().as_u16() >= 400 || entry.line.action.verb == "delete";
        let is_recorded = self.level() == Level::RequestResponse && entry.line.action.verb != "watch";
        if !is_status && !is_recorded {
            return response;
        }

        let bytes_max = if is_recorded { RESPONSE_BYTES_MAX } else { STATUS_BYTES_MAX };
        response.map(|body| {
            ObservedBody::wrap(body, ResponseCopier { kept: Some(Vec::new()), bytes_max, audit_event: self.clone() })
        })
    }

    /// Records the status of the response. The event is complete when the response body is dropped.
    pub fn answer(self, response: Response<Body>) -> Response<Body> {
        let Some(entry) = &self.0 else { return response };
        entry.found.lock().code = Some(response.status().as_u16());

        if entry.line.action.is_long_running()
            && entry.sender.get().is_some_and(|(_, decision)| decision.records(Stage::ResponseStarted))
        {
            let found = entry.found.lock().clone();
            entry.record(Stage::ResponseStarted, found);
        }

        response.map(|body| ObservedBody::wrap(body, ResponseCopier { kept: None, bytes_max: 0, audit_event: self }))
    }
}

impl Recording {
    fn record(&self, stage: Stage, found: Findings) {
        let (user, decision) = match self.sender.get() {
            Some((user, decision)) => (Some(user.clone()), decision.clone()),
            // The sender of an invalid credential is unknown, and is not the anonymous user.
            None if found.code == Some(401) => (None, self.audit.decide(None, &self.line.action)),
            None => {
                let user = User::anonymous();
                let decision = self.audit.decide(Some((&user.name, &user.groups)), &self.line.action);
                (Some(user), decision)
            }
        };

        if !decision.records(stage) {
            return;
        }

        let Findings { impersonated, cluster, kind, code, request, sent, has_secret, response, annotations } = found;
        self.audit.record(Event {
            line: Arc::clone(&self.line),
            stage,
            at_ms: self.replica.wall_ms(),
            decision,
            user,
            impersonated,
            cluster: cluster.or_else(|| self.line.cluster.clone()),
            code,
            kind,
            request: request.map(BodyContent::copied),
            sent,
            has_secret,
            response,
            annotations,
        });
    }
}

impl Drop for Recording {
    fn drop(&mut self) {
        let found = std::mem::take(self.found.get_mut());
        self.record(Stage::ResponseComplete, found);
    }
}

/// Returns what a request does, and the cluster that its path names.
fn parse_action(request: &Request<Body>) -> (Action, Option<String>) {
    let path = request.uri().path();
    let method = request.method();
    let plain = |path: &str| Action { verb: method.as_str().to_lowercase(), path: path.to_owned(), object: None };

    let Ok(Route { cluster, target }) = route::parse(path) else { return (plain(path), None) };
    let Target::Resource(resource) = target else {
        // Rules such as `/healthz*` apply in every cluster, so `/clusters/{id}` is removed from the path.
        let own = cluster.as_ref().and_then(|_| path.trim_start_matches('/').splitn(3, '/').nth(2));
        return (plain(&own.map_or_else(|| path.to_owned(), |own| format!("/{own}"))), cluster);
    };

    let names_object = resource.name.is_some();
    let query = Query::parse(request.uri().query()).unwrap_or_default();
    let watches = authz::watches(method, &resource, &query).unwrap_or(false);
    // As in RBAC, a Namespace counts as being in itself, and a field selector can name an object.
    let Attributes { namespace, name, .. } = Attributes::from_request(method, &resource, &query);
    let verb = authz::verb(method, names_object, watches).map_or_else(|| method.as_str().to_lowercase(), Into::into);

    let object = ObjectReference {
        group: resource.group,
        version: resource.version,
        resource: resource.resource,
        subresource: resource.subresource.unwrap_or_default(),
        namespace,
        name,
    };
    (Action { verb, path: path.to_owned(), object: Some(object) }, cluster)
}

/// Keeps the audit event open until a response body is sent, and copies the content if that is recorded.
struct ResponseCopier {
    /// The content so far. `None` if the body is not recorded, or too long.
    kept: Option<Vec<u8>>,
    /// The longest content that is kept. 0 if the body is not recorded.
    bytes_max: usize,
    audit_event: PendingEvent,
}

impl Observer for ResponseCopier {
    fn polled(&mut self, polled: &Polled) {
        if let Poll::Ready(Some(Ok(frame))) = polled
            && let Some(data) = frame.data_ref()
            && let Some(kept) = &mut self.kept
        {
            if kept.len() + data.len() <= self.bytes_max {
                kept.extend_from_slice(data);
            } else {
                self.kept = None;
            }
        }
    }

    fn dropped(&mut self, _: &mut Body) {
        let Some(entry) = &self.audit_event.0 else { return };
        if self.bytes_max == 0 {
            return;
        }

        let content = self.kept.take().map_or(BodyContent::TooLong, |kept| BodyContent::Encoded(kept.into()));
        entry.found.lock().response = Some(content);
    }
}
