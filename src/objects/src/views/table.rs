//! Objects as rows of a `meta.k8s.io` Table, which `kubectl get` shows.
//!
//! The columns of each kind are in the submodules; `printers` assigns them to kinds.

mod age;
mod apps;
mod cluster;
mod core;
mod custom;
mod pods;
mod printers;
mod projection;
mod settings;
mod storage;

pub use age::{duration_text, unix_seconds};
pub use projection::Projection;
use quilt_values::field;
use serde_json::{Value, json};

use crate::kinds::Kind;

#[derive(Clone, Copy, Debug)]
pub struct Column {
    pub name: &'static str,
    pub cell: Cell,
    pub shown: Shown,
    pub description: &'static str,
}

/// JSON type of a column's cells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cell {
    Name,
    Text,
    Integer,
    Flag,
    /// An RFC 3339 time.
    Time,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shown {
    Always,
    /// Shown only with `kubectl get -o wide`.
    Wide,
}

/// The columns of a built-in kind, and the function that computes an object's cells.
pub struct Printer {
    /// The fields that `cells` reads besides the name and the times of creation and deletion.
    ///
    /// They are dotted paths, separated by spaces. A path applies to each item of a list. `cells` gets no other fields
    /// of a stored object.
    pub reads: &'static str,
    pub columns: &'static [Column],
    /// The cells of an object at unix second `now`, one for each column. Accepts objects of any shape.
    pub cells: fn(&Value, i64) -> Vec<Value>,
}

/// What a row contains besides its cells.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum IncludeObject {
    #[default]
    Metadata,
    None,
    Object,
}

impl IncludeObject {
    /// Parses the query parameter `includeObject`. Returns `None` for an unknown value.
    #[must_use]
    pub fn parse(word: &str) -> Option<Self> {
        match word {
            "" | "Metadata" => Some(Self::Metadata),
            "None" => Some(Self::None),
            "Object" => Some(Self::Object),
            _ => None,
        }
    }
}

pub(crate) const fn column(name: &'static str, cell: Cell, description: &'static str) -> Column {
    Column { name, cell, shown: Shown::Always, description }
}

pub(crate) const fn text(name: &'static str, description: &'static str) -> Column {
    column(name, Cell::Text, description)
}

pub(crate) const fn integer(name: &'static str, description: &'static str) -> Column {
    column(name, Cell::Integer, description)
}

pub(crate) const fn wide(name: &'static str, description: &'static str) -> Column {
    Column { name, cell: Cell::Text, shown: Shown::Wide, description }
}

pub(crate) const NAME: Column = column("Name", Cell::Name, "Name of the object, unique in its namespace.");
pub(crate) const AGE: Column = text("Age", "Time since the object was created.");
pub(crate) const CREATED_AT: Column = column("Created At", Cell::Time, "When the object was created.");

/// The columns of kinds that have none of their own.
pub(crate) static PLAIN: Printer =
    Printer { reads: "", columns: &[NAME, AGE], cells: |object, now| vec![name(object), age(object, now)] };

/// Returns the `columnDefinitions` of a kind.
#[must_use]
pub fn columns(kind: &Kind) -> Value {
    if let Some(version) = &kind.custom {
        let own = version.columns.iter().map(crate::kinds::crd::columns::Column::definition);
        return std::iter::once(definition(&NAME)).chain(own).collect();
    }

    let columns = printers::for_kind(kind).columns;
    columns.iter().map(definition).collect()
}

fn definition(column: &Column) -> Value {
    let (cell_type, format) = match column.cell {
        Cell::Name => ("string", "name"),
        Cell::Text => ("string", ""),
        Cell::Integer => ("integer", ""),
        Cell::Flag => ("boolean", ""),
        Cell::Time => ("date", ""),
    };
    let priority = match column.shown {
        Shown::Always => 0,
        Shown::Wide => 1,
    };

    json!({"name": column.name, "type": cell_type, "format": format, "priority": priority, "description": column.description})
}

/// The cells of an object at wall time `now_ms`, one for each column.
#[must_use]
pub fn cells(kind: &Kind, object: &Value, now_ms: u64) -> Vec<Value> {
    let now = i64::try_from(now_ms / 1000).unwrap_or(i64::MAX);
    match &kind.custom {
        Some(version) => custom::cells(&version.columns, object, now),
        None => (printers::for_kind(kind).cells)(object, now),
    }
}

/// Builds the row of an object, which must already have its `apiVersion`, `kind` and `resourceVersion`.
#[must_use]
pub fn row(kind: &Kind, object: &Value, now_ms: u64, include: IncludeObject, version: MetaVersion) -> Value {
    row_of(cells(kind, object, now_ms), object, include, version)
}

