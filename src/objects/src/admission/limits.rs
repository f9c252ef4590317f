//! Applies LimitRanges, like Kubernetes' LimitRanger plugin: default requests and limits of containers, and bounds for
//! containers, Pods and claims.
//!
//! An *amount* is the quantity of one resource, such as CPU, in a request or a limit. A *claim* is a
//! PersistentVolumeClaim.

use std::collections::BTreeSet;

use quilt_values::amounts::{Amounts, List};
use quilt_values::document::MAX_BODY_BYTES;
use quilt_values::field;
use quilt_values::quantity::Quantity;
use serde_json::Value;

use super::Resource;
use crate::rules::hooks::initial_pod_status;

/// The annotation of a Pod that lists which of its amounts are defaults.
const ANNOTATION: &str = "kubernetes.io/limit-ranger";
/// The number of errors after which no further bounds are checked.
const ERRORS_MAX: usize = 100;

/// Whether limit ranges apply to this kind.
#[must_use]
pub fn apply_to(resource: Resource<'_>) -> bool {
    resource.is("pods") || resource.is("persistentvolumeclaims")
}

/// Whether limit ranges also apply to updates of this kind. An ordinary update cannot change the amounts of a Pod.
#[must_use]
pub fn apply_to_changes(resource: Resource<'_>) -> bool {
    resource.is("persistentvolumeclaims")
}

/// Gives the containers of a new Pod the defaults of all these limit ranges, and the Pod the status that follows from them.
/// Returns whether any default was missing.
pub fn set_defaults<'a>(ranges: impl IntoIterator<Item = &'a Value>, pod: &mut Value) -> bool {
    let mut completed = false;
    let mut bytes = 0;
    for range in ranges {
        completed |= complete(range, pod, &mut bytes);
    }

    if completed {
        let status = initial_pod_status(pod);
        field::set(pod, &["status"], status);
    }
    completed
}

/// Sets the defaults of one limit range, and returns whether any was missing. `bytes` counts what the defaults have
/// added to the Pod. No more are added once it exceeds half the limit for a request body.
fn complete(range: &Value, pod: &mut Value, bytes: &mut usize) -> bool {
    let mut limits = Amounts::default();
    let mut requests = Amounts::default();
    for limit in items(range, "Container") {
        limits.add_missing(&Amounts::read(limit, &["default"]));
        requests.add_missing(&Amounts::read(limit, &["defaultRequest"]));
    }

    let mut notes = Vec::new();
    for (list, title) in [("containers", "container"), ("initContainers", "init container")] {
        for container in field::items_mut(pod, &["spec", list]) {
            if *bytes > MAX_BODY_BYTES / 2 {
                break;
            }

            let name = field::text_or_empty(container, &["name"]).to_owned();
            for (field, defaults, what) in [("requests", &requests, "request"), ("limits", &limits, "limit")] {
                let path = ["resources", field];
                let known = Amounts::read(container, &path);
                let missing = defaults.filtered(|resource, _| !known.has(resource));
                for (resource, amount) in missing.iter() {
                    *bytes += resource.len() + r#""":"0","#.len();
                    field::set(container, &["resources", field, resource], amount.to_string());
                }
                if !missing.is_empty() {
                    let names: Vec<&str> = missing.iter().map(|(name, _)| name).collect();
                    notes.push(format!("{} {what} for {title} {name}", names.join(", ")));
                }
            }
        }
    }

    if !notes.is_empty() {
        let note = format!("LimitRanger plugin set: {}", notes.join("; "));
        field::set(pod, &["metadata", "annotations", ANNOTATION], note);
    }
    !notes.is_empty()
}

/// Checks a Pod or a claim against a limit range.
///
/// # Errors
/// The bounds that the object violates, worded as in Kubernetes.
pub fn check(range: &Value, resource: Resource<'_>, object: &Value) -> Result<(), String> {
    let mut errors = BTreeSet::new();
    let Some(spec) = field::get(object, &["spec"]) else { return Ok(()) };

    if resource.is("pods") {
        let containers = ["containers", "initContainers"].into_iter().flat_map(|list| field::items(spec, &[list]));
        for limit in items(range, "Container") {
            for container in containers.clone() {
                let requests = List::Requests.of(container);
                let limits = List::Limits.of(container);
                check_bounds(limit, "Container", &requests, &limits, &mut errors);
            }
        }

        let requests = List::Requests.of_pod(spec);
        let limits = List::Limits.of_pod(spec);
        items(range, "Pod").for_each(|limit| check_bounds(limit, "Pod", &requests, &limits, &mut errors));
    } else {
        const KIND: &str = "PersistentVolumeClaim";
        let requests = List::Requests.of(spec);
        for limit in items(range, KIND) {
            for (name, least) in Amounts::read(limit, &["min"]).iter() {
                errors.extend(minimum(KIND, name, least, requests.get(name), None));
            }
            for (name, most) in Amounts::read(limit, &["max"]).iter() {
                let start = format!("maximum {name} usage per {KIND} is {most}");
                match requests.get(name) {
                    None => errors.insert(format!("{start}.  No request is specified")),
                    Some(request) if request > most => errors.insert(format!("{start}, but request is {request}")),
                    Some(_) => false,
                };
            }
        }
    }

    let errors: Vec<String> = errors.into_iter().collect();
    match errors.as_slice() {
        [] => Ok(()),
        [error] => Err(error.clone()),
        errors => Err(format!("[{}]", errors.join(", "))),
    }
}

