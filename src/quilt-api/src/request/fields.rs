//! Reads the body of a request as its type, and reports all missing and mistyped fields in a single 422 response.
//!
//! `null` means absent, and unknown fields are ignored. A *fault* is a missing or mistyped field. serde would stop at
//! the first fault, so the fields are compared with the JSON schema of the type first.

use quilt_api_types::Object;
use quilt_api_types::service::ErrorDetails;
use quilt_kube_api::http::problem::{Code, Problem};
use quilt_values::document::{self, DecodeError};
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde::de::value::MapDeserializer;
use serde_json::{Value, json};

use crate::openapi::schemas::{self, REQUESTS, is_nullable, json_type, referenced};
use crate::response::refuse::{self, clip};

/// The check of a list stops after this many faults in it.
const LIST_FAULTS_MAX: usize = 100;

/// The missing and mistyped fields of a request.
pub(crate) struct Faults {
    /// The schema of the request.
    request: &'static Value,
    found: Vec<Fault>,
    /// The error for a list that is too long. It is returned only if there are no faults.
    too_many_items: Option<Problem>,
}

struct Fault {
    field: String,
    expected: String,
    received: &'static str,
    /// What is wrong inside the field, if its own JSON type is right.
    cause: Option<String>,
}

/// Returns the name of a value's JSON type, for error responses.
pub(crate) const fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// Decodes a request body.
///
/// # Errors
/// 422 with every field that is missing or has the wrong type.
pub(crate) fn read<T: DeserializeOwned + Serialize + Default + JsonSchema>(body: &Object) -> Result<T, Problem> {
    let (request, faults) = read_with_faults(body)?;
    faults.finish()?;
    Ok(request)
}

/// Like [`read`], for callers that add faults of their own. Until [`Faults::finish`] has succeeded, fields of the
/// request may be empty because they are invalid.
pub(crate) fn read_with_faults<T: DeserializeOwned + Serialize + Default + JsonSchema>(
    body: &Object,
) -> Result<(T, Faults), Problem> {
    let name = T::schema_name();
    #[cfg(test)]
    super::observed::note_request(&name);
    let request = REQUESTS.get(&*name).ok_or_else(|| refuse::internal(format!("no route takes a {name}")))?;

    let mut faults = Faults { request, found: Vec::new(), too_many_items: None };
    let empty = json!(T::default());
    let largest = json!(i64::MAX);
    let decode = |values: &[(&str, &Value)]| T::deserialize(MapDeserializer::new(values.iter().copied()));

    // Every field begins with its default value, and gets the value from the body only if that has the right type.
    let mut values: Vec<_> = schemas::fields(request).map(|(field, _)| (field, &empty[field])).collect();
    for (index, (field, schema)) in schemas::fields(request).enumerate() {
        let value = body.get(field).unwrap_or(&Value::Null);
        if !faults.check(field, schema, value) {
            continue;
        }

        // Replace an integer above the range of i64 with `i64::MAX`. Its type is right, so it is no fault, and the
        // handler's range check refuses it later.
        let is_huge = json_type(schema) == "integer" && value.is_u64() && !value.is_i64();
        values[index].1 = if is_huge { &largest } else { value };

        // A nested object counts as one fault, whatever is wrong in it. So does a map of objects.
        if let Some((path, cause)) = find_mistyped(schema, value) {
            faults.add_inner(field, schema, value, format!("{field}{path} {cause}"));
            values[index].1 = &empty[field];
        }
    }

    if let Ok(request) = decode(&values) {
        return Ok((request, faults));
    }

    // Decoding has failed although the body matches the schema. That is possible because the schema does not say which
    // inner fields have defaults, or how wide an integer is. So decode again, adding one field at a time, to find those
    // that serde refuses.
    let mut valid: Vec<_> = values.iter().map(|(field, _)| (*field, &empty[field])).collect();
    for (index, (field, value)) in values.into_iter().enumerate() {
        valid[index].1 = value;
        if let Err(error) = decode(&valid) {
            faults.add_inner(field, &request["properties"][field], value, clip(&error.to_string()));
            valid[index].1 = &empty[field];
        }
    }

    Ok((decode(&valid).map_err(refuse::internal)?, faults))
}

