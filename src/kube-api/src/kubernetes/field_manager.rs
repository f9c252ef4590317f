//! Finds the field manager of a request: the name under which `managedFields` records the fields that it writes.

use http::header::USER_AGENT;
use quilt_values::field_error::{FieldError, Path};
use serde_json::Value;

use super::request::KubeRequest;
use crate::http::problem::Problem;
use crate::write::field_manager::FieldManager;

const NAME_BYTES_MAX: usize = 128;

/// Returns the manager that the query parameter `fieldManager` names, or else the first part of the User-Agent.
pub(super) fn for_request(request: &KubeRequest) -> Result<FieldManager<'_>, Problem> {
    let verb = request.attributes.verb.as_str();
    let is_apply = request.is_apply();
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
    super::options::refuse_invalid(verb, &errors)?;

    let agent = request.headers.get(USER_AGENT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let agent = agent.split('/').next().unwrap_or_default();
    let name = if name.is_empty() { agent.get(..NAME_BYTES_MAX).unwrap_or(agent) } else { name };
    Ok(FieldManager { name, subresource: &request.attributes.subresource })
}
