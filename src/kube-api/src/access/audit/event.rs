//! [`Event`]: one line of the audit log, in the form of upstream Kubernetes: `audit.k8s.io/v1` `Event`. It describes a
//! request to the Kubernetes API or to the *Quilt API*, the server's own REST API.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use jiff::Timestamp;
use quilt_objects::codec::decode;
use quilt_objects::kinds::Kind;
use quilt_objects::kinds::registry::registry;
use quilt_values::document;
use serde_json::{Map, Value, json};

use super::policy::{Action, Decision, Level, ObjectReference, Stage};
use super::redact;
use crate::access::identity::{ANONYMOUS, AUTHENTICATED, Identity, UNAUTHENTICATED};

/// The annotation with the id of the cluster, which upstream does not have.
const CLUSTER: &str = "quilt.sh/cluster";
/// The annotation with which upstream marks events whose bodies were too long.
const TRUNCATED: &str = "audit.k8s.io/truncated";

/// Annotations with the outcome of authorization.
pub(super) const DECISION: &str = "authorization.k8s.io/decision";
pub(super) const REASON: &str = "authorization.k8s.io/reason";
pub(super) const FORBID: &str = "forbid";

/// The longest `auditID`.
const AUDIT_ID_BYTES_MAX: usize = 64;
/// The longest `requestURI`. The limit also applies to other texts from a client, except `auditID` and `userAgent`.
const URI_BYTES_MAX: usize = 4 << 10;
const USER_AGENT_BYTES_MAX: usize = 1 << 10;

/// The facts about a request that are known before it is served.
#[derive(Debug)]
pub(super) struct RequestFacts {
    pub(super) audit_id: String,
    pub(super) uri: String,
    pub(super) source: Option<IpAddr>,
    pub(super) user_agent: Option<String>,
    pub(super) action: Action,
    /// The cluster that the path names.
    pub(super) cluster: Option<String>,
    /// When the request arrived, in Unix milliseconds.
    pub(super) received_ms: u64,
}

/// The identity of the object in a request body, according to its metadata.
#[derive(Clone, Debug, Default)]
pub(super) struct SentObject {
    pub(super) name: String,
    pub(super) uid: String,
    pub(super) resource_version: String,
}

/// The sender of a request, without the credential.
#[derive(Clone, Debug)]
pub(super) struct User {
    pub(super) name: String,
    pub(super) groups: Vec<String>,
    uid: String,
    extra: Value,
}

impl User {
    pub(super) fn from_identity(identity: &Identity) -> Self {
        Self {
            name: identity.user.clone(),
            groups: identity.groups.clone(),
            uid: identity.uid.clone(),
            extra: json!(identity.extra),
        }
    }

    /// Returns a user for a sender that has no identity in the Kubernetes API, such as a node agent.
    pub(super) fn named(name: &str, group: &str) -> Self {
        let groups = vec![group.to_owned(), AUTHENTICATED.to_owned()];
        Self { name: name.into(), groups, uid: String::new(), extra: Value::Null }
    }

    pub(super) fn anonymous() -> Self {
        let groups = vec![UNAUTHENTICATED.to_owned()];
        Self { name: ANONYMOUS.into(), groups, uid: String::new(), extra: Value::Null }
    }

    fn to_json(&self) -> Value {
        let mut user = json!({"username": self.name});
        if !self.uid.is_empty() {
            user["uid"] = json!(self.uid);
        }
        if !self.groups.is_empty() {
            user["groups"] = json!(self.groups);
        }
        if self.extra.as_object().is_some_and(|extra| !extra.is_empty()) {
            user["extra"] = self.extra.clone();
        }
        user
    }
}

/// A body, as it was received or sent.
#[derive(Clone, Debug)]
pub(super) enum BodyContent {
    /// JSON, YAML or protobuf.
    Encoded(Bytes),
    TooLong,
}

impl BodyContent {
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Encoded(bytes) => bytes.len(),
            Self::TooLong => 0,
        }
    }

    /// Copies the bytes, because the original counts against the memory limit for request bodies until it is dropped,
    /// and an event may wait long for a slow disk.
    pub(super) fn copied(self) -> Self {
        match self {
            Self::Encoded(bytes) => Self::Encoded(Bytes::copy_from_slice(&bytes)),
            Self::TooLong => Self::TooLong,
        }
    }

    fn parse(&self, kind: Option<&Kind>) -> Option<Value> {
        match self {
            Self::TooLong => None,
            Self::Encoded(bytes) if decode::is_protobuf(bytes) => parse_protobuf(bytes, kind?),
            Self::Encoded(bytes) => {
                let parsed = document::parse_long(bytes).or_else(|_| document::yaml(bytes));
                parsed.ok().map(|parsed| parsed.value)
            }
        }
    }
}

