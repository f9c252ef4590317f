//! Validates the query parameters of a create, an update or a patch, with the same errors as Kubernetes.

use quilt_objects::codec::decode::FieldValidation;
use quilt_values::field_error::{FieldError, Path};
use quilt_values::status::{Resource, Status};

use super::cluster_request::ClusterRequest;
use crate::http::problem::Problem;

/// Checks `dryRun` and `fieldValidation`.
pub(super) fn check(request: &ClusterRequest, verb: &str) -> Result<(), Problem> {
    let query = &request.query;
    let mut errors = Vec::new();
    if query.dry_run().is_err() {
        errors.push(FieldError::not_supported(&Path::new("dryRun"), &query.all("dryRun").collect(), &["All"]));
    }
    if let Some(word) = query.get("fieldValidation").filter(|word| FieldValidation::parse(word).is_none()) {
        errors.push(FieldError::not_supported(
            &Path::new("fieldValidation"),
            &word.into(),
            &["", "Ignore", "Strict", "Warn"],
        ));
    }

    refuse_invalid(verb, &errors)
}

/// Fails with a 422 about the options of `verb`, unless there are no `errors`.
pub(super) fn refuse_invalid(verb: &str, errors: &[FieldError]) -> Result<(), Problem> {
    if errors.is_empty() {
        return Ok(());
    }

    let (plural, kind) = match verb {
        "create" => ("createoptions", "CreateOptions"),
        "update" => ("updateoptions", "UpdateOptions"),
        _ => ("patchoptions", "PatchOptions"),
    };
    Err(Status::invalid(Resource { group: "meta.k8s.io", plural, kind }, "", errors).into())
}
