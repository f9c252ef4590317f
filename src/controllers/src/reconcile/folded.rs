//! [`Folded`]: the large parts of an object, kept as JSON text. A controller may hold all objects of one owner at once,
//! and parsed they take up to a hundred times their size.

use quilt_values::{document, field};
use serde_json::Value;

type Path = &'static [&'static str];

const MANAGED_FIELDS: Path = &["metadata", "managedFields"];

#[derive(Default)]
pub(super) struct Folded(Vec<(Path, String)>);

impl Folded {
    /// Removes the managed fields and the parts at `paths` from the object.
    pub(super) fn take(object: &mut Value, paths: &[Path]) -> Self {
        let mut parts = Vec::new();
        for path in paths.iter().copied().chain([MANAGED_FIELDS]) {
            if let Some(part) = field::remove(object, path) {
                parts.push((path, part.to_string()));
            }
        }
        Self(parts)
    }

    /// Puts the removed parts back into the object.
    pub(super) fn restore(&self, object: &mut Value) {
        for (path, text) in &self.0 {
            field::set(
                object,
                path,
                document::parse_large(text.as_bytes()).expect("the text was made from a parsed value"),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_parts_are_taken_and_restored() {
        let whole = json!({"metadata": {"name": "a", "managedFields": [{}]}, "spec": {"template": {"a": [1, null], document::RESERVED_KEY: 1}}});
        let mut object = whole.clone();

        let folded = Folded::take(&mut object, &[&["spec", "template"], &["absent"]]);
        assert_eq!(object, json!({"metadata": {"name": "a"}, "spec": {}}));

        folded.restore(&mut object);
        assert_eq!(object, whole);
    }
}