fn row_of(cells: Vec<Value>, object: &Value, include: IncludeObject, version: MetaVersion) -> Value {
    let carried = match include {
        IncludeObject::None => Value::Null,
        IncludeObject::Object => object.clone(),
        IncludeObject::Metadata => partial_metadata(object, version),
    };
    Value::Object([("cells".to_owned(), cells.into()), ("object".to_owned(), carried)].into_iter().collect())
}

/// The `PartialObjectMetadata` of an object.
#[must_use]
pub fn partial_metadata(object: &Value, version: MetaVersion) -> Value {
    let metadata = field::get(object, &["metadata"]).cloned().unwrap_or_else(|| json!({}));
    json!({"kind": "PartialObjectMetadata", "apiVersion": version.api_version(), "metadata": metadata})
}

/// The version of `meta.k8s.io` in which a client requests tables or metadata. The content is the same in both.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MetaVersion {
    #[default]
    V1,
    V1beta1,
}

impl MetaVersion {
    #[must_use]
    pub fn parse(version: &str) -> Option<Self> {
        match version {
            "v1" => Some(Self::V1),
            "v1beta1" => Some(Self::V1beta1),
            _ => None,
        }
    }

    #[must_use]
    pub const fn api_version(self) -> &'static str {
        match self {
            Self::V1 => "meta.k8s.io/v1",
            Self::V1beta1 => "meta.k8s.io/v1beta1",
        }
    }
}

/// Whether a table has column definitions. In a watch, only the first event does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Definitions {
    Shown,
    /// The list of column definitions is empty.
    Omitted,
}

/// Builds a Table. `list_metadata` has the list's `resourceVersion`, `continue` and `remainingItemCount`.
#[must_use]
pub fn table(
    kind: &Kind,
    definitions: Definitions,
    list_metadata: Value,
    rows: Vec<Value>,
    version: MetaVersion,
) -> Value {
    let columns = match definitions {
        Definitions::Shown => columns(kind),
        Definitions::Omitted => json!([]),
    };
    table_of(columns, list_metadata, rows, version)
}

fn table_of(columns: Value, list_metadata: Value, rows: Vec<Value>, version: MetaVersion) -> Value {
    let mut table = json!({"kind": "Table", "apiVersion": version.api_version()});
    field::set(&mut table, &["columnDefinitions"], columns);
    field::set(&mut table, &["metadata"], list_metadata);
    field::set(&mut table, &["rows"], rows);
    table
}

/// Builds the Table of an `autoscaling/v1` Scale. The columns do not depend on the scaled kind.
#[must_use]
pub fn scale(scale: &Value, now_ms: u64, include: IncludeObject, version: MetaVersion) -> Value {
    let printer = &apps::SCALE;
    let cells = (printer.cells)(scale, i64::try_from(now_ms / 1000).unwrap_or(i64::MAX));
    let revision = field::text_or_empty(scale, &["metadata", "resourceVersion"]);
    let columns = printer.columns.iter().map(definition).collect();
    table_of(columns, json!({"resourceVersion": revision}), vec![row_of(cells, scale, include, version)], version)
}

// Cells that several kinds have.

pub(crate) fn name(object: &Value) -> Value {
    field::text_or_empty(object, &["metadata", "name"]).into()
}

pub(crate) fn created_at(object: &Value) -> Value {
    field::text_or_empty(object, &["metadata", "creationTimestamp"]).into()
}

pub(crate) fn age(object: &Value, now: i64) -> Value {
    since(field::text(object, &["metadata", "creationTimestamp"]), now).into()
}

/// The time since `timestamp`, or `<unknown>`.
pub(crate) fn since(timestamp: Option<&str>, now: i64) -> String {
    timestamp
        .and_then(unix_seconds)
        .map_or_else(|| "<unknown>".to_owned(), |then| duration_text(now.saturating_sub(then)))
}

pub(crate) fn cell(object: &Value, path: &[&str]) -> Value {
    field::text_or_empty(object, path).into()
}

/// The text at `path`, or `fallback` if it is absent or empty.
pub(crate) fn cell_or(object: &Value, path: &[&str], fallback: &str) -> Value {
    field::text(object, path).filter(|text| !text.is_empty()).unwrap_or(fallback).into()
}

pub(crate) fn count(object: &Value, path: &[&str]) -> Value {
    field::int(object, path).unwrap_or(0).into()
}

/// Joins texts with commas; `<none>` if there are none.
pub(crate) fn joined<S: AsRef<str>>(texts: impl IntoIterator<Item = S>) -> String {
    let mut out = String::new();
    for text in texts {
        if !out.is_empty() {
            out.push(',');
        }
        out.push_str(text.as_ref());
    }
    if out.is_empty() { "<none>".to_owned() } else { out }
}

/// A map of labels as text, such as `a=b,c=d`.
pub(crate) fn labels_text(labels: Option<&Value>) -> String {
    let pairs = labels.and_then(Value::as_object).into_iter().flatten();
    joined(pairs.map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default())))
}

#[cfg(test)]
mod tests;