fn items<'a>(range: &'a Value, kind: &'a str) -> impl Iterator<Item = &'a Value> {
    field::items(range, &["spec", "limits"]).iter().filter(move |limit| field::text(limit, &["type"]) == Some(kind))
}

fn check_bounds(limit: &Value, kind: &str, requests: &Amounts, limits: &Amounts, errors: &mut BTreeSet<String>) {
    if errors.len() >= ERRORS_MAX {
        return;
    }

    for (name, least) in Amounts::read(limit, &["min"]).iter() {
        errors.extend(minimum(kind, name, least, requests.get(name), limits.get(name)));
    }
    for (name, most) in Amounts::read(limit, &["max"]).iter() {
        errors.extend(maximum(kind, name, most, requests.get(name), limits.get(name)));
    }
    for (name, ratio) in Amounts::read(limit, &["maxLimitRequestRatio"]).iter() {
        errors.extend(over_ratio(kind, name, ratio, requests.get(name), limits.get(name)));
    }
}

fn minimum(
    kind: &str,
    name: &str,
    least: Quantity,
    request: Option<Quantity>,
    limit: Option<Quantity>,
) -> Option<String> {
    let start = format!("minimum {name} usage per {kind} is {least}");
    match (request, limit) {
        (None, _) => Some(format!("{start}.  No request is specified")),
        (Some(request), _) if request < least => Some(format!("{start}, but request is {request}")),
        (_, Some(limit)) if limit < least => Some(format!("{start}, but limit is {limit}")),
        _ => None,
    }
}

fn maximum(
    kind: &str,
    name: &str,
    most: Quantity,
    request: Option<Quantity>,
    limit: Option<Quantity>,
) -> Option<String> {
    let start = format!("maximum {name} usage per {kind} is {most}");
    match (request, limit) {
        (_, None) => Some(format!("{start}.  No limit is specified")),
        (_, Some(limit)) if limit > most => Some(format!("{start}, but limit is {limit}")),
        (Some(request), _) if request > most => Some(format!("{start}, but request is {request}")),
        _ => None,
    }
}

