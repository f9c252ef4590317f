//! [`NodeRules`]: how a Pod spec limits the nodes on which its Pod may run.

use serde::Deserialize;
use serde_json::Value;

use crate::field;
use crate::labels::Labels;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Deserialize)]
pub struct Toleration {
    #[serde(default)]
    key: Option<String>,
    #[serde(default)]
    operator: Option<String>,
    #[serde(default)]
    value: Option<String>,
    #[serde(default)]
    effect: Option<String>,
    #[serde(default, rename = "tolerationSeconds")]
    seconds: Option<i64>,
}

impl Toleration {
    /// Returns for how long a `NoExecute` taint is tolerated, or `None` if there is no limit.
    #[must_use]
    pub fn seconds(&self) -> Option<u64> {
        self.seconds.map(|seconds| u64::try_from(seconds).unwrap_or_default())
    }

    /// Whether the toleration applies to taints of this effect. An empty effect applies to all taints.
    #[must_use]
    pub fn is_about(&self, effect: &str) -> bool {
        self.effect.as_deref().is_none_or(|own| own.is_empty() || own == effect)
    }

    /// Whether the toleration matches the taint with this key, value and effect.
    #[must_use]
    pub fn tolerates(&self, key: &str, value: &str, effect: &str) -> bool {
        let own_key = self.key.as_deref().unwrap_or_default();
        let exists = self.operator.as_deref() == Some("Exists");
        self.is_about(effect)
            && ((own_key.is_empty() && exists) || own_key == key)
            && (exists || self.value.as_deref().unwrap_or_default() == value)
    }
}

/// One term of required node affinity: all its requirements must hold.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Deserialize)]
#[serde(from = "RawTerm")]
pub struct Term {
    labels: Vec<Requirement>,
    /// Requirements on `metadata.name`.
    fields: Vec<Requirement>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawTerm {
    match_expressions: Option<Vec<Requirement>>,
    match_fields: Option<Vec<Requirement>>,
}

impl From<RawTerm> for Term {
    fn from(raw: RawTerm) -> Self {
        Self { labels: raw.match_expressions.unwrap_or_default(), fields: raw.match_fields.unwrap_or_default() }
    }
}

impl Term {
    /// Whether the node `name` with these labels meets all requirements. A term without any matches nothing.
    #[must_use]
    pub fn holds(&self, name: &str, labels: &Labels) -> bool {
        let by_labels = self.labels.iter().all(|wanted| wanted.holds(labels.get(&wanted.key).map(String::as_str)));
        let by_fields = self.fields.iter().all(|wanted| wanted.key == "metadata.name" && wanted.holds(Some(name)));
        (!self.labels.is_empty() || !self.fields.is_empty()) && by_labels && by_fields
    }

