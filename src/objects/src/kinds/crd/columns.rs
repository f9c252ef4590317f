//! Printer columns of custom kinds: the `additionalPrinterColumns` that `kubectl get` shows.

use quilt_values::field;
use quilt_values::jsonpath::JsonPath;
use serde_json::{Value, json};

/// A printer column. Every table also has the object's name as its first column.
#[derive(Clone, Debug, PartialEq)]
pub struct Column {
    pub(crate) name: String,
    /// `integer`, `number`, `string`, `boolean` or `date`.
    pub(crate) ty: String,
    pub(crate) format: String,
    pub(crate) description: String,
    /// Columns with a priority above 0 are shown only with `-o wide`.
    pub(crate) priority: i64,
    pub(crate) path: JsonPath,
}

/// Parses the columns that a version declares, up to the first with an invalid path. A version that declares none gets
/// the column `Age`.
pub(crate) fn parse(version: &Value) -> Vec<Column> {
    let declared = field::items(version, &["additionalPrinterColumns"]);
    if declared.is_empty() {
        let age = json!({"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp",
            "description": "When the object was created."});
        return column(&age).into_iter().collect();
    }

    declared.iter().map_while(column).collect()
}

fn column(column: &Value) -> Option<Column> {
    let text = |key: &str| field::text_or_empty(column, &[key]).to_owned();
    let path: JsonPath = text("jsonPath").parse().ok()?;
    let description = text("description");

    Some(Column {
        name: text("name"),
        ty: text("type"),
        format: text("format"),
        description: if description.is_empty() {
            format!("Custom resource definition column (in JSONPath format): {path}")
        } else {
            description
        },
        priority: field::int(column, &["priority"]).unwrap_or(0),
        path,
    })
}