/// Finds the first value of a wrong type at any depth. Returns its path below `value`, and what is wrong with it.
fn find_mistyped(schema: &Value, value: &Value) -> Option<(String, String)> {
    let schema = referenced(schema).and_then(|name| REQUESTS.get(name)).unwrap_or(schema);
    if value.is_null() || json_type(schema).is_empty() {
        return None;
    }

    let (expected, has_type) = compare(schema, value);
    match value {
        _ if !has_type => Some((String::new(), format!("must be of type {expected}, not {}", type_name(value)))),
        Value::Array(items) => items.iter().enumerate().find_map(|(index, item)| {
            let (path, cause) = find_mistyped(&schema["items"], item)?;
            Some((format!("[{index}]{path}"), cause))
        }),
        Value::Object(members) => members.iter().find_map(|(name, member)| {
            let schema = schema["properties"].get(name).unwrap_or_else(|| &schema["additionalProperties"]);
            let (path, cause) = find_mistyped(schema, member)?;
            Some((format!(".{}{path}", clip(name)), cause))
        }),
        _ => None,
    }
}

/// Returns the name of a field's type for error responses, and whether `value` has that type.
fn compare<'a>(schema: &'a Value, value: &Value) -> (&'a str, bool) {
    match json_type(schema) {
        // `3.0` is not an integer.
        "integer" => ("integer", value.is_i64() || value.is_u64()),
        "array" if json_type(&schema["items"]) == "string" => {
            ("array of strings", value.as_array().is_some_and(|items| items.iter().all(Value::is_string)))
        }
        "object" if json_type(&schema["additionalProperties"]) == "string" => {
            ("object of strings", value.as_object().is_some_and(|map| map.values().all(Value::is_string)))
        }
        "" => ("object", value.is_object()),
        name => (name, name == type_name(value)),
    }
}

impl Faults {
    /// Records what is wrong with the value of a field, and with the objects in a list. Returns whether it is valid.
    fn check(&mut self, field: &str, schema: &Value, value: &Value) -> bool {
        let (expected, has_type) = compare(schema, value);
        let is_valid = has_type || (value.is_null() && is_nullable(schema));
        if !is_valid {
            self.found.push(Fault {
                field: field.into(),
                expected: expected.into(),
                received: type_name(value),
                cause: None,
            });
            return false;
        }

        // A list of enum values.
        if let Some(words) = schema["items"]["enum"].as_array()
            && let Some(unknown) = value.as_array().into_iter().flatten().find(|item| !words.contains(item))
        {
            let words: Vec<&str> = words.iter().filter_map(Value::as_str).collect();
            self.add(field, format!("array of {}", words.join(" | ")), type_name(unknown));
            return false;
        }

        // A list of objects.
        let object = referenced(&schema["items"]).and_then(|name| REQUESTS.get(name));
        let (Some(object), Some(items)) = (object, value.as_array()) else { return true };

        let before = self.found.len();
        let items_max = schema["maxItems"].as_u64().and_then(|max| max.try_into().ok()).unwrap_or(usize::MAX);
        for (index, item) in items.iter().take(items_max).enumerate() {
            if self.found.len() - before >= LIST_FAULTS_MAX {
                break;
            }
            if self.check(&format!("{field}[{index}]"), &schema["items"], item) {
                for (name, schema) in schemas::fields(object) {
                    self.check(&format!("{field}[{index}].{name}"), schema, &item[name]);
                }
            }
        }

        if items.len() > items_max {
            let range = format!("at most {items_max} {field}");
            self.too_many_items =
                Some(refuse::invalid(field, format!("{field} must have {range}"), &[&range], items.len()));
            return false;
        }

        self.found.len() == before
    }

    /// Records a fault inside an object, a map or a list.
    fn add_inner(&mut self, field: &str, schema: &Value, value: &Value, cause: String) {
        let expected = match referenced(&schema["additionalProperties"]).or_else(|| referenced(&schema["items"])) {
            Some(element) => format!("{} of {element}", json_type(schema)),
            None => referenced(schema).unwrap_or_else(|| json_type(schema)).to_owned(),
        };
        self.found.push(Fault { field: field.into(), expected, received: type_name(value), cause: Some(cause) });
    }

    /// Records a fault that the caller has found, unless the field has one already.
    pub(crate) fn add(&mut self, field: &str, expected: impl Into<String>, received: &'static str) {
        if !self.found.iter().any(|fault| fault.field == field) {
            self.found.push(Fault { field: field.into(), expected: expected.into(), received, cause: None });
        }
    }

