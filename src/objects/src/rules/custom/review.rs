//! `ConversionReview`: builds the request to the conversion webhook of a custom kind, and checks the webhook's answer.
//! The error messages are those of Kubernetes.

use quilt_values::field_error::{FieldError, Path};
use quilt_values::{document, field};
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Map, Value, json};

use crate::rules::validate;

const GROUP: &str = "apiextensions.k8s.io";
const KIND: &str = "ConversionReview";

/// A request to convert objects.
#[derive(Debug)]
pub struct Review<'a> {
    /// The version of `ConversionReview`: `v1` or `v1beta1`.
    version: &'static str,
    /// A random id, which the answer has to repeat.
    uid: &'a str,
    objects: &'a [Value],
    /// The `apiVersion` to convert to, such as `example.com/v1`.
    to: &'a str,
}

/// The part of a converted object for which an answer is refused.
#[derive(Clone, Copy)]
enum AnswerPart {
    Type,
    Object,
    Metadata,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Answer<'a> {
    api_version: Option<String>,
    kind: Option<String>,
    #[serde(borrow)]
    response: Option<Response<'a>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Response<'a> {
    uid: Option<String>,
    #[serde(borrow)]
    converted_objects: Option<Vec<&'a RawValue>>,
    result: Option<Outcome>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Outcome {
    status: Option<String>,
    message: Option<String>,
}

impl<'a> Review<'a> {
    /// Creates a request in the first known version of `accepted`, the `conversionReviewVersions` of the definition.
    pub fn new(accepted: &[String], uid: &'a str, objects: &'a [Value], to: &'a str) -> Result<Self, String> {
        let known = accepted.iter().find_map(|version| ["v1", "v1beta1"].into_iter().find(|known| known == version));
        let version = known.ok_or_else(|| "no supported conversion review versions".to_owned())?;
        Ok(Self { version, uid, objects, to })
    }

    /// Returns the body of the request.
    #[must_use]
    pub fn body(&self) -> Vec<u8> {
        let head = json!({"kind": KIND, "apiVersion": format!("{GROUP}/{}", self.version)}).to_string();
        let mut body = head.strip_suffix('}').unwrap_or_default().to_owned().into_bytes();

        let uid = Value::from(self.uid);
        let to = Value::from(self.to);
        body.extend(format!(r#","request":{{"uid":{uid},"desiredAPIVersion":{to},"objects":["#).into_bytes());

        for (index, object) in self.objects.iter().enumerate() {
            if index > 0 {
                body.push(b',');
            }
            body.extend(object.to_string().into_bytes());
        }

        body.extend(b"]}}");
        body
    }

    /// Returns the message for a request that failed.
    #[must_use]
    pub fn failed(&self, why: &str) -> String {
        format!("{} failed: {why}", self.webhook())
    }

    /// Returns the converted objects of an answer, in the order of the request. As in Kubernetes, a webhook can change
    /// only labels and annotations in their metadata.
    pub fn read(&self, answer: &[u8]) -> Result<Vec<Value>, String> {
        let converted = self.converted(answer).map_err(|why| self.failed(&why))?;
        let count = converted.len();
        let expected = self.objects.len();
        if count != expected {
            return Err(format!("{} returned {count} objects, expected {expected}", self.webhook()));
        }

        let pairs = self.objects.iter().zip(converted).enumerate();
        pairs
            .map(|(index, (original, converted))| {
                self.accept(original, converted).map_err(|(part, why)| {
                    let what = match (part, expected) {
                        (AnswerPart::Type, 1) => "invalid object at index 0".to_owned(),
                        (AnswerPart::Object, 1) => "invalid object".to_owned(),
                        (AnswerPart::Metadata, 1) => "invalid metadata".to_owned(),
                        (AnswerPart::Metadata, _) => format!("invalid metadata in object at index {index}"),
                        (AnswerPart::Type | AnswerPart::Object, _) => {
                            format!("invalid converted object at index {index}")
                        }
                    };
                    format!("{} returned {what}: {why}", self.webhook())
                })
            })
            .collect()
    }

    fn webhook(&self) -> String {
        let text = |key| self.objects.first().map(|object| field::text_or_empty(object, &[key])).unwrap_or_default();
        format!("conversion webhook for {}, Kind={}", text("apiVersion"), text("kind"))
    }

    fn converted<'b>(&self, answer: &'b [u8]) -> Result<Vec<&'b RawValue>, String> {
        let answer: Answer<'_> =
            serde_json::from_slice(answer).map_err(|error| format!("the response is not a {KIND}: {error}"))?;

        // As in Kubernetes, the `apiVersion`, `kind` and `uid` of the answer are not checked if the request was in
        // `v1beta1`.
        let is_checked = self.version == "v1";
        let version = answer.api_version.unwrap_or_default();
        let kind = answer.kind.unwrap_or_default();
        if is_checked && (version != format!("{GROUP}/v1") || kind != KIND) {
            return Err(format!("expected webhook response of {GROUP}/v1, Kind={KIND}, got {version}, Kind={kind}"));
        }

        let response = answer.response.ok_or("no response provided")?;
        let uid = response.uid.unwrap_or_default();
        if is_checked && uid != self.uid {
            return Err(format!("expected response.uid={:?}, got {uid:?}", self.uid));
        }

        let result = response.result.unwrap_or_default();
        let status = result.status.unwrap_or_default();
        match result.message.filter(|message| !message.is_empty()) {
            _ if status == "Success" => Ok(response.converted_objects.unwrap_or_default()),
            Some(message) => Err(message),
            None => Err(format!("response.result.status was '{status}', not 'Success'")),
        }
    }

    fn accept(&self, original: &Value, converted: &RawValue) -> Result<Value, (AnswerPart, String)> {
        let parsed =
            document::parse(converted.get().as_bytes()).map_err(|error| (AnswerPart::Type, error.to_string()))?;
        let mut object = parsed.value;

        let [wanted, got] = [original, &object].map(|object| field::text_or_empty(object, &["kind"]));
        let version = field::text_or_empty(&object, &["apiVersion"]);
        if version != self.to {
            let why = format!("invalid groupVersion (expected {}, received {version})", self.to);
            return Err((AnswerPart::Type, why));
        }
        if wanted != got {
            return Err((AnswerPart::Type, format!("invalid kind (expected {wanted}, received {got})")));
        }

        for (field, name) in [("name", "name"), ("namespace", "namespace"), ("uid", "UID")] {
            let [wanted, got] = [original, &object].map(|object| field::text_or_empty(object, &["metadata", field]));
            if wanted != got {
                return Err((AnswerPart::Object, format!("must have the same {name}: {wanted} != {got}")));
            }
        }

        restore_metadata(original, &mut object).map_err(|why| (AnswerPart::Metadata, why))?;
        Ok(object)
    }
}

/// Replaces the metadata of a converted object, except labels and annotations, by that of the original.
pub fn restore_metadata(original: &Value, converted: &mut Value) -> Result<(), String> {
    let given = match converted.get("metadata") {
        Some(Value::Object(given)) => given,
        Some(other) => return Err(format!("invalid metadata of type {} in converted object", go_type(other))),
        None => return Err("missing metadata in converted object".to_owned()),
    };

    let mut metadata = field::map(original, &["metadata"]).cloned().unwrap_or_default();
    for field in ["labels", "annotations"] {
        match given.get(field) {
            None | Some(Value::Null) => {
                metadata.remove(field);
            }
            Some(Value::Object(texts)) => {
                if metadata.get(field).and_then(Value::as_object) != Some(texts) {
                    check_texts(field, texts)?;
                }
                metadata.insert(field.to_owned(), texts.clone().into());
            }
            Some(other) => {
                return Err(format!("invalid metadata.{field} of type {} in converted object", go_type(other)));
            }
        }
    }

    field::set(converted, &["metadata"], metadata);
    Ok(())
}

/// Checks changed labels or annotations.
fn check_texts(field: &str, texts: &Map<String, Value>) -> Result<(), String> {
    if let Some((key, value)) = texts.iter().find(|(_, value)| !value.is_string()) {
        return Err(format!("metadata.{field}[{key}] must be a string, but is {} in converted object", go_type(value)));
    }

    let mut errors = Vec::new();
    let object = json!({"metadata": {field: texts}});
    if field == "labels" {
        validate::labels(field::get(&object, &["metadata", "labels"]), &Path::new("metadata.labels"), &mut errors);
    } else {
        validate::annotations(&object, &Path::new("metadata.annotation"), &mut errors);
    }

    let mut texts: Vec<String> = errors.iter().map(FieldError::to_string).collect();
    match texts.len() {
        0 => Ok(()),
        1 => Err(texts.remove(0)),
        _ => Err(format!("[{}]", texts.join(", "))),
    }
}

/// Returns the name that Kubernetes' messages use for the type of a JSON value.
const fn go_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "<nil>",
        Value::Bool(_) => "bool",
        Value::Number(_) => "float64",
        Value::String(_) => "string",
        Value::Array(_) => "[]interface {}",
        Value::Object(_) => "map[string]interface {}",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn database(name: &str) -> Value {
        json!({"apiVersion": "example.com/v1", "kind": "Database", "spec": {"size": 1},
            "metadata": {"name": name, "uid": "u", "resourceVersion": "7", "labels": {"a": "b"}}})
    }

    fn answer(objects: &[Value]) -> Value {
        json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "ConversionReview",
            "response": {"uid": "r", "convertedObjects": objects, "result": {"status": "Success"}}})
    }

    fn converted(name: &str) -> Value {
        json!({"apiVersion": "example.com/v2", "kind": "Database", "spec": {"storage": 1}, "metadata": {"name": name, "uid": "u"}})
    }

    fn read(accepted: &str, sent: &[Value], answer: &Value) -> Result<Vec<Value>, String> {
        let review = Review::new(&[accepted.to_owned()], "r", sent, "example.com/v2").expect("a known version");
        review.read(answer.to_string().as_bytes())
    }

    /// The request uses the first of the webhook's `conversionReviewVersions` that this server knows.
    #[test]
    fn the_request_names_the_objects_and_the_version() {
        let objects = [database("a"), database("b")];
        let accepted = ["v2", "v1beta1", "v1"].map(str::to_owned);
        let review = Review::new(&accepted, "r", &objects, "example.com/v2").expect("a known version");
        assert_eq!(
            serde_json::from_slice::<Value>(&review.body()).expect("JSON"),
            json!({"apiVersion": "apiextensions.k8s.io/v1beta1", "kind": "ConversionReview",
                "request": {"uid": "r", "desiredAPIVersion": "example.com/v2", "objects": objects}})
        );

        let unknown = Review::new(&["v2".to_owned()], "r", &objects, "example.com/v2").expect_err("unknown");
        assert_eq!(unknown, "no supported conversion review versions");
    }

    /// The labels and annotations come from the webhook's answer. All other metadata stays.
    #[test]
    fn metadata_is_restored() {
        let mut changed = converted("a");
        changed["metadata"] = json!({"name": "a", "uid": "u", "resourceVersion": "9", "finalizers": ["x/y"],
            "annotations": {"old": "size"}});

        let read = read("v1", &[database("a")], &answer(&[changed])).expect("accepted");
        assert_eq!(
            read,
            [json!({"apiVersion": "example.com/v2", "kind": "Database", "spec": {"storage": 1},
                "metadata": {"name": "a", "uid": "u", "resourceVersion": "7", "annotations": {"old": "size"}}})]
        );
    }

    #[test]
    fn wrong_answers_are_refused() {
        const HOOK: &str = "conversion webhook for example.com/v1, Kind=Database";
        let with = |pointer: &str, value: Value| {
            let mut answer = answer(&[converted("a")]);
            *answer.pointer_mut(pointer).expect("is there") = value;
            answer
        };
        let object = |field: &str, value: Value| {
            let mut object = converted("a");
            object[field] = value;
            answer(&[object])
        };

        let table = [
            (json!("x"), "failed: the response is not a ConversionReview: "),
            (
                with("/kind", json!("Status")),
                "failed: expected webhook response of apiextensions.k8s.io/v1, Kind=ConversionReview, got apiextensions.k8s.io/v1, Kind=Status",
            ),
            (with("/response", json!(null)), "failed: no response provided"),
            (with("/response/uid", json!("x")), r#"failed: expected response.uid="r", got "x""#),
            (with("/response/result", json!({"status": "Failure", "message": "no"})), "failed: no"),
            (with("/response/result", json!({})), "failed: response.result.status was '', not 'Success'"),
            (answer(&[]), "returned 0 objects, expected 1"),
            (
                answer(&[json!(3)]),
                "returned invalid object at index 0: invalid groupVersion (expected example.com/v2, received )",
            ),
            (
                object("apiVersion", json!("example.com/v1")),
                "returned invalid object at index 0: invalid groupVersion (expected example.com/v2, received example.com/v1)",
            ),
            (
                object("kind", json!("X")),
                "returned invalid object at index 0: invalid kind (expected Database, received X)",
            ),
            (
                object("metadata", json!({"name": "b", "uid": "u"})),
                "returned invalid object: must have the same name: a != b",
            ),
            (
                object("metadata", json!({"name": "a", "uid": "v"})),
                "returned invalid object: must have the same UID: u != v",
            ),
            (
                object("metadata", json!({"name": "a", "uid": "u", "labels": {"a": 1}})),
                "returned invalid metadata: metadata.labels[a] must be a string, but is float64 in converted object",
            ),
            (
                object("metadata", json!({"name": "a", "uid": "u", "annotations": []})),
                "returned invalid metadata: invalid metadata.annotations of type []interface {} in converted object",
            ),
            (
                object("metadata", json!({"name": "a", "uid": "u", "labels": {"a": "-"}})),
                "returned invalid metadata: metadata.labels: Invalid value: \"-\"",
            ),
        ];

        for (answer, expected) in table {
            let refused = read("v1", &[database("a")], &answer).expect_err("refused");
            assert!(refused.starts_with(&format!("{HOOK} {expected}")), "{refused}");
        }

        // An answer with the objects in another order is refused, because their names then differ from those in the
        // request.
        let swapped = read("v1", &[database("a"), database("b")], &answer(&[converted("b"), converted("a")]));
        assert_eq!(
            swapped.expect_err("refused"),
            format!("{HOOK} returned invalid converted object at index 0: must have the same name: a != b")
        );
    }

    /// The answer to a `v1beta1` request needs no `apiVersion`, `kind` or `uid`.
    #[test]
    fn older_webhooks_need_no_uid() {
        let answer = json!({"response": {"convertedObjects": [converted("a")], "result": {"status": "Success"}}});
        assert!(read("v1", &[database("a")], &answer).is_err());
        assert!(read("v1beta1", &[database("a")], &answer).is_ok());
    }
}
