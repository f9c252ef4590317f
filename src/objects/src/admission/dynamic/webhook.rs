//! [`Webhook`]: one admission webhook of a webhook configuration. Builds the `AdmissionReview` for a call and
//! interprets the answer, but does not make the call.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quilt_values::status::{Cause, Details, Reason, Status};
use quilt_values::{document, field};
use serde_json::{Value, json};

use super::conditions::{Authorize, Conditions, Context};
use super::matching::Criteria;
use super::request::AdmissionRequest;
use super::{Remarks, fails_closed, is_reinvoked, texts};
use crate::admission::review::Phase;
use crate::apply::patch;
use crate::codec::decode::{self, FieldValidation};
use crate::rules::cel::policy::Environment;

const TIMEOUT_SECS: u64 = 10;
const TIMEOUT_SECS_MAX: u64 = 30;

/// Maximum number of warnings, and separately of audit annotations, that are taken from one response.
const REMARKS_MAX: usize = 64;
const ANNOTATION_KEY_BYTES_MAX: usize = 63;

#[derive(Debug)]
pub struct Webhook {
    pub name: String,
    /// The name of the webhook configuration that contains the webhook.
    configuration: String,
    phase: Phase,
    pub criteria: Criteria,
    environment: Environment,
    conditions: Conditions,
    pub client_config: Value,
    pub timeout: Duration,
    pub is_reinvoked: bool,
    fails_closed: bool,
    allows_dry_run: bool,
    /// The first supported version in the webhook's `admissionReviewVersions`.
    review_version: Option<String>,
}

/// Why a webhook has not allowed a request.
#[derive(Debug)]
pub enum Failure {
    /// The webhook gave no valid answer. Its failure policy decides on the request.
    Call(String),
    Refusal(Status),
}

impl Webhook {
    pub(super) fn read(phase: Phase, configuration: &str, spec: &Value) -> Self {
        let environment = Environment::new(false, false);
        let seconds = field::int(spec, &["timeoutSeconds"]).and_then(|seconds| u64::try_from(seconds).ok());
        let mut versions = texts(spec, "admissionReviewVersions").into_iter();
        Self {
            name: field::text_or_empty(spec, &["name"]).to_owned(),
            configuration: configuration.to_owned(),
            phase,
            criteria: Criteria::read(spec, "rules"),
            conditions: Conditions::read(&environment, spec),
            environment,
            client_config: field::get(spec, &["clientConfig"]).cloned().unwrap_or_default(),
            timeout: Duration::from_secs(seconds.unwrap_or(TIMEOUT_SECS).clamp(1, TIMEOUT_SECS_MAX)),
            is_reinvoked: is_reinvoked(spec),
            fails_closed: fails_closed(spec),
            allows_dry_run: matches!(field::text(spec, &["sideEffects"]), Some("None" | "NoneOnDryRun")),
            review_version: versions.find(|version| version == "v1" || version == "v1beta1"),
        }
    }

    /// Whether the webhook's match conditions select the request.
    ///
    /// # Errors
    /// A condition fails, and the failure policy is `Fail`.
    pub fn is_called(&self, request: &AdmissionRequest, authorize: Authorize<'_>) -> Result<bool, Status> {
        if self.conditions.is_empty() {
            return Ok(true);
        }
        match self.conditions.hold(&self.environment, &Context::new(request, &Value::Null, authorize)) {
            Err(why) if self.fails_closed => Err(request.forbid(&why)),
            holds => Ok(holds.unwrap_or(false)),
        }
    }

    /// Builds the body of a call.
    ///
    /// # Errors
    /// The webhook does not support a dry run, or any known version of `AdmissionReview`.
    pub fn review(&self, request: &AdmissionRequest, uid: &str) -> Result<Vec<u8>, Failure> {
        if request.question().is_dry_run && !self.allows_dry_run {
            let message = format!("admission webhook {:?} does not support dry run", self.name);
            return Err(Failure::Refusal(Status::bad_request(message).decided(400, "BadRequest")));
        }
        let Some(version) = &self.review_version else {
            let why = "webhook does not accept known AdmissionReview versions (v1, v1beta1)";
            return Err(Failure::Call(format!("could not create admission objects: {why}")));
        };

        let mut described = request.describe();
        field::set(&mut described, &["uid"], uid);
        field::set(&mut described, &["object"], request.object.clone());
        field::set(&mut described, &["oldObject"], request.old.clone());

        let mut review = json!({"kind": "AdmissionReview", "apiVersion": format!("admission.k8s.io/{version}")});
        field::set(&mut review, &["request"], described);
        Ok(review.to_string().into_bytes())
    }

