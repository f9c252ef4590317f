//! ResourceQuotas. A quota is charged in the transaction that writes an object, and a controller recounts its usage
//! after deletions.
//!
//! The limits that are enforced are those in `status.hard`, which the controller sets once it has counted the usage.

use std::collections::BTreeSet;

use quilt_values::amounts::{Amounts, List};
use quilt_values::field;
use quilt_values::quantity::Quantity;
use quilt_values::timestamp::Timestamp;
use serde_json::{Value, json};

use super::usage::{self, user_of};
use super::{Resource, scopes};

const HARD: [&str; 2] = ["status", "hard"];
const USED: [&str; 2] = ["status", "used"];

/// What the write of an object means for a quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    Nothing,
    /// The transaction has to write the quota too, because the quota's usage has grown or has not been counted yet. In
    /// the second case, the write changes the quota's revision, so that the controller cannot store a count that misses
    /// the object.
    Write,
}

/// Charges `quota` for an object that becomes `new`. `old` is `None` for a new object.
///
/// # Errors
/// Why the object is refused, in the words of Kubernetes.
pub fn charge(
    quota: &mut Value,
    resource: Resource<'_>,
    old: Option<&Value>,
    new: &Value,
    now: Timestamp,
) -> Result<Effect, String> {
    let spec = field::get(quota, &["spec"]).unwrap_or(&Value::Null);
    if !scopes::select(spec, resource, new) {
        return Ok(Effect::Nothing);
    }

    let name = field::text_or_empty(quota, &["metadata", "name"]);
    let is_own = |name: &str| user_of(name) == resource;
    let hard = Amounts::read(quota, &HARD).filtered(|name, _| is_own(name));
    let is_counted = Amounts::read(spec, &["hard"]).iter().all(|(name, _)| !is_own(name) || hard.has(name));
    let unchanged = if is_counted { Effect::Nothing } else { Effect::Write };
    if hard.is_empty() {
        return Ok(unchanged);
    }

    if resource == Resource::new("", "pods")
        && let Some(missing) = missing_amounts(&hard, new)
    {
        return Err(format!("failed quota: {name}: must specify {missing}"));
    }

    let used = Amounts::read(quota, &USED);
    if hard.iter().any(|(name, _)| !used.has(name)) {
        let names: Vec<&str> = hard.iter().map(|(name, _)| name).collect();
        return Err(format!("status unknown for quota: {name}, resources: {}", names.join(",")));
    }

    let before = old.map(|old| usage::of(resource, old, now)).unwrap_or_default();
    let mut requested = Amounts::default();
    for (name, amount) in usage::of(resource, new, now).iter().filter(|(name, _)| hard.has(name)) {
        let added = before.get(name).map_or(amount, |before| amount.minus(before));
        if added > Quantity::ZERO {
            requested.set(name, added);
        }
    }
    if requested.is_empty() {
        return Ok(unchanged);
    }

    let mut sum = used.filtered(|name, _| requested.has(name));
    sum.add(&requested);
    let exceeded = sum.filtered(|name, amount| hard.get(name).is_some_and(|hard| amount > hard));
    if !exceeded.is_empty() {
        let [requested, used, limited] =
            [&requested, &used, &hard].map(|amounts| amounts.filtered(|name, _| exceeded.has(name)));
        return Err(format!("exceeded quota: {name}, requested: {requested}, used: {used}, limited: {limited}"));
    }

    for (name, amount) in sum.iter() {
        field::set(quota, &["status", "used", name], amount.to_string());
    }
    Ok(Effect::Write)
}

/// Describes the amounts that the Pod's containers must specify but do not. If a quota limits CPU or memory, every
/// container has to say how much it needs.
fn missing_amounts(hard: &Amounts, pod: &Value) -> Option<String> {
    const REQUIRED: [&str; 6] = ["cpu", "limits.cpu", "limits.memory", "memory", "requests.cpu", "requests.memory"];
    if field::get(pod, &["spec", "resources"]).is_some_and(|resources| *resources != json!({})) {
        return None;
    }

    let containers: Vec<(&str, Amounts)> = ["containers", "initContainers"]
        .into_iter()
        .flat_map(|list| field::items(pod, &["spec", list]))
        .map(|container| {
            let amounts = usage::of_lists(&List::Requests.of(container), &List::Limits.of(container));
            (field::text_or_empty(container, &["name"]), amounts)
        })
        .collect();

    let missing = REQUIRED.into_iter().filter(|name| hard.has(name)).filter_map(|name| {
        let without = containers.iter().filter(|(_, amounts)| !amounts.has(name)).map(|(container, _)| *container);
        let without: BTreeSet<&str> = without.collect();
        (!without.is_empty()).then(|| format!("{name} for: {}", without.into_iter().collect::<Vec<_>>().join(",")))
    });
    let missing: Vec<String> = missing.collect();
    (!missing.is_empty()).then(|| missing.join("; "))
}