/// Decodes a protobuf body by trying each type that a request for `kind`, or its response, can have.
fn parse_protobuf(bytes: &Bytes, kind: &Kind) -> Option<Value> {
    let subresources = kind.subresources.iter().map(|sub| &sub.kind);
    let others = subresources.filter_map(|it| registry().target(&it.group, &it.version, &it.kind));

    let api_version = kind.api_version();
    let lists = [(api_version.as_str(), &*kind.list_kind), ("meta.k8s.io/v1", "PartialObjectMetadataList")];
    let lists = lists.into_iter().filter_map(|(version, kind)| quilt_objects::codec::protobuf::target(version, kind));

    let mut targets = [kind.target(), registry().delete_options()].into_iter().chain(others).chain(lists);
    let decoded = targets.find_map(|target| decode::protobuf(registry(), target, bytes).ok());
    decoded.map(|decoded| decoded.object)
}

/// An audit event. The thread that writes the log renders it as JSON, so that the request does not wait for that.
#[derive(Clone, Debug)]
pub struct Event {
    pub(super) line: Arc<RequestFacts>,
    pub(super) stage: Stage,
    /// When the stage was reached, in Unix milliseconds.
    pub(super) at_ms: u64,
    pub(super) decision: Decision,
    pub(super) user: Option<User>,
    pub(super) impersonated: Option<User>,
    pub(super) cluster: Option<String>,
    /// The status of the response, if there was one.
    pub(super) code: Option<u16>,
    /// The kind of the objects in the bodies. Bodies of the Quilt API have no kind.
    pub(super) kind: Option<Arc<Kind>>,
    pub(super) request: Option<BodyContent>,
    /// The object in the request. `None` unless the body was decoded as an object of the expected kind.
    pub(super) sent: Option<SentObject>,
    /// Whether the body seems to contain a Secret, whatever its path is.
    pub(super) has_secret: bool,
    pub(super) response: Option<BodyContent>,
    pub(super) annotations: BTreeMap<Cow<'static, str>, String>,
}

impl Event {
    /// Estimates the memory of the event.
    pub(super) fn bytes(&self) -> usize {
        const OVERHEAD: usize = 1 << 10;

        let sent = self.sent.as_ref().map_or(0, |sent| sent.name.len() + sent.uid.len() + sent.resource_version.len());
        let user_agent = self.line.user_agent.as_ref().map_or(0, String::len);
        let annotations: usize = self.annotations.iter().map(|(key, value)| key.len() + value.len()).sum();
        let target = self.line.uri.len() + self.line.action.path.len();

        OVERHEAD
            + sent
            + user_agent
            + annotations
            + target
            + [&self.request, &self.response].into_iter().flatten().map(BodyContent::bytes).sum::<usize>()
    }

    /// Returns the time of the event, in Unix milliseconds.
    #[must_use]
    pub const fn at_ms(&self) -> u64 {
        self.at_ms
    }

    /// Renders the event as JSON, without secrets.
    #[must_use]
    pub fn render(&self) -> Map<String, Value> {
        let RequestFacts { audit_id, uri, source, user_agent, action, received_ms, .. } = &*self.line;
        let mut event = json!({
            "kind": "Event", "apiVersion": "audit.k8s.io/v1", "level": self.decision.level,
            "auditID": sanitize(audit_id, AUDIT_ID_BYTES_MAX), "stage": self.stage,
            "requestURI": sanitize(uri, URI_BYTES_MAX), "verb": action.verb,
            "user": self.user.as_ref().map_or_else(|| json!({}), User::to_json),
        });

        let mut annotations: Map<String, Value> = self
            .annotations
            .iter()
            .map(|(key, value)| (key.to_string(), json!(sanitize(value, URI_BYTES_MAX))))
            .collect();
        if let Some(cluster) = &self.cluster {
            annotations.insert(CLUSTER.into(), json!(cluster));
        }

        if let Some(user) = &self.impersonated {
            event["impersonatedUser"] = user.to_json();
        }
        if let Some(source) = source {
            event["sourceIPs"] = json!([source.to_canonical()]);
        }
        if let Some(user_agent) = user_agent {
            event["userAgent"] = json!(sanitize(user_agent, USER_AGENT_BYTES_MAX));
        }
        if let Some(object) = &action.object {
            event["objectRef"] = self.render_object_reference(object);
        }

        let response = self.response.as_ref().and_then(|content| content.parse(self.kind.as_deref()));
        if self.stage != Stage::RequestReceived {
            event["responseStatus"] = self.status(response.as_ref());
        }

        // As in upstream, a body that was not decoded as the expected kind is only recorded if it is a patch. Any other
        // such body may have been meant for another path, so its secret fields are unknown.
        let is_understood = self.sent.is_some() || action.object.is_none() || action.verb == "patch";
        if self.decision.level >= Level::Request
            && is_understood
            && let Some(body) = self.request.as_ref().and_then(|content| content.parse(self.kind.as_deref()))
        {
            event["requestObject"] = self.redact_body(body);
        }

        let has_response = self.decision.level >= Level::RequestResponse;
        match response {
            _ if !has_response => {}
            Some(body) if is_status(&body) => {
                let mut status = event["responseStatus"].clone();
                status["kind"] = json!("Status");
                status["apiVersion"] = json!("v1");
                event["responseObject"] = status;
            }
            Some(body) if self.code.is_some_and(|code| code < 400) => event["responseObject"] = self.redact_body(body),
            _ => {}
        }
        if has_response && matches!(self.response, Some(BodyContent::TooLong)) {
            annotations.insert(TRUNCATED.into(), json!("true"));
        }

        event["requestReceivedTimestamp"] = json!(micro_time(*received_ms));
        event["stageTimestamp"] = json!(micro_time(self.at_ms));
        if !annotations.is_empty() {
            event["annotations"] = Value::Object(annotations);
        }

        match event {
            Value::Object(event) => event,
            _ => Map::new(),
        }
    }