    /// Reads a string that contains a JSON collection. An empty string, `{}` and `[]` all mean an empty collection,
    /// because clients use each of them. Invalid JSON is a 400 error; a value that `read` rejects is a fault like any
    /// other.
    pub(crate) fn json_text<T: Default>(
        &mut self,
        field: &str,
        text: Option<&str>,
        expected: &str,
        read: impl FnOnce(&Value) -> Option<T>,
    ) -> Result<Option<T>, Problem> {
        let Some(text) = text else { return Ok(None) };
        if text.trim().is_empty() {
            return Ok(Some(T::default()));
        }

        let value = document::parse(text.as_bytes()).map(|parsed| parsed.value).map_err(|error| {
            let error = if let DecodeError::Syntax(cause) = error { cause } else { error.to_string() };
            refuse::with(Code::BadRequest, format!("{field} is not valid JSON: {error}"))
                .details(ErrorDetails::new(field, &["a string that contains JSON"]).received(clip(text)))
        })?;

        match &value {
            Value::Null => return Ok(None),
            Value::Object(map) if map.is_empty() => return Ok(Some(T::default())),
            Value::Array(list) if list.is_empty() => return Ok(Some(T::default())),
            _ => {}
        }

        let read = read(&value);
        if read.is_none() {
            self.add(field, format!("string that contains JSON: {expected}"), type_name(&value));
        }
        Ok(read)
    }

    /// Ends the check of the request.
    ///
    /// # Errors
    /// 422 with all recorded faults, if there are any.
    pub(crate) fn finish(mut self) -> Result<(), Problem> {
        let position = |fault: &Fault| {
            schemas::fields(self.request).position(|(name, _)| fault.field.split('[').next() == Some(name))
        };
        self.found.sort_by_cached_key(position);

        let Some(first) = self.found.first() else {
            return self.too_many_items.map_or(Ok(()), Err);
        };
        let expected = self.found.iter().map(|fault| format!("{}: {}", fault.field, fault.expected)).collect();

        let message = if let Some(cause) = &first.cause {
            format!("field '{}' is invalid: {cause}", first.field)
        } else if first.received == "null" {
            format!("field '{}' is required", first.field)
        } else {
            format!("field '{}' must be of type {}, not {}", first.field, first.expected, first.received)
        };

        let details = ErrorDetails { field: first.field.clone(), expected, received: Some(first.received.into()) };
        Err(refuse::with(Code::UnprocessableEntity, message).details(details))
    }
}

/// Checks an integer's range.
///
/// # Errors
/// 400 naming the field.
pub(crate) fn in_range(field: &str, value: i64, min: i64, max: i64) -> Result<i64, Problem> {
    #[cfg(test)]
    super::observed::note_range(field, min, max);
    if (min..=max).contains(&value) {
        Ok(value)
    } else {
        let range = format!("an integer from {min} to {max}");
        Err(refuse::invalid(field, format!("{field} must be {range}"), &[&range], value))
    }
}