/// Counts the usage of a quota anew.
#[derive(Debug)]
pub struct Count<'a> {
    spec: &'a Value,
    hard: Amounts,
    used: Amounts,
}

impl<'a> Count<'a> {
    #[must_use]
    pub fn new(quota: &'a Value) -> Self {
        let spec = field::get(quota, &["spec"]).unwrap_or(&Value::Null);
        let hard = Amounts::read(spec, &["hard"]);
        let mut used = Amounts::default();
        hard.iter().for_each(|(name, _)| used.set(name, Quantity::ZERO));
        Self { spec, hard, used }
    }

    /// Whether the count has to look at each object of this kind, because the number of objects alone does not give the
    /// usage.
    #[must_use]
    pub fn needs_objects(&self, resource: Resource<'_>) -> bool {
        !usage::is_only_counted(resource) || scopes::of_quota(self.spec).next().is_some()
    }

    pub fn add(&mut self, resource: Resource<'_>, object: &Value, now: Timestamp) {
        if scopes::select(self.spec, resource, object) {
            self.add_usage(&usage::of(resource, object, now));
        }
    }

    /// Adds the usage of `count` objects without looking at them.
    pub fn add_count(&mut self, resource: Resource<'_>, count: usize) {
        self.add_usage(&usage::of_count(resource, i64::try_from(count).unwrap_or(i64::MAX)));
    }

    fn add_usage(&mut self, usage: &Amounts) {
        let hard = &self.hard;
        self.used.add(&usage.filtered(|name, _| hard.has(name)));
    }

    #[must_use]
    pub fn status(&self) -> Value {
        json!({"hard": self.hard.to_value(), "used": self.used.to_value()})
    }
}

/// Returns the group and plural of each kind whose objects a quota with this spec limits.
#[must_use]
pub fn users(spec: &Value) -> BTreeSet<(String, String)> {
    let names = field::map(spec, &["hard"]).into_iter().flatten().map(|(name, _)| user_of(name));
    names.map(|resource| (resource.group.to_owned(), resource.plural.to_owned())).collect()
}

/// Whether the usage of all that a quota limits has been counted.
#[must_use]
pub fn is_counted(spec: &Value, status: &Value) -> bool {
    Amounts::read(spec, &["hard"]) == Amounts::read(status, &["hard"])
}

