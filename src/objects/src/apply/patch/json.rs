//! JSON patches (RFC 6902), with limits on operations, on copied values and on depth.
//!
//! As in Kubernetes, `replace` also sets a key that is absent, `add` without a value adds null, and a negative index counts from the end.
//!
//! A short patch can copy a document into itself again and again; the limits stop that before memory or stack run out.

use json_patch::{PatchErrorKind, PatchOperation};
use quilt_shares::allowance;
use quilt_values::document::{DecodeError, MAX_BODY_BYTES, MAX_DEPTH, MAX_VALUES};
use quilt_values::field;
use serde_json::Value;

use super::PatchError;

/// Maximum number of operations in one patch, as in Kubernetes.
pub const MAX_OPERATIONS: usize = 10_000;
/// Maximum number of values that the copies and moves of one patch may touch: eight times the limit for the values in
/// one request body.
const MAX_TOUCHED: usize = 8 * MAX_VALUES;

/// Applies a JSON patch: all operations or none.
pub fn apply(current: &Value, patch: Value) -> Result<Value, PatchError> {
    let Value::Array(operations) = patch else {
        return Err(PatchError::Malformed("a JSON patch is a list of operations".to_owned()));
    };
    if operations.len() > MAX_OPERATIONS {
        let count = operations.len();
        return Err(PatchError::TooLarge(format!("{count} operations, the limit is {MAX_OPERATIONS}")));
    }

    let mut patched = current.clone();
    let mut budget = Budget { touched: 0, copied: 0, copied_bytes: 0 };
    for (index, mut operation) in operations.into_iter().enumerate() {
        allowance::charge().map_err(DecodeError::from)?;
        standardize(&patched, &mut operation);
        let operation: PatchOperation = serde_json::from_value(operation)
            .map_err(|error| PatchError::Unprocessable(format!("operation {index}: {error}")))?;

        budget.charge(&patched, &operation, index)?;
        if tests_absence(&patched, &operation) {
            continue;
        }
        json_patch::patch_unsafe(&mut patched, std::slice::from_ref(&operation))
            .map_err(|error| refused(&operation, index, &error.kind))?;
    }

    Ok(patched)
}

/// Rewrites the operations that Kubernetes allows beyond the RFC into standard ones.
fn standardize(document: &Value, operation: &mut Value) {
    let is_insertion = matches!(field::text(operation, &["op"]), Some("add" | "move" | "copy"));
    for field in ["path", "from"] {
        let Some(path) = field::text(operation, &[field]).filter(|path| path.starts_with('/') && path.contains("/-"))
        else {
            continue;
        };
        if path.split('/').count() > MAX_DEPTH {
            continue;
        }

        let mut resolved = String::new();
        let mut parts = path.split('/').skip(1).peekable();
        while let Some(part) = parts.next() {
            // An item that is inserted at -1 becomes the last one.
            let extra = usize::from(is_insertion && field == "path" && parts.peek().is_none());
            let index = part
                .strip_prefix('-')
                .and_then(|back| back.parse::<usize>().ok())
                .and_then(|back| (document.pointer(&resolved)?.as_array()?.len() + extra).checked_sub(back));
            resolved.push('/');
            resolved.push_str(&index.map_or_else(|| part.to_owned(), |index| index.to_string()));
        }
        field::set(operation, &[field], resolved);
    }

    if field::text(operation, &["op"]) == Some("add")
        && let Some(operation) = operation.as_object_mut()
    {
        operation.entry("value").or_insert(Value::Null);
    }

    let parent = field::text(operation, &["path"]).and_then(|path| document.pointer(path.rsplit_once('/')?.0));
    if field::text(operation, &["op"]) == Some("replace") && parent.is_some_and(Value::is_object) {
        field::set(operation, &["op"], "add");
    }
}