/// Checks the length of a text in characters, and that it has no control characters.
///
/// # Errors
/// 400 naming the field.
pub(crate) fn check_length(field: &str, value: &str, max: usize) -> Result<(), Problem> {
    #[cfg(test)]
    super::observed::note_range(field, 1, i64::try_from(max).unwrap_or(i64::MAX));

    let length = value.chars().count();
    if length == 0 || length > max || value.chars().any(char::is_control) {
        let range = format!("1 to {max} printable characters");
        return Err(refuse::invalid(field, format!("{field} must have {range}"), &[&range], clip(value)));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quilt_api_types::Strings;
    use quilt_api_types::agents::{Events, Heartbeat};
    use quilt_api_types::workloads::NewWorkload;
    use serde::Deserialize;

    use super::*;

    fn object(body: Value) -> Object {
        serde_json::from_value(body).expect("an object")
    }

    /// The code, the message and the expected values of an error.
    fn refusal(problem: &Problem) -> (Code, String, Vec<String>) {
        let envelope = problem.envelope();
        (envelope.code, envelope.message, envelope.details.expect("details").expected)
    }

    #[test]
    fn missing_and_mistyped_fields_are_faults() {
        let body = object(json!({"labels": {"a": 1}, "name": null, "replicas": 1.5, "gpu_count": 3}));
        let (request, faults) = read_with_faults::<NewWorkload>(&body).expect("a request");
        assert_eq!(request.gpu_count, Some(3));

        let (code, message, expected) = refusal(&faults.finish().expect_err("faults"));
        assert_eq!(code, Code::UnprocessableEntity);
        assert_eq!(message, "field 'name' is required");
        assert_eq!(expected, ["name: string", "replicas: integer", "labels: object of strings"]);
    }

    /// Faults are sorted in the order in which the request type declares its fields. This includes faults in lists,
    /// faults in nested objects, and faults that the caller adds.
    #[test]
    fn faults_are_in_the_order_of_the_fields() {
        let devices = json!([7, {"id": "a", "major": u64::MAX}, {"minor": "0", "vendor": 1}]);
        let body = object(json!({"usage": [], "metrics": {"window_ms": -1}, "gpu_devices": devices}));
        let (_, mut faults) = read_with_faults::<Heartbeat>(&body).expect("a request");
        faults.add("taints_json", "taints", "number");

        let (_, _, expected) = refusal(&faults.finish().expect_err("faults"));
        let expected = expected.join(", ");
        assert_eq!(
            expected,
            "state: string, taints_json: taints, gpu_devices[0]: object, gpu_devices[2].id: string, \
             gpu_devices[2].vendor: string, gpu_devices[2].minor: integer, metrics: NodeUsage, usage: object of strings"
        );
    }

    #[test]
    fn a_list_of_words_has_only_known_ones() {
        let read = |pressure| read::<Heartbeat>(&object(json!({"state": "ready", "pressure": pressure})));
        assert!(read(json!(["pid", "disk"])).is_ok());
        let problem = read(json!(["disk", "cpu"])).expect_err("refused");
        assert_eq!(refusal(&problem).2, ["pressure: array of memory | disk | pid"]);
    }

    #[test]
    fn the_message_names_the_place_in_a_map() {
        let body = json!({"state": "ready", "devices": {"gpu": {"capacity": "2", "healthy": 2}}});
        let problem = read::<Heartbeat>(&object(body)).expect_err("refused");
        assert_eq!(
            refusal(&problem).1,
            "field 'devices' is invalid: devices.gpu.capacity must be of type integer, not string"
        );
    }

    #[test]
    fn the_faults_of_a_list_are_limited() {
        let problem = read::<Heartbeat>(&object(json!({"state": "ready", "gpu_devices": vec![1; 500]})));
        assert_eq!(refusal(&problem.expect_err("refused")).2.len(), LIST_FAULTS_MAX);
    }

    /// A fault in one of the first 100 items is reported instead of the length. Items beyond that limit are not
    /// checked.
    #[test]
    fn a_list_that_is_too_long_is_refused_after_faults() {
        let event = json!({"namespace": "", "name": "", "uid": "", "type": "", "reason": "", "message": ""});
        for (invalid, expected) in [(99, "events[99]: object"), (100, "at most 100 events")] {
            let mut events = vec![event.clone(); 101];
            events[invalid] = json!(1);
            let problem = read::<Events>(&object(json!({"events": events}))).expect_err("refused");
            assert_eq!(refusal(&problem).2, [expected]);
        }
    }

    /// Invalid JSON is a bad request; a value of another type is a fault. An empty string counts as an empty
    /// collection.
    #[test]
    fn strings_can_contain_json() {
        let read = |text: &str| {
            let (_, mut faults) = read_with_faults::<Heartbeat>(&object(json!({"state": ""})))?;
            let labels = faults.json_text("labels_json", Some(text), "object", |it| Strings::deserialize(it).ok())?;
            faults.finish().map(|()| labels.map(|labels| labels.len()))
        };
        let read = |text: &str| read(text).map_err(|problem: Problem| problem.envelope().code);

        assert_eq!(read("{"), Err(Code::BadRequest));
        assert_eq!(read("[1]"), Err(Code::UnprocessableEntity));
        assert_eq!(read(r#"{"a":"b"}"#), Ok(Some(1)));
        assert_eq!(read("null"), Ok(None));
        for none in ["", " ", "{}", "[]", " { } "] {
            assert_eq!(read(none), Ok(Some(0)), "{none:?}");
        }
    }
}
