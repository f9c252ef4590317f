//! [`Scale`]: where the `scale` subresource of a custom kind finds its values.

use quilt_values::field;
use quilt_values::field_error::{FieldError, Path};
use serde_json::Value;

/// The paths of the `scale` subresource's values in a custom object. Each path is a list of field names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scale {
    pub spec_replicas: Vec<String>,
    pub status_replicas: Vec<String>,
    pub label_selector: Option<Vec<String>>,
}

impl Scale {
    pub(crate) fn parse(scale: &Value) -> Self {
        let steps = |key: &str| -> Option<Vec<String>> {
            let path = field::text(scale, &[key])?.strip_prefix('.')?;
            Some(path.split('.').map(str::to_owned).collect())
        };
        Self {
            spec_replicas: steps("specReplicasPath").unwrap_or_default(),
            status_replicas: steps("statusReplicasPath").unwrap_or_default(),
            label_selector: steps("labelSelectorPath"),
        }
    }

    /// Reads the number of replicas at `path`.
    ///
    /// # Errors
    /// A value that is not an integer.
    pub(crate) fn replicas(&self, path: &[String], object: &Value) -> Result<Option<i64>, String> {
        let Some(value) = value_at(path, object)? else { return Ok(None) };
        value.as_i64().map(Some).ok_or_else(|| wrong_type(path, value, "int64"))
    }

    /// Reads the label selector, if the definition names a path for it.
    ///
    /// # Errors
    /// A value that is not a string.
    pub(crate) fn selector<'a>(&self, object: &'a Value) -> Result<Option<&'a str>, String> {
        let Some(path) = &self.label_selector else { return Ok(None) };
        let Some(value) = value_at(path, object)? else { return Ok(None) };
        value.as_str().map(Some).ok_or_else(|| wrong_type(path, value, "string"))
    }

    /// Adds an error for each value that the subresource could not read, and for each number of replicas that is out of
    /// range. A write of only the status skips `spec_replicas`.
    pub(crate) fn check(&self, object: &Value, part: WrittenPart, errors: &mut Vec<FieldError>) {
        if part == WrittenPart::All {
            self.check_replicas(&self.spec_replicas, object, errors);
        }
        self.check_replicas(&self.status_replicas, object, errors);

        if let (Err(problem), Some(path)) = (self.selector(object), &self.label_selector) {
            errors.push(FieldError::invalid(&at(path), &"".into(), &problem));
        }
    }

    fn check_replicas(&self, path: &[String], object: &Value, errors: &mut Vec<FieldError>) {
        let invalid = |value: i64, detail: &str| FieldError::invalid(&at(path), &value.into(), detail);
        match self.replicas(path, object) {
            Err(problem) => errors.push(invalid(0, &problem)),
            Ok(Some(number)) if number < 0 => errors.push(invalid(number, "should be a non-negative integer")),
            Ok(Some(number)) if number > i64::from(i32::MAX) => {
                errors.push(invalid(number, &format!("should be less than or equal to {}", i32::MAX)));
            }
            Ok(_) => {}
        }
    }
}

/// The part of the object that a write changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WrittenPart {
    All,
    Status,
}

fn at(path: &[String]) -> Path {
    Path::new(&format!(".{}", path.join(".")))
}

fn value_at<'a>(path: &[String], object: &'a Value) -> Result<Option<&'a Value>, String> {
    let mut value = object;
    for (depth, name) in path.iter().enumerate() {
        let Value::Object(map) = value else {
            return Err(wrong_type(path.get(..depth).unwrap_or_default(), value, "map[string]interface {}"));
        };
        match map.get(name) {
            Some(next) => value = next,
            None => return Ok(None),
        }
    }

    Ok(Some(value))
}

/// Words a type mismatch as Kubernetes does, with the names of Go's types.
fn wrong_type(path: &[String], value: &Value, expected: &str) -> String {
    let found = match value {
        Value::Null => "<nil>",
        Value::Bool(_) => "bool",
        Value::Number(number) if number.is_f64() => "float64",
        Value::Number(_) => "int64",
        Value::String(_) => "string",
        Value::Array(_) => "[]interface {}",
        Value::Object(_) => "map[string]interface {}",
    };

    let shown = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    format!(".{} accessor error: {shown} is of the type {found}, expected {expected}", path.join("."))
}
