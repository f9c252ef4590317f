//! Declarative defaults: the values that Kubernetes' types declare for absent fields.
//!
//! Defaults that depend on other fields are set for each kind by the module `hooks`. Some defaults appear only in
//! Kubernetes' OpenAPI documents, as artefacts of the generator of these documents. Those defaults are not set.

use serde_json::Value;

use crate::kinds::schema::{Node, Shape};

/// Sets the absent fields that have a default, in every object that is present. Idempotent.
pub fn fill(node: Node<'_>, value: &mut Value) {
    match (node.shape(), value) {
        (Shape::Object(object), Value::Object(map)) => object.complete(map, |field, value| {
            let Some(value) = value.filter(|value| !value.is_null()) else { return field.default.clone() };
            fill(node.at(field.ty), value);
            None
        }),
        (Shape::List(element, _), Value::Array(items)) => {
            for item in items {
                fill(node.at(*element), item);
            }
        }
        (Shape::Map(element), Value::Object(map)) => {
            for item in map.values_mut() {
                fill(node.at(*element), item);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::fill;
    use crate::kinds::registry::registry;

    /// A container port gets its protocol, a gRPC probe an empty service name, and an `iscsi` volume its interface. No
    /// other field is added.
    #[test]
    fn absent_fields_get_their_default() {
        let pods = registry().resource("", "v1", "pods").expect("served");
        let mut pod = json!({"spec": {
            "containers": [{"name": "c", "ports": [{"containerPort": 80}, {"containerPort": 53, "protocol": "UDP"}],
                "livenessProbe": {"grpc": {"port": 1}}}],
            "volumes": [{"name": "v", "iscsi": {"lun": 1}}]
        }});

        fill(pods.node(), &mut pod);
        let expected = json!({"spec": {
            "containers": [{"name": "c", "ports": [{"containerPort": 80, "protocol": "TCP"}, {"containerPort": 53, "protocol": "UDP"}],
                "livenessProbe": {"grpc": {"port": 1, "service": ""}}}],
            "volumes": [{"name": "v", "iscsi": {"lun": 1, "iscsiInterface": "default"}}]
        }});
        assert_eq!(pod, expected);

        fill(pods.node(), &mut pod);
        assert_eq!(pod, expected, "filling again changes nothing");
    }

    /// A Service port gets its protocol, but the absent fields of a Deployment have no declared default and are not set
    /// to zero values.
    #[test]
    fn fields_without_default_stay_absent() {
        let services = registry().resource("", "v1", "services").expect("served");
        let mut service = json!({"spec": {"ports": [{"port": 80}]}});
        fill(services.node(), &mut service);
        assert_eq!(service, json!({"spec": {"ports": [{"port": 80, "protocol": "TCP"}]}}));

        let deployments = registry().resource("apps", "v1", "deployments").expect("served");
        let mut deployment = json!({"spec": {"template": {"spec": {}}}});
        fill(deployments.node(), &mut deployment);
        assert_eq!(deployment, json!({"spec": {"template": {"spec": {}}}}));
    }
}
