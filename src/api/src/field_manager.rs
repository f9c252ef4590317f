//! Records in `metadata.managedFields` who owns the fields that a write changes.

use http::header::USER_AGENT;
use quilt_objects::apply::{self, Writer};
use quilt_objects::kind::Kind;
use quilt_objects::status::{Resource, Status};
use quilt_objects::validate::{FieldError, Path};
use serde_json::Value;

use crate::admission::Part;
use crate::negotiate::{PatchType, patch_type};
use crate::problem::Problem;
use crate::request::KubeRequest;

const NAME_BYTES_MAX: usize = 128;

#[derive(Clone, Copy, Debug)]
pub(crate) struct FieldManager<'a> {
    pub(crate) name: &'a str,
    /// The subresource through which it writes; empty for the object itself.
    pub(crate) subresource: &'a str,
}

/// The control plane itself, and the Quilt API.
pub(crate) const QUILT: FieldManager<'_> = FieldManager { name: "quilt", subresource: "" };

impl<'a> FieldManager<'a> {
    /// `?fieldManager=`, or else the first part of the User-Agent.
    pub(crate) fn of(request: &'a KubeRequest) -> Result<Self, Problem> {
        let verb = request.attributes.verb.as_str();
        let is_apply = verb == "patch" && patch_type(&request.headers) == Ok(PatchType::Apply);
        let name = request.query.get("fieldManager").unwrap_or_default();
        let field = Path::new("fieldManager");
        let mut errors = Vec::new();
        if name.len() > NAME_BYTES_MAX {
            errors.push(FieldError::too_long(&field, NAME_BYTES_MAX));
        }
        if let Some((at, character)) = name.char_indices().find(|(_, character)| character.is_control()) {
            let why = format!("invalid character U+{:04X} (at position {at})", u32::from(character));
            errors.push(FieldError::invalid(&field, &Value::from(name), &why));
        }
        if is_apply && name.is_empty() {
            errors.push(FieldError::required(&field, "is required for apply patch"));
        }
        if verb == "patch" && !is_apply && request.query.has("force") {
            errors.push(FieldError::forbidden(&Path::new("force"), "may not be specified for non-apply patch"));
        }
        if !errors.is_empty() {
            let (plural, kind) = match verb {
                "create" => ("createoptions", "CreateOptions"),
                "update" => ("updateoptions", "UpdateOptions"),
                _ => ("patchoptions", "PatchOptions"),
            };
            return Err(Status::invalid(Resource { group: "meta.k8s.io", plural, kind }, "", &errors).into());
        }
        let agent = request.headers.get(USER_AGENT).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let agent = agent.split('/').next().unwrap_or_default();
        let name = if name.is_empty() { agent.get(..NAME_BYTES_MAX).unwrap_or(agent) } else { name };
        Ok(Self { name, subresource: &request.attributes.subresource })
    }

    pub(crate) fn writer(self, now: &'a str) -> Writer<'a> {
        Writer { manager: self.name, subresource: self.subresource, now }
    }

    /// Records it as the owner of what differs between `old` and `new`.
    pub(crate) fn track(self, kind: &Kind, part: Part, old: Option<&Value>, new: &mut Value, now: &str) {
        let subresource = match part {
            // An agent reports the status of its node together with labels and annotations.
            Part::Status | Part::Whole => "status",
            Part::Main | Part::Approval | Part::EphemeralContainers | Part::Subresource => self.subresource,
        };
        apply::track(kind, old, new, FieldManager { name: self.name, subresource }.writer(now));
    }
}
