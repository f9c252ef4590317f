//! [`Amounts`]: quantities by the name of their resource, such as the requests of a container.

use std::collections::BTreeMap;
use std::fmt;

use serde_json::Value;

use crate::field;
use crate::quantity::Quantity;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Amounts(BTreeMap<String, Quantity>);

impl Amounts {
    /// Reads the amounts in the map at `path`. Ignores values that are not quantities.
    #[must_use]
    pub fn read(document: &Value, path: &[&str]) -> Self {
        let amounts = field::map(document, path).into_iter().flatten();
        Self(amounts.filter_map(|(name, amount)| Some((name.clone(), Quantity::from_value(amount).ok()?))).collect())
    }

    #[must_use]
    pub fn get(&self, name: &str) -> Option<Quantity> {
        self.0.get(name).copied()
    }

    #[must_use]
    pub fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    pub fn set(&mut self, name: impl Into<String>, amount: Quantity) {
        self.0.insert(name.into(), amount);
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, Quantity)> {
        self.0.iter().map(|(name, amount)| (name.as_str(), *amount))
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn add(&mut self, other: &Self) {
        for (name, amount) in other.iter() {
            let sum = self.get(name).map_or(amount, |own| own.plus(amount));
            self.set(name, sum);
        }
    }

    /// Copies from `other` the amounts of resources that have no amount here yet.
    pub fn add_missing(&mut self, other: &Self) {
        for (name, amount) in other.iter() {
            self.0.entry(name.to_owned()).or_insert(amount);
        }
    }

    /// Makes each amount at least as large as in `other`.
    pub fn raise_to(&mut self, other: &Self) {
        for (name, amount) in other.iter() {
            if self.get(name).is_none_or(|own| own < amount) {
                self.set(name, amount);
            }
        }
    }

    /// Returns the amounts for which `keep` returns true.
    #[must_use]
    pub fn filtered(&self, keep: impl Fn(&str, Quantity) -> bool) -> Self {
        let kept = self.0.iter().filter(|(name, amount)| keep(name, **amount));
        Self(kept.map(|(name, amount)| (name.clone(), *amount)).collect())
    }

    #[must_use]
    pub fn to_value(&self) -> Value {
        Value::Object(self.0.iter().map(|(name, amount)| (name.clone(), amount.to_string().into())).collect())
    }
}

/// `cpu=1,memory=1Gi`, as in the messages of Kubernetes.
impl fmt::Display for Amounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (name, amount)) in self.iter().enumerate() {
            let comma = if at > 0 { "," } else { "" };
            write!(f, "{comma}{name}={amount}")?;
        }
        Ok(())
    }
}

/// Whether `spec.resources` of a Pod counts for this resource.
#[must_use]
pub fn is_pod_level(resource: &str) -> bool {
    matches!(resource, "cpu" | "memory") || resource.starts_with("hugepages-")
}

/// The two lists of amounts that a container has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum List {
    Requests,
    Limits,
}

impl List {
    const fn field(self) -> &'static str {
        match self {
            Self::Requests => "requests",
            Self::Limits => "limits",
        }
    }

    /// Returns the amounts in `resources` of `holder`, which is a container or a Pod spec.
    #[must_use]
    pub fn of(self, holder: &Value) -> Amounts {
        Amounts::read(holder, &["resources", self.field()])
    }

    /// Returns the amounts that a Pod spec sets for all its containers together. If a resource has a limit but no
    /// request, the request defaults to the total of the containers, or else to the limit.
    #[must_use]
    pub fn at_pod_level(self, spec: &Value) -> Amounts {
        let mut amounts = self.of(spec);
        let limits = Self::Limits.of(spec);
        if self == Self::Requests && !limits.is_empty() {
            amounts.add_missing(&self.of_containers(spec).filtered(|name, _| limits.has(name)));
            amounts.add_missing(&limits);
        }

        amounts.filtered(|name, _| is_pod_level(name))
    }

    /// Returns a Pod's effective amounts: the Pod-level amounts, and the total of its containers for all other
    /// resources.
    #[must_use]
    pub fn of_pod(self, spec: &Value) -> Amounts {
        let mut amounts = self.at_pod_level(spec);
        amounts.add_missing(&self.of_containers(spec));
        amounts
    }

    /// Returns the peak amounts that the containers of a Pod need at the same time. Sidecars, which are init containers
    /// that keep running, run beside both the later init containers and the regular containers.
    pub fn of_containers(self, spec: &Value) -> Amounts {
        let mut running = Amounts::default();
        for container in field::items(spec, &["containers"]) {
            running.add(&self.of(container));
        }

        let mut sidecars = Amounts::default();
        let mut starting = Amounts::default();
        for container in field::items(spec, &["initContainers"]) {
            let mut needed = self.of(container);
            if field::text(container, &["restartPolicy"]) == Some("Always") {
                running.add(&needed);
                sidecars.add(&needed);
                starting.raise_to(&sidecars);
            } else {
                needed.add(&sidecars);
                starting.raise_to(&needed);
            }
        }

        running.raise_to(&starting);
        running
    }

    /// Returns [`List::of_pod`] plus the overhead of the Pod's runtime. The overhead does not give a limit to a
    /// resource that has none.
    #[must_use]
    pub fn with_overhead(self, spec: &Value) -> Amounts {
        let mut amounts = self.of_pod(spec);
        let overhead = Amounts::read(spec, &["overhead"]);
        amounts.add(&overhead.filtered(|name, _| self == Self::Requests || amounts.has(name)));
        amounts
    }
}

