//! [`Labels`]: the labels of an object that is kept in memory.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};

/// Pairs of key and value, sorted by key. A `BTreeMap` would take 600 bytes even for one label.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Labels(Box<[(String, String)]>);

impl Labels {
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&String> {
        let at = self.0.binary_search_by(|(own, _)| own.as_str().cmp(key)).ok()?;
        self.0.get(at).map(|(_, value)| value)
    }

    #[must_use]
    pub fn contains_key(&self, key: &str) -> bool {
        self.get(key).is_some()
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&String, &String)> {
        self.0.iter().map(|(key, value)| (key, value))
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl From<BTreeMap<String, String>> for Labels {
    fn from(labels: BTreeMap<String, String>) -> Self {
        Self(labels.into_iter().collect())
    }
}

/// If a key is repeated, its last value wins.
impl FromIterator<(String, String)> for Labels {
    fn from_iter<I: IntoIterator<Item = (String, String)>>(labels: I) -> Self {
        let labels = Vec::from_iter(labels);
        // Stored labels are sorted already.
        if labels.is_sorted_by(|a, b| a.0 < b.0) { Self(labels.into()) } else { BTreeMap::from_iter(labels).into() }
    }
}

impl<'de> Deserialize<'de> for Labels {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(LabelsVisitor)
    }
}

struct LabelsVisitor;

impl<'de> Visitor<'de> for LabelsVisitor {
    type Value = Labels;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Labels, A::Error> {
        std::iter::from_fn(|| map.next_entry::<String, String>().transpose()).collect()
    }
}

impl fmt::Debug for Labels {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_map().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_found_in_whatever_order_they_came() {
        let labels: Labels = serde_json::from_str(r#"{"z": "1", "a": "2", "m": "3"}"#).expect("labels");
        assert_eq!(
            ["a", "b", "m", "z"].map(|key| labels.get(key).map(String::as_str)),
            [Some("2"), None, Some("3"), Some("1")]
        );
    }

    #[test]
    fn labels_are_parsed_like_a_map() {
        for text in ["{}", r#"{"a":"1","b":"2"}"#, r#"{"a":"1","a":"2"}"#, r#"{"a":"1","b":2}"#, "[]"] {
            let map = serde_json::from_str::<BTreeMap<String, String>>(text).map(Labels::from);
            let [parsed, expected] = [serde_json::from_str(text), map].map(|it| it.map_err(|error| error.to_string()));
            assert_eq!(parsed, expected, "{text}");
        }
    }
}