    /// Reads the answer to the call `uid`. Returns the object if the webhook has changed it.
    ///
    /// # Errors
    /// The answer is not valid, or a denial.
    pub fn read_answer(
        &self,
        request: &AdmissionRequest,
        uid: &str,
        body: &[u8],
        remarks: &mut Remarks,
    ) -> Result<Option<Value>, Failure> {
        let unreadable = |why: String| Failure::Call(format!("failed to call webhook: {why}"));
        let review = document::parse(body).map_err(|error| unreadable(error.to_string()))?.value;
        let response = self.check_response(&review, uid);
        let response = response.map_err(|why| Failure::Call(format!("received invalid webhook response: {why}")))?;
        let patch = STANDARD.decode(field::text_or_empty(response, &["patch"]));
        let patch = patch.map_err(|error| unreadable(format!("response.patch is not base64: {error}")))?;

        remarks.warnings.extend(texts(response, "warnings").into_iter().take(REMARKS_MAX));
        for (key, value) in field::map(response, &["auditAnnotations"]).into_iter().flatten().take(REMARKS_MAX) {
            if key.len() <= ANNOTATION_KEY_BYTES_MAX
                && let Some(value) = value.as_str()
            {
                remarks.annotations.push((format!("{}/{key}", self.name), value.to_owned()));
            }
        }

        if !field::flag(response, &["allowed"]) {
            return Err(Failure::Refusal(self.denial(response.get("status").unwrap_or(&Value::Null))));
        }

        if patch.is_empty() || self.phase == Phase::Check {
            return Ok(None);
        }
        match field::text(response, &["patchType"]) {
            Some(other) if other != "JSONPatch" && self.is_strict() => {
                Err(Failure::Call(format!("unsupported patch type {other:?}")))
            }
            _ => self.apply_patch(request, &patch),
        }
    }

    /// Whether the response is checked as version `v1` of `AdmissionReview` demands. A response in `v1beta1` need not
    /// repeat the request's `apiVersion`, `kind` and uid.
    fn is_strict(&self) -> bool {
        self.review_version.as_deref() == Some("v1")
    }

