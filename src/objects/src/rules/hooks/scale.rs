//! The `scale` subresource: reads any scalable object as an `autoscaling/v1` Scale, and writes a Scale to it.

use quilt_values::field;
use quilt_values::field_error::{FieldError, Path};
use quilt_values::label_selector::LabelSelector;
use quilt_values::status::Status;
use serde_json::{Value, json};

use crate::kinds::{Kind, crd};

/// The value of `spec.replicas` in a Scale whose custom object has no replica count. Only `before_patch` returns such a
/// Scale, and `write` refuses it unless the patch has replaced the value.
const UNSET: i64 = i32::MIN as i64;

/// Returns the Scale of `object`.
///
/// # Errors
/// A custom object has no replica count at the `specReplicasPath` of its CustomResourceDefinition, or has a value of
/// the wrong type.
pub fn read(kind: &Kind, object: &Value) -> Result<Value, Status> {
    let scale = before_patch(kind, object)?;
    match custom_scale(kind) {
        Some(custom) if field::int(&scale, &["spec", "replicas"]) == Some(UNSET) => {
            let path = custom.spec_replicas.join(".");
            Err(Status::internal(&format!("the spec replicas field \".{path}\" does not exist")))
        }
        _ => Ok(scale),
    }
}

/// Returns the Scale that a patch is applied to. Unlike [`read`], this accepts an object without replicas.
///
/// # Errors
/// A value of the wrong type in a custom object.
pub fn before_patch(kind: &Kind, object: &Value) -> Result<Value, Status> {
    let mut metadata = json!({});
    for field in ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"] {
        if let Some(value) = field::get(object, &["metadata", field]) {
            field::set(&mut metadata, &[field], value.clone());
        }
    }

    let (replicas, status) = match custom_scale(kind) {
        Some(custom) => custom_values(custom, object).map_err(|problem| Status::internal(&problem))?,
        None => built_in_values(kind, object),
    };

    Ok(
        json!({"kind": "Scale", "apiVersion": "autoscaling/v1", "metadata": metadata, "spec": {"replicas": replicas}, "status": status}),
    )
}

fn custom_scale(kind: &Kind) -> Option<&crd::Scale> {
    kind.custom.as_ref()?.scale.as_ref()
}

/// Returns `spec.replicas` and the status of the Scale of a built-in object.
fn built_in_values(kind: &Kind, object: &Value) -> (i64, Value) {
    let replicas = field::int(object, &["spec", "replicas"]).unwrap_or(0);
    let mut status = json!({"replicas": field::int(object, &["status", "replicas"]).unwrap_or(0)});
    let ready = ["readyReplicas", "running"].iter().find_map(|field| field::int(object, &["status", field]));
    field::set(&mut status, &["readyReplicas"], ready.unwrap_or(0));

    let selector = selector(kind, object);
    if !selector.is_empty() {
        field::set(&mut status, &["selector"], selector);
    }

    (replicas, status)
}

/// Returns `spec.replicas` and the status of the Scale of a custom object.
fn custom_values(scale: &crd::Scale, object: &Value) -> Result<(i64, Value), String> {
    let replicas = scale.replicas(&scale.spec_replicas, object)?.unwrap_or(UNSET);
    let mut status = json!({"replicas": scale.replicas(&scale.status_replicas, object)?.unwrap_or(0)});
    if let Some(selector) = scale.selector(object)?.filter(|selector| !selector.is_empty()) {
        field::set(&mut status, &["selector"], selector);
    }

    Ok((replicas, status))
}

/// The selector of the object's Pods as text; empty if it has none.
fn selector(kind: &Kind, object: &Value) -> String {
    match field::get(object, &["spec", "selector"]) {
        Some(selector) if kind.kind == "ReplicationController" => {
            LabelSelector::from_map(selector.as_object()).to_string()
        }
        Some(selector) => {
            LabelSelector::from_object(Some(selector)).map(|selector| selector.to_string()).unwrap_or_default()
        }
        None => field::text_or_empty(object, &["status", "selector"]).to_owned(),
    }
}

/// Sets the replicas of `object` to those of `scale`, 0 if absent.
///
/// # Errors
/// A number that is negative or does not fit 32 bits. `object` is then unchanged.
pub fn write(kind: &Kind, object: &mut Value, scale: &Value) -> Result<(), Status> {
    let custom = custom_scale(kind);
    let requested = field::get(scale, &["spec", "replicas"]).cloned().unwrap_or_else(|| json!(0));
    if let Some(custom) = custom
        && requested == json!(UNSET)
    {
        let path = custom.spec_replicas.join(".");
        return Err(Status::bad_request(format!("the spec replicas field \".{path}\" cannot be empty")));
    }

    let refused = |detail: &str| {
        let error = FieldError::invalid(&Path::new("spec").child("replicas"), &requested, detail);
        let scale = quilt_values::status::Resource { group: "autoscaling", plural: "scales", kind: "Scale" };
        Status::invalid(
            if custom.is_some() { kind.into() } else { scale },
            field::text_or_empty(object, &["metadata", "name"]),
            &[error],
        )
    };

    let replicas = requested.as_i64().filter(|number| i32::try_from(*number).is_ok());
    let replicas = replicas.ok_or_else(|| refused("must be a 32-bit integer"))?;
    if replicas < 0 {
        return Err(refused("must be greater than or equal to 0"));
    }

    match custom {
        Some(custom) => {
            let path: Vec<&str> = custom.spec_replicas.iter().map(String::as_str).collect();
            field::set(object, &path, replicas);
        }
        None => field::set(object, &["spec", "replicas"], replicas),
    }

    Ok(())
}