fn over_ratio(
    kind: &str,
    name: &str,
    ratio: Quantity,
    request: Option<Quantity>,
    limit: Option<Quantity>,
) -> Option<String> {
    const MILLIONTHS: i128 = 1_000_000;
    let start = format!("{name} max limit to request ratio per {kind} is {ratio}, but");

    let [request, limit] = [request, limit].map(|amount| amount.map_or(0, Quantity::nano));
    if request <= 0 {
        return Some(format!("{start} no request is specified or request is 0"));
    }
    if limit <= 0 {
        return Some(format!("{start} no limit is specified or limit is 0"));
    }

    // If the product overflows, it is larger than any limit, so the ratio is not exceeded.
    let most = i128::from(ratio.milli_value()).checked_mul(request);
    if most.is_none_or(|most| limit.saturating_mul(1000) <= most) {
        return None;
    }

    let provided = (limit.saturating_mul(MILLIONTHS) + request / 2) / request;
    Some(format!("{start} provided ratio is {}.{:06}", provided / MILLIONTHS, provided % MILLIONTHS))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const PODS: Resource<'_> = Resource::new("", "pods");

    fn range(kind: &str, limit: &Value) -> Value {
        let mut limit = limit.clone();
        limit["type"] = json!(kind);
        json!({"spec": {"limits": [limit]}})
    }

    fn pod(resources: &Value) -> Value {
        json!({"metadata": {}, "spec": {"containers": [{"name": "a", "resources": resources}]}})
    }

    /// Containers get the default amounts that they omit, and an annotation of the Pod lists those amounts.
    #[test]
    fn defaults_of_containers() {
        let defaults = json!({"default": {"cpu": "1", "memory": "1Gi"}, "defaultRequest": {"cpu": "500m"}});
        let range = range("Container", &defaults);
        let mut pod = pod(&json!({"limits": {"cpu": "2"}}));

        assert!(set_defaults([&range], &mut pod));
        assert_eq!(pod["status"]["qosClass"], "Burstable");
        let resources = json!({"limits": {"cpu": "2", "memory": "1Gi"}, "requests": {"cpu": "500m"}});
        assert_eq!(pod["spec"]["containers"][0]["resources"], resources);
        assert_eq!(
            pod["metadata"]["annotations"][ANNOTATION],
            "LimitRanger plugin set: cpu request for container a; memory limit for container a"
        );

        let before = pod.clone();
        assert!(!set_defaults([&range], &mut pod));
        assert_eq!(pod, before);
    }

    /// The messages are those of Kubernetes.
    #[test]
    fn what_is_out_of_bounds_is_refused() {
        let amounts = |request: &str, limit: &str| json!({"requests": {"cpu": request}, "limits": {"cpu": limit}});
        let table = [
            (json!({"min": {"cpu": "1"}}), json!({}), "minimum cpu usage per Pod is 1.  No request is specified"),
            (json!({"min": {"cpu": "1"}}), amounts("500m", "2"), "minimum cpu usage per Pod is 1, but request is 500m"),
            (json!({"max": {"cpu": "1"}}), json!({}), "maximum cpu usage per Pod is 1.  No limit is specified"),
            (json!({"max": {"cpu": "1"}}), amounts("1", "2"), "maximum cpu usage per Pod is 1, but limit is 2"),
            (
                json!({"max": {"cpu": "1"}, "min": {"memory": "1"}}),
                json!({}),
                "[maximum cpu usage per Pod is 1.  No limit is specified, minimum memory usage per Pod is 1.  No request \
                 is specified]",
            ),
            (
                json!({"maxLimitRequestRatio": {"cpu": "2"}}),
                amounts("300m", "1"),
                "cpu max limit to request ratio per Pod is 2, but provided ratio is 3.333333",
            ),
            (
                json!({"maxLimitRequestRatio": {"cpu": "2"}}),
                json!({}),
                "cpu max limit to request ratio per Pod is 2, but no request is specified or request is 0",
            ),
        ];

        for (limit, resources, expected) in table {
            assert_eq!(check(&range("Pod", &limit), PODS, &pod(&resources)), Err(expected.to_owned()));
            let expected = expected.replace("per Pod", "per Container");
            assert_eq!(check(&range("Container", &limit), PODS, &pod(&resources)), Err(expected));
        }

        let limit = json!({"min": {"cpu": "1"}, "max": {"cpu": "2"}, "maxLimitRequestRatio": {"cpu": "2"}});
        assert_eq!(check(&range("Pod", &limit), PODS, &pod(&amounts("1", "2"))), Ok(()));
    }

    /// The minimum and the maximum apply to a claim's storage request, because a claim has no limit.
    #[test]
    fn claims_are_bounded() {
        let claims = Resource::new("", "persistentvolumeclaims");
        let range = range("PersistentVolumeClaim", &json!({"min": {"storage": "1Gi"}, "max": {"storage": "2Gi"}}));
        let claim = |size: &str| json!({"spec": {"resources": {"requests": {"storage": size}}}});

        assert_eq!(check(&range, claims, &claim("2Gi")), Ok(()));
        let refusal = "maximum storage usage per PersistentVolumeClaim is 2Gi, but request is 3Gi";
        assert_eq!(check(&range, claims, &claim("3Gi")), Err(refusal.to_owned()));
        let refusal = "minimum storage usage per PersistentVolumeClaim is 1Gi, but request is 1Mi";
        assert_eq!(check(&range, claims, &claim("1Mi")), Err(refusal.to_owned()));
    }

    #[test]
    fn defaults_and_errors_do_not_multiply_with_containers() {
        let amounts: Value = (0..1_000).map(|at| (format!("example.com/{at:050}"), "1")).collect();
        let asking = |at: u32| json!({"name": "a", "resources": {"requests": {"cpu": at.to_string()}}});
        let mut pod = json!({"spec": {"containers": (0..200).map(asking).collect::<Value>()}});

        let errors = check(&range("Container", &json!({"min": {"cpu": "1k"}})), PODS, &pod).expect_err("too little");
        assert_eq!(errors.matches("minimum").count(), ERRORS_MAX);

        set_defaults([&range("Container", &json!({"default": amounts}))], &mut pod);
        assert!((MAX_BODY_BYTES / 2..2 * MAX_BODY_BYTES).contains(&pod.to_string().len()));
    }
}
