//! Gives objects the form in which Go writes them: with every struct that is not a pointer, such as `resources: {}`,
//! with the zeros of required fields, and with resource quantities in whole thousandths. Clients' JSON patches and
//! output templates rely on these fields.
//!
//! Fields that Go writes as `null` stay absent, because earlier releases of the agent, Quilt's counterpart of the
//! kubelet, cannot read such nulls.

use quilt_values::field;
use quilt_values::quantity::Quantity;
use serde_json::{Map, Value};

use crate::codec::decode::zero;
use crate::kinds::schema::{Node, Shape};
use crate::kinds::{Kind, Origin, pod_spec};

/// Adds the fields that Go would write to an object of a built-in kind, and rounds its resource amounts. Idempotent.
pub(crate) fn fill(kind: &Kind, object: &mut Value) {
    if kind.origin == Origin::BuiltIn && kind.group != "quilt.sh" {
        // Do not round the quantities of two groups, as in Kubernetes: the quantities of devices (`resource.k8s.io`)
        // are not resource lists, and the overhead of a RuntimeClass (`node.k8s.io`) is left as it is.
        let rounds = !["resource.k8s.io", "node.k8s.io"].contains(&&*kind.group);
        fill_value(kind.node(), object, rounds);
    }
}

fn fill_value(node: Node<'_>, value: &mut Value, rounds: bool) {
    match (node.shape(), value) {
        (Shape::Object(object), Value::Object(map)) => object.complete(map, |field, value| {
            let inner = node.at(field.ty);
            if let Some(value) = value {
                fill_value(inner, value, rounds);
                return None;
            }

            let is_written = || match inner.shape() {
                Shape::Object(_) | Shape::Quantity | Shape::IntOrString | Shape::Duration => true,
                Shape::Bool | Shape::Int32 | Shape::Int64 | Shape::String => !field.omitempty,
                _ => false,
            };
            if field.pointer || !is_written() {
                return None;
            }

            let mut value = zero(inner);
            fill_value(inner, &mut value, rounds);
            Some(value)
        }),
        (Shape::List(element, _), Value::Array(items)) => {
            items.iter_mut().for_each(|item| fill_value(node.at(*element), item, rounds));
        }
        (Shape::Map(element), Value::Object(map)) => match node.at(*element).shape() {
            Shape::Quantity if rounds => map.values_mut().for_each(round),
            _ => map.values_mut().for_each(|item| fill_value(node.at(*element), item, rounds)),
        },
        _ => {}
    }
}

fn round(value: &mut Value) {
    if let Some(amount) = Quantity::from_value(value).ok().filter(|amount| amount.nano() % 1_000_000 != 0) {
        *value = Quantity::milli(amount.milli_value()).to_string().into();
    }
}

/// Returns a copy of the object without the empty structs that [`fill`] adds. Validation rules would treat them as
/// fields that the user has set.
pub(crate) fn without_empty_structs(kind: &Kind, object: &Value) -> Value {
    let mut object = object.clone();
    strip(kind.node(), &mut object);
    object
}

fn strip(node: Node<'_>, value: &mut Value) {
    match (node.element(), value) {
        (Some(element), Value::Array(items)) => items.iter_mut().for_each(|item| strip(element, item)),
        (None, Value::Object(map)) => map.retain(|key, value| {
            let Some((field, inner)) = node.field(key) else { return true };
            strip(inner, value);
            field.pointer || inner.object().is_none() || !value.as_object().is_some_and(Map::is_empty)
        }),
        _ => {}
    }
}

/// Returns the path of a workload's Pod template. Any change of the template starts a rollout.
pub(crate) fn template_path(kind: &Kind) -> Option<&'static [&'static str]> {
    pod_spec::path(kind)?.split_last().map(|(_, template)| template).filter(|template| !template.is_empty())
}

/// If `new` and `old` have the same Pod template, replaces it in both by the template in `stored`, which may lack the
/// fields of [`fill`]. So filling alone starts no rollout.
pub(crate) fn keep_template(kind: &Kind, new: &mut Value, old: &mut Value, stored: &Value) {
    if let Some(path) = template_path(kind).filter(|path| field::get(new, path) == field::get(old, path)) {
        field::keep(new, stored, path);
        field::keep(old, stored, path);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::registry::registry;

    #[test]
    fn structs_are_written_and_amounts_rounded() {
        let kind = registry().kind("", "v1", "Pod").expect("a kind");
        let pod = |cpu: &str| json!({"spec": {"containers": [{"name": "a"}], "securityContext": {}, "overhead": {"cpu": cpu}}});
        let mut filled = pod("500u");
        fill(kind, &mut filled);

        assert_eq!(filled["spec"]["containers"][0]["resources"], json!({}));
        assert_eq!(filled["status"], json!({}));
        assert_eq!(without_empty_structs(kind, &filled), pod("1m"));
    }

    #[test]
    fn an_unchanged_template_stays_as_it_is_stored() {
        let kind = registry().kind("apps", "v1", "Deployment").expect("a kind");
        let with =
            |image: &str| json!({"spec": {"template": {"spec": {"containers": [{"name": "a", "image": image}]}}}});

        for (image, is_kept) in [("old", true), ("new", false)] {
            let mut new = with(image);
            let mut old = with("old");
            [&mut new, &mut old].into_iter().for_each(|object| fill(kind, object));

            keep_template(kind, &mut new, &mut old, &with("old"));
            assert_eq!(new["spec"]["template"] == with(image)["spec"]["template"], is_kept);
        }
    }
}
