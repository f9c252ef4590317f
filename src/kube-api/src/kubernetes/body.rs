//! Decodes request bodies. JSON, YAML and protobuf all become the same JSON value, checked against the type of its
//! kind.

use bytes::Bytes;
use quilt_objects::codec::decode::{self, Decoded};
use quilt_objects::kinds::registry::registry;
use quilt_objects::kinds::{Kind, Target};
use quilt_values::document::{self, DecodeError};
use serde_json::Value;

use crate::http::negotiate::{BodyType, body_type};
use crate::http::problem::Problem;
use crate::kubernetes::cluster_request::ClusterRequest;

const MEDIA_TYPES: [&str; 3] = ["application/json", "application/yaml", "application/vnd.kubernetes.protobuf"];

impl From<DecodeError> for Problem {
    fn from(error: DecodeError) -> Self {
        error.status().into()
    }
}

/// Decodes a request's body, which must be an object of the type `target`.
pub(crate) fn decode(request: &ClusterRequest, bytes: &Bytes, target: Target<'_>) -> Result<Decoded, Problem> {
    let validation = request.query.field_validation()?;
    let unsupported = || Problem::unsupported_media_type(&MEDIA_TYPES);
    let decoded = match body_type(&request.headers).map_err(|_| unsupported())? {
        BodyType::Json => decode::json(target, bytes, validation)?,
        BodyType::Yaml => decode::parsed(target, document::yaml(bytes)?, validation)?,
        // Custom resources have no protobuf schema.
        BodyType::Protobuf if target.custom.is_some() => return Err(unsupported()),
        BodyType::Protobuf => decode::protobuf(registry(), target, bytes)?,
    };

    request.credentials.audit_event().decoded(&decoded.object);
    Ok(decoded)
}

/// Decodes the body of a DELETE. Clients send `DeleteOptions` with various `apiVersion`s, such as that of the deleted
/// resource, so several are tried. If none fits, the first error is returned.
pub(crate) fn delete_options(request: &ClusterRequest, kind: Option<&Kind>, bytes: &Bytes) -> Result<Value, Problem> {
    let target = registry().delete_options();
    let first = match decode(request, bytes, target) {
        Ok(decoded) => return Ok(decoded.object),
        Err(problem) => problem,
    };

    let mut others = kind.map(|kind| (&*kind.group, &*kind.version)).into_iter().chain([("meta.k8s.io", "v1")]);
    others
        .find_map(|(group, version)| decode(request, bytes, Target { group, version, ..target }).ok())
        .map(|decoded| decoded.object)
        .ok_or(first)
}