    /// Returns the node's name if the term pins `metadata.name` to exactly one node.
    #[must_use]
    pub fn only_node(&self) -> Option<&str> {
        let named = self.fields.iter().find(|wanted| wanted.key == "metadata.name" && wanted.operator == "In")?;
        match named.values.as_deref() {
            Some([name]) => Some(name),
            _ => None,
        }
    }
}

/// One requirement of a term.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Deserialize)]
struct Requirement {
    #[serde(default)]
    key: String,
    /// `In`, `NotIn`, `Exists`, `DoesNotExist`, `Gt`, `Lt`.
    #[serde(default)]
    operator: String,
    #[serde(default)]
    values: Option<Vec<String>>,
}

impl Requirement {
    /// Whether `value` meets the requirement. `value` is `None` if the node has no such label. An unknown operator is
    /// never met.
    fn holds(&self, value: Option<&str>) -> bool {
        let values = self.values.as_deref().unwrap_or_default();
        let listed = || value.is_some_and(|value| values.iter().any(|wanted| wanted == value));
        let numbers = || {
            let bound: i64 = values.first()?.parse().ok()?;
            Some((value?.parse::<i64>().ok()?, bound))
        };

        match self.operator.as_str() {
            "In" => listed(),
            "NotIn" => !listed(),
            "Exists" => value.is_some(),
            "DoesNotExist" => value.is_none(),
            "Gt" => numbers().is_some_and(|(value, bound)| value > bound),
            "Lt" => numbers().is_some_and(|(value, bound)| value < bound),
            _ => false,
        }
    }
}

/// The node name, node selector, required node affinity and tolerations of one Pod spec. Malformed rules match nothing.
#[derive(Clone, Debug, Default)]
pub struct NodeRules {
    name: String,
    selector: Labels,
    terms: Option<Vec<Term>>,
    tolerations: Vec<Toleration>,
}

impl NodeRules {
    #[must_use]
    pub fn from_spec(spec: &Value) -> Self {
        let required =
            ["affinity", "nodeAffinity", "requiredDuringSchedulingIgnoredDuringExecution", "nodeSelectorTerms"];
        let selector = field::map(spec, &["nodeSelector"]).into_iter().flatten();

        Self {
            name: field::text_or_empty(spec, &["nodeName"]).to_owned(),
            selector: selector
                .map(|(label, value)| (label.clone(), value.as_str().unwrap_or_default().to_owned()))
                .collect(),
            terms: field::get(spec, &required).map(|terms| Vec::deserialize(terms).unwrap_or_default()),
            tolerations: field::get(spec, &["tolerations"])
                .and_then(|tolerations| Vec::deserialize(tolerations).ok())
                .unwrap_or_default(),
        }
    }

    /// Whether node name, selector and required affinity permit the node.
    #[must_use]
    pub fn select(&self, name: &str, labels: &Labels) -> bool {
        (self.name.is_empty() || self.name == name)
            && self.selector.iter().all(|(label, value)| labels.get(label) == Some(value))
            && self.terms.as_ref().is_none_or(|terms| terms.iter().any(|term| term.holds(name, labels)))
    }

    #[must_use]
    pub fn tolerate(&self, key: &str, value: &str, effect: &str) -> bool {
        self.tolerations.iter().any(|toleration| toleration.tolerates(key, value, effect))
    }
}

/// Gives a Pod the zone and region labels of its node, whose labels `find` looks up. Labels that the Pod already has
/// stay: its controller may select on them, and would otherwise replace the Pod endlessly.
pub fn copy_topology_labels<'a>(pod: &mut Value, find: impl Fn(&str) -> Option<&'a str>) {
    for label in ["topology.kubernetes.io/region", "topology.kubernetes.io/zone"] {
        if let Some(value) = find(label)
            && field::get(pod, &["metadata", "labels", label]).is_none()
        {
            field::set(pod, &["metadata", "labels", label], value);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// All rules must hold, but one term of an affinity is enough.
    #[test]
    fn nodes_are_selected() {
        let affinity = |terms: Value| {
            json!({"affinity": {"nodeAffinity":
                {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}}})
        };
        let by_name = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n1"]}]});
        let by_label = json!({"matchExpressions": [{"key": "disk", "operator": "Exists"}]});
        let labels = Labels::from_iter([("zone".to_owned(), "a".to_owned())]);

        for (spec, expected) in [
            (json!({}), true),
            (json!({"nodeName": "n2"}), false),
            (json!({"nodeSelector": {"zone": "a"}}), true),
            (json!({"nodeSelector": {"zone": "b"}}), false),
            (affinity(json!([by_label, by_name])), true),
            (affinity(json!([by_label])), false),
            (affinity(json!([{}])), false),
            (affinity(json!([7])), false),
        ] {
            assert_eq!(NodeRules::from_spec(&spec).select("n1", &labels), expected, "{spec}");
        }

        assert_eq!(Term::deserialize(&by_name).expect("a term").only_node(), Some("n1"));
        assert_eq!(Term::deserialize(&by_label).expect("a term").only_node(), None);
    }
}