    /// Renders `objectRef`. Where the path has no name, as in a creation, the name comes from the request body.
    fn render_object_reference(&self, object: &ObjectReference) -> Value {
        let sent = self.sent.clone().unwrap_or_default();
        let fields = [
            ("resource", &object.resource),
            ("namespace", &object.namespace),
            ("name", if object.name.is_empty() { &sent.name } else { &object.name }),
            ("uid", &sent.uid),
            ("resourceVersion", &sent.resource_version),
            ("apiGroup", &object.group),
            ("apiVersion", &object.version),
            ("subresource", &object.subresource),
        ];

        let set = fields.into_iter().filter(|(_, value)| !value.is_empty());
        set.map(|(name, value)| (name.to_owned(), json!(sanitize(value, URI_BYTES_MAX)))).collect()
    }

    /// Returns a body as the log shows it: without secrets, and without managed fields if the policy omits them.
    fn redact_body(&self, mut body: Value) -> Value {
        redact::body(&mut body, self.kind.as_deref());
        if self.decision.omit_managed_fields {
            remove_managed_fields(&mut body);
        }
        body
    }

    /// Renders `responseStatus`. A refusal has its reason, and its message unless that could quote a secret.
    fn status(&self, response: Option<&Value>) -> Value {
        let Some(code) = self.code else {
            let message = "the connection was closed without a response, so a write may have taken effect";
            return json!({"metadata": {}, "status": "Failure", "message": message});
        };

        let mut status = json!({"metadata": {}, "code": code});
        let Some(response) = response.filter(|response| code >= 400 || is_status(response)) else { return status };

        status["status"] = json!(if code >= 400 { "Failure" } else { "Success" });
        let text = |names: [&str; 2]| names.into_iter().find_map(|name| response[name].as_str());
        if let Some(reason) = text(["reason", "error_code"]) {
            status["reason"] = json!(reason);
        }

        let may_quote_secrets = self.may_quote_secrets(code, status["reason"].as_str());
        if !may_quote_secrets && let Some(message) = text(["message", "error"]) {
            status["message"] = json!(sanitize(message, URI_BYTES_MAX));
        }
        if is_status(response)
            && let Some(mut details) = response["details"].as_object().cloned()
        {
            details.retain(|name, _| name != "causes" || !may_quote_secrets);
            status["details"] = Value::Object(details);
            redact::body(&mut status["details"], None);
        }

        status
    }

    fn may_quote_secrets(&self, code: u16, reason: Option<&str>) -> bool {
        if self.line.action.path.starts_with("/api/k8s/") {
            return true;
        }

        // The messages of these refusals quote no more than the name of the object, so they are safe to record.
        let is_plain = code == 401
            || matches!(reason, Some("NotFound" | "AlreadyExists"))
            || self.annotations.get(DECISION).is_some_and(|decision| decision == FORBID);
        !is_plain && (self.has_secret || self.kind.as_ref().is_some_and(|kind| redact::is_sensitive(kind)))
    }
}

fn is_status(response: &Value) -> bool {
    response["kind"] == "Status" && response["apiVersion"] == "v1"
}

/// Shortens a text from a client, or hides it if it looks like a credential.
fn sanitize(text: &str, bytes_max: usize) -> &str {
    if redact::looks_secret(text) {
        redact::HIDDEN
    } else {
        text.get(..text.floor_char_boundary(bytes_max)).unwrap_or_default()
    }
}

fn remove_managed_fields(body: &mut Value) {
    if let Some(Value::Object(metadata)) = body.get_mut("metadata") {
        metadata.remove("managedFields");
    }
    if let Some(Value::Array(items)) = body.get_mut("items") {
        for item in items {
            remove_managed_fields(item);
        }
    }
}

/// Formats Unix milliseconds as a `metav1.MicroTime`.
fn micro_time(ms: u64) -> String {
    let time = i64::try_from(ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    format!("{:.6}", time.unwrap_or(Timestamp::MAX))
}