    fn check_response<'a>(&self, review: &'a Value, uid: &str) -> Result<&'a Value, String> {
        let version = field::text_or_empty(review, &["apiVersion"]);
        let kind = field::text_or_empty(review, &["kind"]);
        if self.is_strict() && (version, kind) != ("admission.k8s.io/v1", "AdmissionReview") {
            let version = if version.contains('/') { version.to_owned() } else { format!("/{version}") };
            let expected = "admission.k8s.io/v1, Kind=AdmissionReview";
            return Err(format!("expected webhook response of {expected}, got {version}, Kind={kind}"));
        }

        let response = review.get("response").filter(|one| one.is_object()).ok_or("webhook response was absent")?;
        if !self.is_strict() {
            return Ok(response);
        }

        let answered = field::text_or_empty(response, &["uid"]);
        if answered != uid {
            return Err(format!("expected response.uid={uid:?}, got {answered:?}"));
        }

        let has = |field| !field::text_or_empty(response, &[field]).is_empty();
        let wrong = match (self.phase, has("patch"), has("patchType")) {
            (Phase::Mutate, true, false) => "webhook returned response.patch but not response.patchType",
            (Phase::Mutate, false, true) => "webhook returned response.patchType but not response.patch",
            (Phase::Check, true, _) => "validating webhook may not return response.patch",
            (Phase::Check, _, true) => "validating webhook may not return response.patchType",
            _ => return Ok(response),
        };
        Err(wrong.to_owned())
    }

    fn apply_patch(&self, request: &AdmissionRequest, patch: &[u8]) -> Result<Option<Value>, Failure> {
        let undecodable = |why: &str| Failure::Call(format!("received undecodable patch in webhook response: {why}"));
        let operations = document::parse(patch).map_err(|error| undecodable(&error.to_string()))?.value;
        match &operations {
            Value::Null => return Ok(None),
            Value::Array(operations) if operations.is_empty() => return Ok(None),
            Value::Array(_) => {}
            _ => return Err(undecodable("it is not a list of operations")),
        }

        let internal = |why: String| Failure::Refusal(Status::of_webhook(&self.name, &why));
        let target = request.target().ok_or_else(|| {
            let why = "attempted to modify the object, which is not supported for this operation";
            internal(format!("admission webhook {:?} {why}", self.name))
        })?;

        let patched = patch::json::apply(&request.object, operations).map_err(|error| internal(error.to_string()))?;
        crate::admission::mutation::check_size(&patched).map_err(internal)?;
        let decoded = decode::value(target, patched, FieldValidation::Ignore);
        let mut object = decoded.map_err(|error| internal(error.to_string()))?.object;

        request.complete(&mut object);
        Ok((object != request.object).then_some(object))
    }

    /// Builds the refusal for the client, with the code, the reason and the details that the webhook has chosen.
    fn denial(&self, status: &Value) -> Status {
        let text = |object: &Value, field: &str| field::text_or_empty(object, &[field]).to_owned();
        let denied = format!("admission webhook {:?} denied the request", self.name);
        let reason = text(status, "reason");
        let message = match [text(status, "message"), reason.clone()].into_iter().find(|why| !why.is_empty()) {
            Some(why) => format!("{denied}: {why}"),
            None => format!("{denied} without explanation"),
        };

        let code = field::int(status, &["code"]).and_then(|code| u16::try_from(code).ok());
        let code = code.filter(|code| (400..1000).contains(code)).unwrap_or(400);

        let cause = |one: &Value| Cause {
            reason: text(one, "reason"),
            message: text(one, "message"),
            field: text(one, "field"),
        };
        let details = field::get(status, &["details"]).filter(|details| details.is_object()).map(|details| Details {
            name: text(details, "name"),
            group: text(details, "group"),
            kind: text(details, "kind"),
            uid: text(details, "uid"),
            causes: field::items(details, &["causes"]).iter().map(cause).collect(),
            retry_after_seconds: field::int(details, &["retryAfterSeconds"])
                .and_then(|n| n.try_into().ok())
                .unwrap_or(0),
        });

        let nearest = if code == 422 { Reason::Invalid } else { Reason::Forbidden };
        Status { details, ..Status::new(nearest, message) }.decided(code, &reason)
    }

    /// Applies the failure policy to the outcome of a call, and records the call for the audit log under its `round`
    /// (the first invocation or the reinvocation) and the webhook's `index`.
    ///
    /// # Errors
    /// The request is refused.
    pub fn conclude(
        &self,
        outcome: Result<Option<Value>, Failure>,
        (round, index): (usize, usize),
        remarks: &mut Remarks,
    ) -> Result<Option<Value>, Status> {
        let phase = if self.phase == Phase::Mutate { "mutation" } else { "validating" };
        let key = format!("{phase}.webhook.admission.k8s.io/round_{round}_index_{index}");
        if self.phase == Phase::Mutate {
            let is_mutated = matches!(outcome, Ok(Some(_)));
            let call = json!({"configuration": self.configuration, "webhook": self.name, "mutated": is_mutated});
            remarks.annotations.push((key.clone(), call.to_string()));
        }

        match outcome {
            Ok(changed) => Ok(changed),
            Err(Failure::Refusal(status)) => Err(status),
            Err(Failure::Call(why)) if self.fails_closed => {
                Err(Status::of_webhook(&self.name, &format!("failed calling webhook {:?}: {why}", self.name)))
            }
            Err(Failure::Call(_)) => {
                remarks.annotations.push((format!("failed-open.{key}"), self.name.clone()));
                Ok(None)
            }
        }
    }
}
