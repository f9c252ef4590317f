//! [`SpanFields`]: keeps the fields of a span as a JSON object, for the lines that may be logged in it.
//!
//! Every request has a span, and few requests log anything. The formatter of `tracing-subscriber` builds a map for each
//! span, and parses its own output again to add a field. This formatter only appends to a string.

use std::fmt;

use tracing::field::{Field, Visit};
use tracing::span::Record;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FormatFields, FormattedFields};

/// The initial capacity, which is enough for the fields of most spans.
const USUAL_BYTES: usize = 256;

pub(super) struct SpanFields;

impl<'writer> FormatFields<'writer> for SpanFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut object = String::with_capacity(USUAL_BYTES);
        object.push_str("{}");
        fields.record(&mut JsonObject(&mut object));
        writer.write_str(&object)
    }

    /// A field that is recorded twice is appended twice. A line of the log shows only the field's last value.
    fn add_fields(&self, current: &'writer mut FormattedFields<Self>, fields: &Record<'_>) -> fmt::Result {
        fields.record(&mut JsonObject(&mut current.fields));
        Ok(())
    }
}

struct JsonObject<'a>(&'a mut String);

impl JsonObject<'_> {
    /// Appends a field. `value` is its JSON, in pieces. Field names are identifiers, and need no escaping.
    fn append_field(&mut self, field: &Field, value: &[&str]) {
        let separator = if self.0 == "{}" { "" } else { "," };
        self.0.pop();
        self.0.extend([separator, "\"", field.name(), "\":"]);
        self.0.extend(value.iter().copied());
        self.0.push('}');
    }
}

impl Visit for JsonObject<'_> {
    fn record_str(&mut self, field: &Field, value: &str) {
        if value.bytes().any(|byte| byte < b' ' || byte == b'"' || byte == b'\\') {
            self.append_field(field, &[&serde_json::Value::from(value).to_string()]);
        } else {
            self.append_field(field, &["\"", value, "\""]);
        }
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.append_field(field, &[&value.to_string()]);
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}
