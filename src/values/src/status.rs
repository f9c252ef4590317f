//! [`Status`]: `metav1.Status`, the response body of every error and of most deletions.
//!
//! There is one constructor for each case, so that code, reason and message always fit together. Where Kubernetes has a
//! message for a case, it is used unchanged, because clients match on it.

use std::collections::HashSet;

use quilt_shares::allowance::Exceeded;
use serde::{Serialize, Serializer};
use serde_json::Value;

use crate::field_error::FieldError;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resource<'a> {
    /// API group, empty for core.
    pub group: &'a str,
    /// Plural, such as `deployments`.
    pub plural: &'a str,
    /// Kind, such as `Deployment`.
    pub kind: &'a str,
}

impl Resource<'_> {
    /// `pods`, `deployments.apps`.
    #[must_use]
    pub fn qualified(&self) -> String {
        qualify(self.plural, self.group)
    }

    /// `Pod`, `Deployment.apps`.
    #[must_use]
    pub fn qualified_kind(&self) -> String {
        qualify(self.kind, self.group)
    }
}

fn qualify(word: &str, group: &str) -> String {
    if group.is_empty() { word.to_owned() } else { format!("{word}.{group}") }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Reason {
    /// 400.
    BadRequest,
    /// 401.
    Unauthorized,
    /// 403.
    Forbidden,
    /// 404.
    NotFound,
    /// 405.
    MethodNotAllowed,
    /// 406.
    NotAcceptable,
    /// 408: the body of the request did not arrive in time. Kubernetes has no `reason` value for this case.
    BodyTimeout,
    /// 409: the name is taken.
    AlreadyExists,
    /// 409: the object has changed, a precondition failed, or another field manager owns a field.
    Conflict,
    /// 410.
    Gone,
    /// 410: a continue token or resource version is too old.
    Expired,
    /// 413.
    RequestEntityTooLarge,
    /// 415.
    UnsupportedMediaType,
    /// 422.
    Invalid,
    /// 429.
    TooManyRequests,
    /// 431: the header of the request is too large. Kubernetes has no `reason` value for this case.
    HeaderTooLarge,
    /// 500.
    InternalError,
    /// 500: the server could not finish in time; the client may retry.
    ServerTimeout,
    /// 500: a webhook failed. Kubernetes has no `reason` value of its own for this case.
    WebhookFailed,
    /// 503.
    ServiceUnavailable,
    /// 504.
    Timeout,
}

impl Reason {
    /// Returns the value of `reason` in JSON; empty if Kubernetes has none.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::BadRequest => "BadRequest",
            Self::Unauthorized => "Unauthorized",
            Self::Forbidden => "Forbidden",
            Self::NotFound => "NotFound",
            Self::MethodNotAllowed => "MethodNotAllowed",
            Self::NotAcceptable => "NotAcceptable",
            Self::AlreadyExists => "AlreadyExists",
            Self::Conflict => "Conflict",
            Self::Gone => "Gone",
            Self::Expired => "Expired",
            Self::RequestEntityTooLarge => "RequestEntityTooLarge",
            Self::UnsupportedMediaType => "UnsupportedMediaType",
            Self::Invalid => "Invalid",
            Self::TooManyRequests => "TooManyRequests",
            Self::InternalError => "InternalError",
            Self::ServerTimeout => "ServerTimeout",
            Self::ServiceUnavailable => "ServiceUnavailable",
            Self::Timeout => "Timeout",
            Self::BodyTimeout | Self::HeaderTooLarge | Self::WebhookFailed => "",
        }
    }

    /// The HTTP status code.
    #[must_use]
    pub const fn code(self) -> u16 {
        match self {
            Self::BadRequest => 400,
            Self::Unauthorized => 401,
            Self::Forbidden => 403,
            Self::NotFound => 404,
            Self::MethodNotAllowed => 405,
            Self::NotAcceptable => 406,
            Self::BodyTimeout => 408,
            Self::AlreadyExists | Self::Conflict => 409,
            Self::Gone | Self::Expired => 410,
            Self::RequestEntityTooLarge => 413,
            Self::UnsupportedMediaType => 415,
            Self::Invalid => 422,
            Self::TooManyRequests => 429,
            Self::HeaderTooLarge => 431,
            Self::InternalError | Self::ServerTimeout | Self::WebhookFailed => 500,
            Self::ServiceUnavailable => 503,
            Self::Timeout => 504,
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Cause {
    /// Machine-readable reason, such as `FieldValueRequired`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// Empty if the cause is not about a field.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub field: String,
}

impl From<&FieldError> for Cause {
    fn from(error: &FieldError) -> Self {
        Self { reason: error.reason.word().to_owned(), message: error.body.clone(), field: error.field.clone() }
    }
}

/// The `details` of a `Status`. Empty fields are omitted in JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Details {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub group: String,
    /// Plural of the resource, or the kind of an invalid object.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub kind: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub uid: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub causes: Vec<Cause>,
    /// 0 is omitted in JSON.
    #[serde(skip_serializing_if = "is_zero")]
    pub retry_after_seconds: u32,
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

/// The JSON form. The fields are in the order of Kubernetes, because some clients compare the text.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Body<'a> {
    kind: &'static str,
    api_version: &'static str,
    metadata: Metadata<'a>,
    status: &'static str,
    #[serde(skip_serializing_if = "str::is_empty")]
    message: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    reason: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    details: Option<&'a Details>,
    #[serde(skip_serializing_if = "Option::is_none")]
    code: Option<u16>,
}

#[derive(Serialize)]
struct Metadata<'a> {
    #[serde(rename = "continue", skip_serializing_if = "Option::is_none")]
    token: Option<&'a str>,
}

