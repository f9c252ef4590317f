//! Reads the overrides file, which has one fact on each line: facts about kinds that are neither in Kubernetes' OpenAPI
//! document nor in its Go types or proto files.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context, Result, bail};

/// The facts of the overrides file. Resources are written as `group/version/plural`, or `v1/pods` for the core group.
#[derive(Debug, Default)]
pub(super) struct Overrides {
    /// The values of attributes, keyed by resource or field and by attribute. A resource can have `short`,
    /// `categories`, `select`, `store`, `generation` and `singular`, and a field can have `enum`.
    resources: BTreeMap<(String, String), String>,
    /// The kinds of subresources that clients connect to, such as `exec`.
    subresource_kinds: BTreeMap<String, String>,
    /// Fields whose values quiltd encrypts before it stores them.
    sensitive: BTreeSet<String>,
    /// Fields that may be missing in one of the sources.
    exceptions: BTreeSet<String>,
}

impl Overrides {
    pub(super) fn read(path: &Path) -> Result<Self> {
        let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;

        let mut all = Self::default();
        for (line, content) in text.lines().enumerate() {
            let words: Vec<&str> = content.split_whitespace().collect();
            match words.as_slice() {
                [] => {}
                [first, ..] if first.starts_with('#') => {}
                ["sensitive", field] => {
                    all.sensitive.insert((*field).to_owned());
                }
                ["except", field, ..] => {
                    all.exceptions.insert((*field).to_owned());
                }
                ["subresource", name, kind] => {
                    all.subresource_kinds.insert((*name).to_owned(), (*kind).to_owned());
                }
                [
                    key @ ("short" | "categories" | "select" | "store" | "generation" | "singular" | "enum"),
                    resource,
                    value,
                ] => {
                    all.resources.insert(((*resource).to_owned(), (*key).to_owned()), (*value).to_owned());
                }
                _ => bail!("{}:{}: unknown statement {content:?}", path.display(), line + 1),
            }
        }

        Ok(all)
    }

    pub(super) fn resource(&self, resource: &str, key: &str) -> Option<&str> {
        self.resources.get(&(resource.to_owned(), key.to_owned())).map(String::as_str)
    }

    pub(super) fn subresource_kind(&self, name: &str) -> Option<&str> {
        self.subresource_kinds.get(name).map(String::as_str)
    }

    pub(super) fn is_sensitive(&self, field: &str) -> bool {
        self.sensitive.contains(field)
    }

    pub(super) fn is_exception(&self, field: &str) -> bool {
        self.exceptions.contains(field)
    }

    /// Returns the names of all resources for which the file sets an attribute. An `enum` line names a field instead,
    /// and is left out.
    pub(super) fn named_resources(&self) -> BTreeSet<&str> {
        let of_resources = self.resources.keys().filter(|(_, attribute)| attribute != "enum");
        of_resources.map(|(resource, _)| resource.as_str()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_field_of_an_enum_line_is_no_resource() -> Result<()> {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../src/objects/kinds/v1.36.overrides");
        let overrides = Overrides::read(&path)?;
        let field = "io.k8s.api.networking.v1.HTTPIngressPath.pathType";

        assert!(overrides.resource(field, "enum").is_some());
        assert!(!overrides.named_resources().contains(field));
        Ok(())
    }
}