/// Whether the quota status `after` may permit what `before` refused: a limit is higher or gone, or the usage has
/// fallen.
#[must_use]
pub fn frees(before: &Value, after: &Value) -> bool {
    let [(hard_before, used_before), (hard, used)] =
        [before, after].map(|status| (Amounts::read(status, &["hard"]), Amounts::read(status, &["used"])));
    hard_before.iter().any(|(name, before)| hard.get(name).is_none_or(|hard| hard > before))
        || used_before.iter().any(|(name, before)| used.get(name).is_none_or(|used| used < before))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PODS: Resource<'_> = Resource::new("", "pods");
    const NOW: Timestamp = Timestamp(1_767_866_400_000);

    fn quota(hard: &Value) -> Value {
        let mut quota = json!({"metadata": {"name": "q"}, "spec": {"hard": hard}});
        let status = Count::new(&quota).status();
        quota["status"] = status;
        quota
    }

    fn pod(name: &str, resources: &Value) -> Value {
        json!({"spec": {"containers": [{"name": name, "resources": resources}]}})
    }

    /// Pods are charged until one does not fit. The messages are those of Kubernetes.
    #[test]
    fn what_does_not_fit_is_refused() {
        let mut quota = quota(&json!({"pods": "2", "requests.cpu": "1", "limits.memory": "1Gi"}));
        let mut charge = |pod: &Value| charge(&mut quota, PODS, None, pod, NOW);

        assert_eq!(
            charge(&pod("a", &json!({"requests": {"cpu": "1"}}))),
            Err("failed quota: q: must specify limits.memory for: a".to_owned())
        );
        assert_eq!(
            charge(&pod("a", &json!({}))),
            Err("failed quota: q: must specify limits.memory for: a; requests.cpu for: a".to_owned())
        );

        let small = pod("a", &json!({"requests": {"cpu": "600m"}, "limits": {"memory": "512Mi"}}));
        assert_eq!(charge(&small), Ok(Effect::Write));
        assert_eq!(
            charge(&small),
            Err("exceeded quota: q, requested: requests.cpu=600m, used: requests.cpu=600m, limited: requests.cpu=1"
                .to_owned())
        );

        let tiny = pod("a", &json!({"requests": {"cpu": "1m"}, "limits": {"memory": "1Mi"}}));
        assert_eq!(charge(&tiny), Ok(Effect::Write));
        assert_eq!(
            charge(&tiny),
            Err("exceeded quota: q, requested: pods=1, used: pods=2, limited: pods=2".to_owned())
        );
        assert_eq!(quota["status"]["used"], json!({"pods": "2", "requests.cpu": "601m", "limits.memory": "513Mi"}));
    }

    /// A quota that the controller has not counted yet refuses nothing, but is written with every object that it will
    /// limit.
    #[test]
    fn a_new_quota_limits_nothing_yet() {
        let mut quota = json!({"metadata": {"name": "q"}, "spec": {"hard": {"pods": "0"}}});
        assert_eq!(charge(&mut quota, PODS, None, &pod("a", &json!({})), NOW), Ok(Effect::Write));

        let services = Resource::new("", "services");
        assert_eq!(charge(&mut quota, services, None, &json!({}), NOW), Ok(Effect::Nothing));

        quota["status"] = json!({"hard": {"pods": "0"}});
        let refusal = "status unknown for quota: q, resources: pods";
        assert_eq!(charge(&mut quota, PODS, None, &pod("a", &json!({})), NOW), Err(refusal.to_owned()));
    }

    /// A changed object is charged for what it uses in addition. If it uses less, the quota stays as it is until the
    /// controller recounts.
    #[test]
    fn changes_are_charged_by_their_difference() {
        let services = Resource::new("", "services");
        let service = |kind: &str| json!({"spec": {"type": kind, "ports": [{"port": 1}]}});
        let mut quota = quota(&json!({"services": "1", "services.nodeports": "1", "services.loadbalancers": "0"}));
        assert_eq!(charge(&mut quota, services, None, &service("ClusterIP"), NOW), Ok(Effect::Write));

        let mut change = |old: &str, new: &str| charge(&mut quota, services, Some(&service(old)), &service(new), NOW);
        assert_eq!(change("ClusterIP", "ClusterIP"), Ok(Effect::Nothing));
        assert_eq!(change("ClusterIP", "NodePort"), Ok(Effect::Write));
        assert_eq!(change("NodePort", "ClusterIP"), Ok(Effect::Nothing));

        let refusal = "exceeded quota: q, requested: services.loadbalancers=1, used: services.loadbalancers=0, \
                       limited: services.loadbalancers=0";
        assert_eq!(change("NodePort", "LoadBalancer"), Err(refusal.to_owned()));
        assert_eq!(quota["status"]["used"]["services.nodeports"], "1");
    }

    /// Recounting all objects gives the same usage as charging the quota for each of them.
    #[test]
    fn a_count_equals_the_charges() {
        let mut quota = quota(&json!({"count/pods": "9", "memory": "9Gi", "count/jobs.batch": "9"}));
        let pods: Vec<Value> =
            (1..4).map(|size| pod("a", &json!({"requests": {"memory": format!("{size}Gi")}}))).collect();
        let jobs = Resource::new("batch", "jobs");

        for pod in &pods {
            assert_eq!(charge(&mut quota, PODS, None, pod, NOW), Ok(Effect::Write));
        }
        assert_eq!(charge(&mut quota, jobs, None, &json!({}), NOW), Ok(Effect::Write));

        let mut count = Count::new(&quota);
        assert!(count.needs_objects(PODS));
        assert!(!count.needs_objects(jobs));
        pods.iter().for_each(|pod| count.add(PODS, pod, NOW));
        count.add_count(jobs, 1);
        assert_eq!(count.status(), quota["status"]);
        assert_eq!(quota["status"]["used"], json!({"count/pods": "3", "memory": "6Gi", "count/jobs.batch": "1"}));

        let before = quota["status"].clone();
        assert!(!frees(&before, &before));
        quota["status"]["used"]["memory"] = json!("5Gi");
        assert!(frees(&before, &quota["status"]));
        assert!(!frees(&quota["status"], &before));
    }
}