impl Details {
    fn for_object(resource: Resource<'_>, name: &str) -> Self {
        Self {
            name: name.to_owned(),
            group: resource.group.to_owned(),
            kind: resource.plural.to_owned(),
            ..Self::default()
        }
    }
}

/// A request that was denied.
#[derive(Clone, Copy, Debug)]
pub struct Attempt<'a> {
    pub user: &'a str,
    /// Verb, such as `get`.
    pub verb: &'a str,
    pub resource: Resource<'a>,
    /// Empty for the main resource.
    pub subresource: &'a str,
    /// `None` at cluster scope.
    pub namespace: Option<&'a str>,
    /// Empty for collections.
    pub name: &'a str,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// `None` means success.
    pub reason: Option<Reason>,
    pub message: String,
    pub details: Option<Details>,
    /// `metadata.continue`: the token with which a client can continue an expired list.
    pub continue_token: Option<String>,
    /// Whether a success has the code 201 instead of 200.
    pub is_created: bool,
    /// The code and the reason that an admission webhook or policy has chosen. In the response, they replace the code
    /// and the word that the field `reason` would give.
    pub decided: Option<Box<(u16, String)>>,
    /// For a refusal or a conflict whose message begins with the object's resource and name: the rest of the message.
    /// This field is not sent to clients.
    pub why: Option<Box<str>>,
    /// The name of the admission webhook that could not be called, or whose answer could not be used. This field is not
    /// sent to clients.
    pub failed_webhook: Option<Box<str>>,
}

impl std::fmt::Display for Status {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Status {}

impl Serialize for Status {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let body = Body {
            kind: "Status",
            api_version: "v1",
            metadata: Metadata { token: self.continue_token.as_deref() },
            status: if self.reason.is_some() { "Failure" } else { "Success" },
            message: &self.message,
            reason: match &self.decided {
                Some(decided) => &decided.1,
                None => self.reason.map_or("", Reason::word),
            },
            details: self.details.as_ref(),
            code: (self.reason.is_some() || self.is_created).then(|| self.code()),
        };
        body.serialize(serializer)
    }
}

