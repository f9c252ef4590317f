//! [`WorkloadSpec`]: the spec of a workload in a request. Unknown fields are kept.

use quilt_api_types::field;
use quilt_api_types::workloads::NewWorkload;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::WORKLOADS;
use quilt_kube_api::write::admission;
use serde_json::{Map, Value, json};

use crate::request::fields;

/// A spec whose fields have the right types.
#[derive(Debug)]
pub(crate) struct WorkloadSpec {
    spec: Map<String, Value>,
    name: String,
}

impl WorkloadSpec {
    /// Reads the spec from the body of a request.
    ///
    /// # Errors
    /// 422 with every field that is missing or has the wrong type.
    pub(crate) fn read(body: &Map<String, Value>) -> Result<Self, Problem> {
        const COMMAND: &str = field!(NewWorkload.command);

        let (NewWorkload { name, image, command, .. }, mut faults) = fields::read_with_faults(body)?;
        let has_image = image.is_some_and(|image| !image.is_empty());
        if !has_image && command.is_none() {
            faults.add(COMMAND, "array of strings", "null");
        }
        faults.finish()?;

        // An empty `command` with an image counts as absent, so the image's own command runs. Responses show an absent
        // command as an empty list, which a client may send back.
        let uses_image_command = has_image && command.is_some_and(|command| command.is_empty());
        let mut spec = body.clone();
        // Null means absent.
        spec.retain(|key, value| !(value.is_null() || (uses_image_command && key == COMMAND)));
        Ok(Self { spec, name })
    }

    /// Validates the values with the same rules as the Kubernetes API.
    ///
    /// # Errors
    /// 400 with the invalid field.
    pub(crate) fn check(&self) -> Result<(), Problem> {
        let mut object = json!({"metadata": {"name": "checked", "namespace": "default"}, "spec": self.spec});
        admission::create(WORKLOADS.kind(), &mut object)
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn document(&self) -> Value {
        Value::Object(self.spec.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quilt_kube_api::http::problem::Code;

    fn code(body: &Value) -> Result<(), Code> {
        let body = body.as_object().expect("object");
        WorkloadSpec::read(body).and_then(|spec| spec.check()).map_err(|problem| problem.envelope().code)
    }

    #[test]
    fn specs_are_validated() {
        let with = |field: &str, value: Value| {
            let mut body = json!({"name": "w", "replicas": 1, "command": ["x"]});
            body[field] = value;
            code(&body)
        };

        assert_eq!(with("unknown", json!({"a": [1]})), Ok(()));
        assert_eq!(with("image", Value::Null), Ok(()));
        assert_eq!(with("cpu_limit_percent", json!(12.5)), Ok(()));

        for (value, expected) in [
            (json!(0), Code::ValidationFailed),
            (json!(-1), Code::ValidationFailed),
            (json!(10_001), Code::ValidationFailed),
            (json!(1.5), Code::UnprocessableEntity),
            (json!("3"), Code::UnprocessableEntity),
            (Value::Null, Code::UnprocessableEntity),
        ] {
            assert_eq!(with("replicas", value.clone()), Err(expected), "{value}");
        }

        assert_eq!(with("command", json!([])), Err(Code::ValidationFailed));
        assert_eq!(with("command", Value::Null), Err(Code::UnprocessableEntity));
        assert_eq!(with("command", json!("x")), Err(Code::UnprocessableEntity));
        assert_eq!(with("gpu_ids", json!(["a"])), Err(Code::ValidationFailed));
        assert_eq!(with("name", json!("")), Err(Code::ValidationFailed));
        assert_eq!(with("memory_limit_mb", json!(0)), Err(Code::ValidationFailed));
        assert_eq!(with("cpu_limit_percent", json!(0)), Err(Code::ValidationFailed));
        assert_eq!(with("environment", json!({"A": 1})), Err(Code::UnprocessableEntity));
    }

    /// An image has a command of its own, so none is required. An empty list means the same as none.
    #[test]
    fn a_command_is_optional_with_an_image() {
        let spec =
            |image: &str, command: Value| json!({"name": "w", "replicas": 1, "image": image, "command": command});

        assert_eq!(code(&spec("web:1", Value::Null)), Ok(()));
        assert_eq!(code(&spec("web:1", json!([]))), Ok(()));
        assert_eq!(code(&spec("web:1", json!("x"))), Err(Code::UnprocessableEntity));
        assert_eq!(code(&spec("", Value::Null)), Err(Code::UnprocessableEntity));
        assert_eq!(code(&spec("", json!([]))), Err(Code::ValidationFailed));

        let [none, empty] = [Value::Null, json!([])].map(|command| {
            let body = spec("web:1", command);
            WorkloadSpec::read(body.as_object().expect("object")).expect("valid").document()
        });
        assert_eq!(none, empty);
    }
}
