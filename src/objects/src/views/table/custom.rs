//! Computes the table cells of custom resources, from the `additionalPrinterColumns` of their definition.

use quilt_values::field;
use quilt_values::shorten::shortened;
use serde_json::{Value, json};

use super::{name, since, unix_seconds};
use crate::kinds::crd::columns::Column;

/// The texts of a row may have twice the size of its object, plus this many bytes. The limit is needed because each of
/// many columns can show the whole object.
const EXTRA_BYTES: usize = 16 << 10;

impl Column {
    pub(crate) fn definition(&self) -> Value {
        json!({"name": self.name, "type": self.ty, "format": self.format, "priority": self.priority,
            "description": self.description})
    }

    /// Returns the column's cell for `object`, or null if the value is absent or of another type.
    fn cell(&self, object: &Value, now: i64, bytes_max: usize) -> Value {
        let Some(value) = self.path.first(object).filter(|value| !value.is_null()) else { return Value::Null };
        match (self.ty.as_str(), value) {
            ("string", Value::String(text)) => shortened(text, bytes_max).into(),
            ("string", other) => shortened(other, bytes_max).into(),
            ("integer", Value::Number(number)) => {
                number.as_i64().map_or_else(|| truncated(number.as_f64()), Value::from)
            }
            ("number", Value::Number(_)) | ("boolean", Value::Bool(_)) => value.clone(),
            ("date", Value::String(time)) => match unix_seconds(time) {
                Some(_) => since(Some(time), now).into(),
                None => "<invalid>".into(),
            },
            _ => Value::Null,
        }
    }
}

/// The whole part of a number that is not an integer.
fn truncated(number: Option<f64>) -> Value {
    number.and_then(|number| format!("{:.0}", number.trunc()).parse::<i64>().ok()).map_or(Value::Null, Value::from)
}

/// The cells of an object, its name first.
pub(crate) fn cells(columns: &[Column], object: &Value, now: i64) -> Vec<Value> {
    let mut bytes_left = 2 * field::size(object) + EXTRA_BYTES;
    let cells = columns.iter().map(|column| {
        let cell = column.cell(object, now, bytes_left);
        bytes_left = bytes_left.saturating_sub(cell.as_str().map_or(0, str::len));
        cell
    });
    std::iter::once(name(object)).chain(cells).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::crd::columns::parse;

    #[test]
    fn cells_have_the_type_of_their_column() {
        let object = json!({
            "metadata": {"name": "a", "creationTimestamp": "1970-01-12T13:41:40Z"},
            "spec": {"size": 3, "ratio": 2.9, "on": true, "tags": ["x", 1], "since": "yesterday", "none": null},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]},
        });
        let table = [
            ("integer", ".spec.size", json!(3)),
            ("integer", ".spec.ratio", json!(2)),
            ("integer", ".spec.on", json!(null)),
            ("number", ".spec.ratio", json!(2.9)),
            ("boolean", ".spec.on", json!(true)),
            ("string", ".spec.size", json!("3")),
            ("string", ".spec.tags", json!("[\"x\",1]")),
            ("string", ".spec.gone", json!(null)),
            ("string", ".spec.none", json!(null)),
            ("string", ".status.conditions[?(@.type==\"Ready\")].status", json!("True")),
            ("date", ".metadata.creationTimestamp", json!("5m")),
            ("date", ".spec.since", json!("<invalid>")),
        ];

        for (ty, path, cell) in table {
            let columns = parse(&json!({"additionalPrinterColumns": [{"name": "X", "type": ty, "jsonPath": path}]}));
            assert_eq!(cells(&columns, &object, 1_000_000), [json!("a"), cell], "{ty} {path}");
        }
    }

    #[test]
    fn kinds_without_columns_show_their_age() {
        let definitions = |version: Value| parse(&version).iter().map(Column::definition).collect::<Vec<_>>();
        assert_eq!(definitions(json!({}))[0]["name"], json!("Age"));

        let declared = json!([{"name": "Size", "type": "integer", "jsonPath": ".spec.size", "priority": 1},
            {"name": "Bad", "type": "string", "jsonPath": ".spec["}, {"name": "Late", "type": "string", "jsonPath": ".x"}]);
        let size = json!({"name": "Size", "type": "integer", "format": "", "priority": 1,
            "description": "Custom resource definition column (in JSONPath format): .spec.size"});
        assert_eq!(definitions(json!({"additionalPrinterColumns": declared})), [size]);
    }

    #[test]
    fn a_row_is_not_much_larger_than_its_object() {
        let column = json!({"name": "A", "type": "string", "jsonPath": ".spec"});
        let columns = parse(&json!({"additionalPrinterColumns": vec![column; 100]}));
        let long = "x".repeat(100_000);
        for spec in [json!(long), json!([long])] {
            let row = cells(&columns, &json!({"spec": spec}), 0);
            assert!(row[2].as_str().is_some_and(|cell| cell.contains(&long)));
            assert_eq!(row[100], "…");
        }
    }
}
