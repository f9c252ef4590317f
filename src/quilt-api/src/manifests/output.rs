//! [`ExportOutput`]: the YAML or JSON text that an *export* returns, built from stored Kubernetes objects. Each object
//! becomes text as soon as it is added, because parsed objects take up to a hundred times as much memory.

use quilt_api_types::service::ErrorDetails;
use quilt_kube_api::http::problem::{Code, Problem};
use quilt_shares::allowance;
use quilt_values::manifest::{self, Format};
use serde_json::Value;

use super::document::rank;
use crate::response::refuse;

/// The maximum size of an export, as JSON without white space.
const OBJECT_BYTES_MAX: usize = 32 << 20;
/// The maximum size of an export with its indentation, which grows with the depth of each line.
const TEXT_BYTES_MAX: usize = 128 << 20;

pub(super) struct ExportOutput {
    format: Format,
    /// The text of each object, with the rank of its kind, which is its position in the order of the output.
    documents: Vec<(usize, String)>,
    object_bytes: usize,
    text_bytes: usize,
}

impl ExportOutput {
    pub(super) const fn new(format: Format) -> Self {
        Self { format, documents: Vec::new(), object_bytes: 0, text_bytes: 0 }
    }

    /// Renders an object and adds it.
    ///
    /// # Errors
    /// 413 if the export becomes too large.
    pub(super) fn add_object(&mut self, kind: &str, object: &Value) -> Result<(), Problem> {
        self.object_bytes += object.to_string().len();
        if self.object_bytes > OBJECT_BYTES_MAX {
            return Err(refuse_size(OBJECT_BYTES_MAX, "objects"));
        }

        let text = match self.format {
            Format::Yaml => manifest::yaml::document(object),
            // The object is an item of a `List`, and so is indented by two levels.
            Format::Json => format!("\n{object:#}").replace('\n', "\n    "),
        };
        self.text_bytes += text.len();
        if self.text_bytes > TEXT_BYTES_MAX {
            return Err(refuse_size(TEXT_BYTES_MAX, "indented text"));
        }

        self.documents.push((rank(kind), text));
        // The response will copy the text, so that allocation is counted against the request's resource limits now.
        Ok(allowance::charge_ahead(self.text_bytes)?)
    }

    pub(super) const fn count_documents(&self) -> usize {
        self.documents.len()
    }

    /// Returns the same as [`manifest::write`] does for the objects in the order of their ranks.
    pub(super) fn into_text(mut self) -> String {
        self.documents.sort_by_key(|(rank, _)| *rank);
        let texts: Vec<_> = self.documents.into_iter().map(|(_, text)| text).collect();

        match self.format {
            Format::Yaml => texts.join("---\n"),
            Format::Json => {
                let mut list = manifest::write(&[], Format::Json);
                if let Some(end) = list.find(']')
                    && !texts.is_empty()
                {
                    let items = texts.join(",");
                    drop(texts);
                    list.insert_str(end, "\n  ");
                    list.insert_str(end, &items);
                }
                list
            }
        }
    }
}

fn refuse_size(bytes_max: usize, what: &str) -> Problem {
    refuse::with(Code::PayloadTooLarge, format!("the application has more than {} MiB of {what}", bytes_max >> 20))
        .details(ErrorDetails::new("application", &["a smaller application"]))
        .hint("get the objects one by one: /api/k8s/resources lists them")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_text_is_that_of_the_whole_manifest() {
        let objects = [json!({"data": {"a": "one\ntwo"}}), json!({"list": [1, {}]})];
        for format in [Format::Json, Format::Yaml] {
            for count in 0..=objects.len() {
                let mut output = ExportOutput::new(format);
                for object in &objects[..count] {
                    output.add_object("Thing", object).expect("it is small");
                }
                assert_eq!(output.into_text(), manifest::write(&objects[..count], format));
            }
        }
    }

    #[test]
    fn indentation_counts_towards_the_limit() {
        let deep = (0..60).fold(json!("a\n".repeat(1_000)), |inner, _| json!({"a": inner}));
        let mut output = ExportOutput { text_bytes: TEXT_BYTES_MAX - 100_000, ..ExportOutput::new(Format::Yaml) };

        assert_eq!(output.add_object("Thing", &deep).map_err(|problem| problem.code()), Err(413));
    }
}