impl Status {
    /// An error without details.
    #[must_use]
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self { reason: Some(reason), message: message.into(), ..Self::success() }
    }

    /// Overrides the code and the reason with those that a refusing admission webhook or policy has chosen.
    #[must_use]
    pub fn decided(self, code: u16, reason: &str) -> Self {
        Self { decided: Some(Box::new((code, reason.to_owned()))), ..self }
    }

    /// 500: the admission webhook `name` has failed.
    #[must_use]
    pub fn of_webhook(name: &str, why: &str) -> Self {
        let status =
            Self { reason: Some(Reason::WebhookFailed), failed_webhook: Some(name.into()), ..Self::internal(why) };
        status.decided(500, Reason::InternalError.word())
    }

    fn about(reason: Reason, message: String, details: Details) -> Self {
        Self { details: Some(details), ..Self::new(reason, message) }
    }

    #[must_use]
    pub fn with_cause(mut self, reason: &str, message: impl Into<String>, field: &str) -> Self {
        let cause = Cause { reason: reason.to_owned(), message: message.into(), field: field.to_owned() };
        self.details.get_or_insert_default().causes.push(cause);
        self
    }

    /// Sets `details.retryAfterSeconds`, which is also sent as the header `Retry-After`.
    #[must_use]
    pub fn with_retry_after(mut self, seconds: u32) -> Self {
        self.details.get_or_insert_default().retry_after_seconds = seconds;
        self
    }

    /// The HTTP status code.
    #[must_use]
    pub fn code(&self) -> u16 {
        match &self.decided {
            Some(decided) => decided.0,
            None => self.reason.map_or(if self.is_created { 201 } else { 200 }, Reason::code),
        }
    }

    #[must_use]
    pub fn retry_after_seconds(&self) -> Option<u32> {
        self.details.as_ref().map(|details| details.retry_after_seconds).filter(|seconds| *seconds > 0)
    }

    #[must_use]
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("text and numbers always serialize")
    }

    #[must_use]
    pub fn to_value(&self) -> Value {
        serde_json::to_value(self).expect("text and numbers always serialize")
    }

    /// A successful deletion. `kind` goes into `details.kind`. It is the resource's plural, except for Pods, where it
    /// is `Pod`, because generated clients parse that response as a Pod.
    #[must_use]
    pub fn deleted(resource: Resource<'_>, kind: &str, name: &str, uid: &str) -> Self {
        let details = Details { kind: kind.to_owned(), uid: uid.to_owned(), ..Details::for_object(resource, name) };
        Self { details: Some(details), ..Self::success() }
    }

    #[must_use]
    pub const fn success() -> Self {
        Self {
            reason: None,
            message: String::new(),
            details: None,
            continue_token: None,
            is_created: false,
            decided: None,
            why: None,
            failed_webhook: None,
        }
    }

    /// The response of evictions and bindings.
    #[must_use]
    pub fn created() -> Self {
        Self { is_created: true, ..Self::success() }
    }

    /// 400: the request is malformed.
    #[must_use]
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(Reason::BadRequest, message)
    }

    /// 401. The message is the same for all causes, so that it does not help an attacker.
    #[must_use]
    pub fn unauthorized() -> Self {
        Self::new(Reason::Unauthorized, "Unauthorized")
    }

    /// 403: the request is refused for the reason `why`.
    #[must_use]
    pub fn forbidden(resource: Resource<'_>, name: &str, why: &str) -> Self {
        let message = match (resource.plural.is_empty(), name.is_empty()) {
            (true, _) => format!("forbidden: {why}"),
            (false, true) => format!("{} is forbidden: {why}", resource.qualified()),
            (false, false) => format!("{} \"{name}\" is forbidden: {why}", resource.qualified()),
        };

        let names_object = !resource.plural.is_empty() && !name.is_empty();
        let status = Self::about(Reason::Forbidden, message, Details::for_object(resource, name));
        Self { why: names_object.then(|| why.into()), ..status }
    }

    /// 403: the authorizer has denied a request for a resource.
    #[must_use]
    pub fn denied(attempt: Attempt<'_>) -> Self {
        let Attempt { user, verb, resource, subresource, namespace, name } = attempt;
        let slash = if subresource.is_empty() { "" } else { "/" };
        let place = namespace.map_or_else(
            || " at the cluster scope".to_owned(),
            |namespace| format!(" in the namespace \"{namespace}\""),
        );

        let why = format!(
            "User \"{user}\" cannot {verb} resource \"{}{slash}{subresource}\" in API group \"{}\"{place}",
            resource.plural, resource.group
        );
        Self::forbidden(resource, name, &why)
    }

    /// 403 for a path that is not a resource.
    #[must_use]
    pub fn denied_path(user: &str, verb: &str, path: &str) -> Self {
        let message = format!("forbidden: User \"{user}\" cannot {verb} path \"{path}\"");
        Self::about(Reason::Forbidden, message, Details::default())
    }

    /// 404 for an object.
    #[must_use]
    pub fn not_found(resource: Resource<'_>, name: &str) -> Self {
        let message = format!("{} \"{name}\" not found", resource.qualified());
        Self::about(Reason::NotFound, message, Details::for_object(resource, name))
    }

    /// 404 for a resource, version or path.
    #[must_use]
    pub fn no_resource() -> Self {
        Self::about(Reason::NotFound, "the server could not find the requested resource".to_owned(), Details::default())
    }

    /// 405: the resource does not support the verb.
    #[must_use]
    pub fn method_not_allowed(resource: Resource<'_>, verb: &str) -> Self {
        let message = format!("{verb} is not supported on resources of kind \"{}\"", resource.qualified());
        Self::about(Reason::MethodNotAllowed, message, Details::for_object(resource, ""))
    }

    /// 406: the client accepts none of the media types that the server can send.
    #[must_use]
    pub fn not_acceptable(media_types: &[&str]) -> Self {
        let message = format!("only the following media types are accepted: {}", media_types.join(", "));
        Self::new(Reason::NotAcceptable, message)
    }

    /// 409: the name is taken.
    #[must_use]
    pub fn already_exists(resource: Resource<'_>, name: &str) -> Self {
        let message = format!("{} \"{name}\" already exists", resource.qualified());
        Self::about(Reason::AlreadyExists, message, Details::for_object(resource, name))
    }

    /// 409: all generated names that were tried are taken.
    #[must_use]
    pub fn generate_name_conflict(resource: Resource<'_>, name: &str) -> Self {
        let message = format!(
            "{} \"{name}\" already exists, the server was not able to generate a unique name for the object",
            resource.qualified()
        );
        Self::about(Reason::AlreadyExists, message, Details::for_object(resource, name)).with_retry_after(1)
    }

    /// 409: the request conflicts with the object's current state.
    #[must_use]
    pub fn conflict(resource: Resource<'_>, name: &str, why: &str) -> Self {
        let message = format!("Operation cannot be fulfilled on {} \"{name}\": {why}", resource.qualified());
        let status = Self::about(Reason::Conflict, message, Details::for_object(resource, name));
        Self { why: Some(why.into()), ..status }
    }

    /// 409: the client's version is outdated.
    #[must_use]
    pub fn modified(resource: Resource<'_>, name: &str) -> Self {
        const WHY: &str = "the object has been modified; please apply your changes to the latest version and try again";
        Self::conflict(resource, name, WHY)
    }

    /// 409: the object has another uid than the request demands.
    #[must_use]
    pub fn uid_precondition(resource: Resource<'_>, name: &str, expected: &str, actual: &str) -> Self {
        let why = format!("Precondition failed: UID in precondition: {expected}, UID in object meta: {actual}");
        Self::conflict(resource, name, &why)
    }

    /// 409: the object has another resource version than the request demands.
    #[must_use]
    pub fn version_precondition(resource: Resource<'_>, name: &str, expected: &str, actual: &str) -> Self {
        let why = format!(
            "Precondition failed: ResourceVersion in precondition: {expected}, ResourceVersion in object meta: {actual}"
        );
        Self::conflict(resource, name, &why)
    }

    /// 409: other field managers own fields that an apply would change.
    #[must_use]
    pub fn apply_conflict(message: impl Into<String>, causes: Vec<Cause>) -> Self {
        Self::about(Reason::Conflict, message.into(), Details { causes, ..Details::default() })
    }

    /// 410: what the request asks for is no longer available.
    #[must_use]
    pub fn gone(message: impl Into<String>) -> Self {
        Self::new(Reason::Gone, message)
    }

    /// 410: the history of a resource version was compacted.
    #[must_use]
    pub fn expired(message: impl Into<String>) -> Self {
        Self::new(Reason::Expired, message)
    }

    /// 410: a watch starts at a version whose history was compacted.
    #[must_use]
    pub fn too_old(requested: u64, oldest: u64) -> Self {
        Self::expired(format!("too old resource version: {requested} ({oldest})"))
    }

    /// 410: the version of a list was compacted. `token` continues at the same key, but at the current version.
    #[must_use]
    pub fn list_expired(token: String) -> Self {
        const MESSAGE: &str = "The provided continue parameter is too old to display a consistent list result. You can \
                               start a new list without the continue parameter, or use the continue token in this \
                               response to retrieve the remainder of the results. Continuing with the provided token \
                               results in an inconsistent list - objects that were created, modified, or deleted \
                               between the time the first chunk was returned and now may show up in the list.";
        Self { continue_token: Some(token), ..Self::expired(MESSAGE) }
    }

    /// 413: the request is too large.
    #[must_use]
    pub fn too_large(why: &str) -> Self {
        Self::new(Reason::RequestEntityTooLarge, format!("Request entity too large: {why}"))
    }

    /// 415: the body has a media type that the server cannot read.
    #[must_use]
    pub fn unsupported_media_type(media_types: &[&str]) -> Self {
        let message = format!(
            "the body of the request was in an unknown format - accepted media types include: {}",
            media_types.join(", ")
        );
        Self::new(Reason::UnsupportedMediaType, message)
    }

    /// 422 with one cause for each field error.
    #[must_use]
    pub fn invalid(resource: Resource<'_>, name: &str, errors: &[FieldError]) -> Self {
        // The message lists each distinct error once, while the causes keep all of them.
        let mut seen = HashSet::new();
        let mut texts = Vec::new();
        for error in errors {
            let is_new = seen.insert((error.field.as_str(), error.body.as_str()));
            if is_new {
                texts.push(error.to_string());
            }
        }
        let why = match texts.as_slice() {
            [] => String::new(),
            [one] => format!(": {one}"),
            many => format!(": [{}]", many.join(", ")),
        };

        let details = Details {
            kind: resource.kind.to_owned(),
            causes: errors.iter().map(Cause::from).collect(),
            ..Details::for_object(resource, name)
        };
        let message = format!("{} \"{name}\" is invalid{why}", resource.qualified_kind());
        Self::about(Reason::Invalid, message, details)
    }

    /// 422 without causes: a JSON patch whose `test` failed, or query parameters that exclude each other.
    #[must_use]
    pub fn unprocessable(message: impl Into<String>) -> Self {
        Self::new(Reason::Invalid, message)
    }

    /// 429: the client has to retry later, after at least one second.
    #[must_use]
    pub fn too_many_requests(message: impl Into<String>, retry_after_seconds: u32) -> Self {
        Self::new(Reason::TooManyRequests, message).with_retry_after(retry_after_seconds.max(1))
    }

    /// 429: a PodDisruptionBudget does not allow an eviction.
    #[must_use]
    pub fn disruption_budget(budget: &str, retry_after_seconds: u32) -> Self {
        let cause = format!("The disruption budget {budget} does not allow another disruption right now");
        Self::too_many_requests(
            "Cannot evict pod as it would violate the pod's disruption budget.",
            retry_after_seconds,
        )
        .with_cause("DisruptionBudget", cause, "")
    }

    /// 500: an error of the server.
    #[must_use]
    pub fn internal(why: &str) -> Self {
        Self::new(Reason::InternalError, format!("Internal error occurred: {why}")).with_cause("", why, "")
    }

    /// 503: there was no leader before the deadline, and the write was not applied.
    #[must_use]
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(Reason::ServiceUnavailable, message).with_retry_after(1)
    }

    /// 504: the request did not finish in time.
    #[must_use]
    pub fn timeout(why: &str) -> Self {
        Self::new(Reason::Timeout, format!("Timeout: {why}"))
    }

    /// 504: this replica has not reached a version that the client has seen.
    #[must_use]
    pub fn version_ahead(requested: u64, current: u64) -> Self {
        Self::timeout(&format!("Too large resource version: {requested}, current: {current}"))
            .with_retry_after(1)
            .with_cause("ResourceVersionTooLarge", "Too large resource version", "")
    }
}