/// Returns the QoS class of a Pod. Pod-level amounts, if set, replace the amounts of its containers.
#[must_use]
pub fn quality_of_service(pod: &Value) -> &'static str {
    let spec = &pod["spec"];
    let has_own = ["requests", "limits"].into_iter().any(|group| field::get(spec, &["resources", group]).is_some());
    let containers = ["initContainers", "containers"].map(|list| field::items(spec, &[list]));
    let holders = if has_own { [std::slice::from_ref(spec), &[]] } else { containers };

    let mut has_any_amount = false;
    let mut guaranteed = true;
    for holder in holders.into_iter().flatten() {
        for resource in ["cpu", "memory"] {
            let amount = |group| {
                field::get(holder, &["resources", group, resource])
                    .and_then(|amount| Quantity::from_value(amount).ok())
                    .filter(|amount| *amount != Quantity::ZERO)
            };
            let request = amount("requests");
            let limit = amount("limits");

            has_any_amount |= request.is_some() || limit.is_some();
            guaranteed &= limit.is_some() && (request.is_none() || request == limit);
        }
    }

    match (has_any_amount, guaranteed) {
        (false, _) => "BestEffort",
        (true, true) => "Guaranteed",
        (true, false) => "Burstable",
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Init containers run one after the other, and sidecars run beside all later containers. An amount in the Pod's
    /// own `spec.resources` replaces the sum over its containers.
    #[test]
    fn amounts_of_a_pod() {
        let container = |cpu: &str, memory: &str| json!({"resources": {"requests": {"cpu": cpu, "memory": memory}}});
        let mut sidecar = container("100m", "10Mi");
        sidecar["restartPolicy"] = json!("Always");
        let mut spec =
            json!({"containers": [container("1", "1Gi"), container("500m", "1Gi")], "overhead": {"cpu": "1m"}});
        let check = |spec: &Value, expected: &str| {
            assert_eq!(List::Requests.of_pod(spec).to_string(), expected, "{spec}");
        };

        check(&spec, "cpu=1500m,memory=2Gi");
        assert_eq!(List::Requests.with_overhead(&spec).to_string(), "cpu=1501m,memory=2Gi");
        assert_eq!(List::Limits.with_overhead(&spec), Amounts::default());

        spec["initContainers"] = json!([container("2", "1Mi"), sidecar, container("2", "1Mi")]);
        check(&spec, "cpu=2100m,memory=2058Mi");

        spec["resources"] = json!({"requests": {"cpu": "4"}});
        check(&spec, "cpu=4,memory=2058Mi");

        spec["resources"] =
            json!({"limits": {"cpu": "8", "hugepages-2Mi": "4Mi"}, "requests": {"example.com/gpu": "1"}});
        check(&spec, "cpu=2100m,hugepages-2Mi=4Mi,memory=2058Mi");
    }

    /// The web console computes a Pod's requests in JavaScript. Its tests read the same file of cases, so the two
    /// implementations agree.
    #[test]
    fn requests_are_those_that_the_console_shows() {
        let cases: Vec<Value> =
            serde_json::from_str(include_str!("../../../cluster-tests/browser/unit/requests.json")).expect("a list");
        assert!(!cases.is_empty());

        for case in cases {
            let requested = List::Requests.with_overhead(&case["spec"]).get(field::text_or_empty(&case, &["resource"]));
            let expected = Quantity::from_value(&case["expected"]).expect("a quantity");
            assert_eq!(requested.unwrap_or(Quantity::ZERO), expected, "{}", case["name"]);
        }
    }
}