/// Whether the operation tests that a field is null, and the field is absent. Kubernetes treats both alike, and clients
/// use such a test to check that an object has no finalizers yet.
fn tests_absence(document: &Value, operation: &PatchOperation) -> bool {
    let PatchOperation::Test(test) = operation else { return false };
    let parent = test.path.parent().and_then(|parent| document.pointer(parent.as_str()));
    test.value.is_null() && parent.is_some_and(Value::is_object) && document.pointer(test.path.as_str()).is_none()
}

/// How much the operations of one patch have moved and copied so far.
struct Budget {
    touched: usize,
    copied: usize,
    copied_bytes: usize,
}

impl Budget {
    fn charge(&mut self, document: &Value, operation: &PatchOperation, index: usize) -> Result<(), PatchError> {
        let path = operation.path();
        let size = match operation {
            PatchOperation::Add(add) => measure(&add.value),
            PatchOperation::Replace(replace) => measure(&replace.value),
            PatchOperation::Copy(copy) => self.source(document, copy.from.as_str()),
            PatchOperation::Move(moved) => self.source(document, moved.from.as_str()),
            PatchOperation::Remove(_) | PatchOperation::Test(_) => return Ok(()),
        };

        if let PatchOperation::Copy(copy) = operation {
            self.copied += size.values;
            self.copied_bytes += document.pointer(copy.from.as_str()).map_or(0, field::size);
        }

        if self.touched > MAX_TOUCHED || self.copied > MAX_VALUES || self.copied_bytes > MAX_BODY_BYTES {
            return Err(PatchError::TooLarge(format!("operation {index} copies or moves too many values")));
        }
        if path.count() + size.depth > MAX_DEPTH {
            return Err(PatchError::TooLarge(format!("operation {index} nests deeper than {MAX_DEPTH} levels")));
        }
        Ok(())
    }

    fn source(&mut self, document: &Value, from: &str) -> Size {
        let size = document.pointer(from).map_or(Size { values: 0, depth: 0 }, measure);
        self.touched += size.values;
        size
    }
}

struct Size {
    values: usize,
    depth: usize,
}

/// Counts the values and levels of a tree. Its depth is already limited, and so is the recursion.
fn measure(value: &Value) -> Size {
    let measure_children = |inner: &mut dyn Iterator<Item = &Value>| {
        inner.map(measure).fold(Size { values: 1, depth: 1 }, |sum, size| Size {
            values: sum.values + size.values,
            depth: sum.depth.max(size.depth + 1),
        })
    };
    match value {
        Value::Array(items) => measure_children(&mut items.iter()),
        Value::Object(map) => measure_children(&mut map.values()),
        _ => Size { values: 1, depth: 0 },
    }
}

fn refused(operation: &PatchOperation, index: usize, kind: &PatchErrorKind) -> PatchError {
    let path = operation.path();
    let is_test = matches!(operation, PatchOperation::Test(_));
    let error = if is_test { PatchError::TestFailed } else { PatchError::Unprocessable };
    error(match kind {
        PatchErrorKind::TestFailed => format!("operation {index}: testing value {path} failed"),
        PatchErrorKind::InvalidFromPointer => format!("operation {index}: the source of {path} does not exist"),
        PatchErrorKind::InvalidPointer => format!("operation {index}: {path} does not exist"),
        PatchErrorKind::CannotMoveInsideItself => format!("operation {index}: {path} cannot be moved inside itself"),
        _ => format!("operation {index}: {path}: {kind}"),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn copies_of_long_texts_and_keys_are_counted() {
        let long = "x".repeat(1_000_000);
        let copies =
            |count| (0..count).map(|at| json!({"op": "copy", "from": "/a", "path": format!("/b{at}")})).collect();
        for object in [json!({"a": long}), json!({"a": {long: 1}})] {
            assert!(apply(&object, copies(3)).is_ok());
            assert!(matches!(apply(&object, copies(4)), Err(PatchError::TooLarge(_))));
        }
    }
}