impl From<Exceeded> for Status {
    fn from(exceeded: Exceeded) -> Self {
        let text = exceeded.to_string();
        match exceeded {
            Exceeded::Memory { .. } | Exceeded::Time { .. } => Self::too_large(&text),
            Exceeded::Busy(_) => Self::too_many_requests(text, 1),
            Exceeded::ClientLeft => Self::timeout(&text),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::field_error::Path;

    const PODS: Resource<'_> = Resource { group: "", plural: "pods", kind: "Pod" };
    const DEPLOYMENTS: Resource<'_> = Resource { group: "apps", plural: "deployments", kind: "Deployment" };

    /// Codes, reasons and messages that clients match on.
    #[test]
    fn messages() {
        let denied = Status::denied(Attempt {
            user: "u",
            verb: "get",
            resource: PODS,
            subresource: "",
            namespace: Some("ns"),
            name: "x",
        });
        let denied_sub = Status::denied(Attempt {
            user: "u",
            verb: "update",
            resource: DEPLOYMENTS,
            subresource: "scale",
            namespace: None,
            name: "",
        });
        let table = [
            (Status::not_found(PODS, "x"), 404, "NotFound", "pods \"x\" not found"),
            (Status::not_found(DEPLOYMENTS, "x"), 404, "NotFound", "deployments.apps \"x\" not found"),
            (Status::already_exists(PODS, "x"), 409, "AlreadyExists", "pods \"x\" already exists"),
            (
                Status::modified(PODS, "x"),
                409,
                "Conflict",
                "Operation cannot be fulfilled on pods \"x\": the object has been modified; please apply your \
                 changes to the latest version and try again",
            ),
            (
                Status::invalid(PODS, "x", &[FieldError::required(&Path::new("spec.containers[0].name"), "")]),
                422,
                "Invalid",
                "Pod \"x\" is invalid: spec.containers[0].name: Required value",
            ),
            (
                denied,
                403,
                "Forbidden",
                "pods \"x\" is forbidden: User \"u\" cannot get resource \"pods\" in API group \"\" in the \
                 namespace \"ns\"",
            ),
            (
                denied_sub,
                403,
                "Forbidden",
                "deployments.apps is forbidden: User \"u\" cannot update resource \"deployments/scale\" in API \
                 group \"apps\" at the cluster scope",
            ),
            (Status::denied_path("u", "get", "/x"), 403, "Forbidden", "forbidden: User \"u\" cannot get path \"/x\""),
            (Status::unauthorized(), 401, "Unauthorized", "Unauthorized"),
            (Status::too_old(3, 9), 410, "Expired", "too old resource version: 3 (9)"),
            (Status::version_ahead(9, 3), 504, "Timeout", "Timeout: Too large resource version: 9, current: 3"),
        ];

        for (status, code, reason, message) in table {
            let value = status.to_value();
            assert_eq!(status.code(), code, "{message}");
            assert_eq!(value.get("code"), Some(&json!(code)));
            assert_eq!(value.get("reason"), Some(&json!(reason)));
            assert_eq!(value.get("message"), Some(&json!(message)));
            assert_eq!(value.get("status"), Some(&json!("Failure")));
        }
    }

    /// The bodies for an invalid object and for a deletion.
    #[test]
    fn bodies() {
        let path = Path::new("spec");
        let errors = [
            FieldError::required(&path.child("selector"), ""),
            FieldError::invalid(&path.child("replicas"), &json!(-1), "must be greater than or equal to 0"),
        ];
        assert_eq!(
            Status::invalid(DEPLOYMENTS, "web", &errors).to_value(),
            json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure", "reason": "Invalid",
                "message": "Deployment.apps \"web\" is invalid: [spec.selector: Required value, spec.replicas: \
                            Invalid value: -1: must be greater than or equal to 0]",
                "details": {"name": "web", "group": "apps", "kind": "Deployment", "causes": [
                    {"reason": "FieldValueRequired", "message": "Required value", "field": "spec.selector"},
                    {"reason": "FieldValueInvalid", "field": "spec.replicas",
                     "message": "Invalid value: -1: must be greater than or equal to 0"}]},
                "code": 422})
        );

        assert_eq!(
            Status::deleted(PODS, "Pod", "x", "u-1").to_value(),
            json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success",
                "details": {"name": "x", "kind": "Pod", "uid": "u-1"}})
        );

        assert_eq!(
            Status::not_found(PODS, "x").to_json(),
            r#"{"kind":"Status","apiVersion":"v1","metadata":{},"status":"Failure","message":"pods \"x\" not found","reason":"NotFound","details":{"name":"x","kind":"pods"},"code":404}"#
        );

        assert_eq!(
            Status::created().to_json(),
            r#"{"kind":"Status","apiVersion":"v1","metadata":{},"status":"Success","code":201}"#
        );

        let limited = Status::disruption_budget("b", 10);
        assert_eq!(limited.code(), 429);
        assert_eq!(limited.retry_after_seconds(), Some(10));

        let expired = Status::list_expired("tok".to_owned()).to_value();
        assert_eq!(expired.pointer("/metadata/continue"), Some(&json!("tok")));
    }
}
