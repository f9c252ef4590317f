//! Conversion between the version in which an object is served and the one in which it is stored.
//!
//! Events of `events.k8s.io` are stored as core Events, and `autoscaling/v1` autoscalers as `autoscaling/v2`. Other
//! built-in kinds are stored as served. Values for which `autoscaling/v1` has no field are in annotations, as in
//! Kubernetes.
//!
//! A custom resource may be stored in any version of its CustomResourceDefinition. With the conversion strategy `None`
//! only its `apiVersion` changes, and fields that the other version does not have are lost. With `Webhook`, the kind's
//! [`Converter`](crate::kinds::crd::Converter) must already have the webhook's answer; otherwise the conversion fails
//! with [`Unconverted`].

mod autoscaler;
mod event;

use quilt_values::field;
use serde_json::{Map, Value};
use thiserror::Error;

use crate::codec::prune;
use crate::kinds::crd::Purpose;
use crate::kinds::{Kind, api_version};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Conversion {
    None,
    /// `events.k8s.io/v1` Event.
    Event,
    /// `autoscaling/v1` HorizontalPodAutoscaler.
    Autoscaler,
    /// A custom kind: reads apply its schema.
    Custom,
}

impl Conversion {
    pub fn for_kind(kind: &Kind) -> Self {
        if kind.custom.is_some() {
            return Self::Custom;
        }
        if kind.storage_group == kind.group && kind.storage_version == kind.version {
            return Self::None;
        }
        match &*kind.kind {
            "Event" => Self::Event,
            "HorizontalPodAutoscaler" => Self::Autoscaler,
            _ => Self::None,
        }
    }
}

/// The conversion webhook of the CustomResourceDefinition has to convert the object first.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("a webhook has to convert the object first")]
pub struct Unconverted;

pub fn to_stored(kind: &Kind, object: &mut Value) -> Result<(), Unconverted> {
    if kind.custom.is_some() {
        let stored = api_version(&kind.storage_group, &kind.storage_version);
        return if stored == kind.api_version() { Ok(()) } else { to_version(kind, object, &stored, Purpose::Store) };
    }

    if let Some(map) = begin_conversion(kind, object, &kind.storage_group, &kind.storage_version) {
        match Conversion::for_kind(kind) {
            Conversion::None | Conversion::Custom => {}
            Conversion::Event => event::to_core(map),
            Conversion::Autoscaler => autoscaler::to_v2(map),
        }
    }
    Ok(())
}

pub fn to_served(kind: &Kind, object: &mut Value) -> Result<(), Unconverted> {
    if kind.custom.is_some() {
        return to_version(kind, object, &kind.api_version(), Purpose::Read);
    }

    if let Some(map) = begin_conversion(kind, object, &kind.group, &kind.version) {
        match Conversion::for_kind(kind) {
            Conversion::None | Conversion::Custom => {}
            Conversion::Event => event::from_core(map),
            Conversion::Autoscaler => autoscaler::to_v1(map),
        }
    }
    Ok(())
}

/// Returns the name under which a top-level field of a built-in kind is stored.
pub(crate) fn stored_name<'a>(kind: &Kind, name: &'a str) -> &'a str {
    if Conversion::for_kind(kind) == Conversion::Event { event::core_name(name) } else { name }
}

/// Changes a custom resource to the version `to`, and applies the schema of that version.
fn to_version(kind: &Kind, object: &mut Value, to: &str, purpose: Purpose) -> Result<(), Unconverted> {
    if is_for_webhook(kind, object, to) {
        if purpose == Purpose::Read {
            as_stored(kind, object);
        }
        *object = kind.versions.convert(object, to, purpose).ok_or(Unconverted)?;
    } else if let Some(present) = object.get_mut("apiVersion") {
        *present = to.into();
    }

    if let Some(version) = kind.versions.get(to) {
        prune::apply_schema(&version.structural, object);
    }
    Ok(())
}

/// Prunes and defaults a custom resource by the schema of the version in which it is stored. This has to happen before
/// a stored object is sent to a conversion webhook.
pub fn as_stored(kind: &Kind, object: &mut Value) {
    let stored = field::text(object, &["apiVersion"]).and_then(|stored| kind.versions.get(stored));
    if let Some(version) = stored {
        prune::apply_schema(&version.structural, object);
    }
}

/// Whether a custom resource is in another version than `to`, and a webhook has to convert it.
#[must_use]
pub fn is_for_webhook(kind: &Kind, object: &Value, to: &str) -> bool {
    kind.has_webhook() && field::text(object, &["apiVersion"]).is_some_and(|from| from != to)
}

/// Returns a custom resource in the version `to`, to compare it with the fields that field managers own in that
/// version. No schema is applied, so that converting it back loses nothing.
pub(crate) fn for_comparison(kind: &Kind, object: &Value, to: &str) -> Option<Value> {
    let is_empty = field::map(object, &["metadata"]).is_none_or(Map::is_empty)
        && object.as_object().is_none_or(|map| map.keys().all(|key| prune::OWN_MEMBERS.contains(&&**key)));
    if !is_empty && is_for_webhook(kind, object, to) {
        return kind.versions.convert(object, to, Purpose::Compare);
    }

    let mut object = object.clone();
    if let Some(present) = object.get_mut("apiVersion") {
        *present = to.into();
    }
    Some(object)
}

/// Sets `apiVersion` and returns the object's fields for further changes, or returns `None` if the kind needs no
/// conversion.
fn begin_conversion<'a>(
    kind: &Kind,
    object: &'a mut Value,
    group: &str,
    version: &str,
) -> Option<&'a mut Map<String, Value>> {
    if Conversion::for_kind(kind) == Conversion::None {
        return None;
    }

    let map = object.as_object_mut()?;
    if let Some(present) = map.get_mut("apiVersion") {
        *present = api_version(group, version).into();
    }
    Some(map)
}

/// Returns the object at `key`, and creates it if it is absent.
fn section<'a>(map: &'a mut Map<String, Value>, key: &str) -> Option<&'a mut Map<String, Value>> {
    map.entry(key).or_insert_with(|| Value::Object(Map::new())).as_object_mut()
}

#[cfg(test)]
mod tests;
