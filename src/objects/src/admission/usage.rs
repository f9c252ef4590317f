//! Computes how much one object uses of the resources that a ResourceQuota can limit.

use quilt_values::amounts::{Amounts, List};
use quilt_values::quantity::{Format, Quantity};
use quilt_values::timestamp::Timestamp;
use quilt_values::well_known::REPLACES;
use quilt_values::{field, phase};
use serde_json::Value;

use super::Resource;

/// The infix between the name of a storage class and the resource that a quota limits for that class.
const OF_STORAGE_CLASS: &str = ".storageclass.storage.k8s.io/";
const STORAGE: &str = "requests.storage";
const CLAIMS: &str = "persistentvolumeclaims";

/// Returns the kind of object that uses the resource `name` of a quota.
#[must_use]
pub fn user_of(name: &str) -> Resource<'_> {
    if let Some(counted) = name.strip_prefix("count/") {
        let (plural, group) = counted.split_once('.').unwrap_or((counted, ""));
        return Resource::new(group, plural);
    }

    match name {
        "services" | "services.nodeports" | "services.loadbalancers" => Resource::new("", "services"),
        "replicationcontrollers" | "secrets" | "configmaps" | "resourcequotas" => Resource::new("", name),
        CLAIMS | STORAGE => Resource::new("", CLAIMS),
        _ if name.contains(OF_STORAGE_CLASS) => Resource::new("", CLAIMS),
        _ => Resource::new("", "pods"),
    }
}

/// Whether an ordinary update can make an object of this kind use more than before. Other kinds are charged only at
/// creation, and Pods also when they are resized.
#[must_use]
pub fn can_grow(resource: Resource<'_>) -> bool {
    resource.is("services") || resource.is(CLAIMS)
}

/// Whether the usage follows from the number of objects alone, so that they need not be read.
#[must_use]
pub fn is_only_counted(resource: Resource<'_>) -> bool {
    !(resource.is("pods") || can_grow(resource))
}

/// Returns the usage of `count` objects that does not depend on their content.
#[must_use]
pub fn of_count(resource: Resource<'_>, count: i64) -> Amounts {
    let mut usage = Amounts::default();
    let count = Quantity::whole(count, Format::DecimalSi);
    let group = if resource.group.is_empty() { String::new() } else { format!(".{}", resource.group) };
    usage.set(format!("count/{}{group}", resource.plural), count);

    if user_of(resource.plural) == resource && is_only_counted(resource) {
        usage.set(resource.plural, count);
    }
    usage
}

/// Returns the usage of one object.
#[must_use]
pub fn of(resource: Resource<'_>, object: &Value, now: Timestamp) -> Amounts {
    if resource.is("pods") && is_waiting_replacement(object) {
        return Amounts::default();
    }

    let mut usage = of_count(resource, 1);
    if resource.is("pods") {
        if holds_resources(object, now) {
            usage.add(&of_pod(object));
        }
    } else if resource.is("services") {
        usage.add(&of_service(object));
    } else if resource.is(CLAIMS) {
        usage.add(&of_claim(object));
    }

    usage
}

/// Whether the Pod is to replace another Pod of its Workload (Quilt's own kind that runs replicas of one command) and
/// has no node yet.
///
/// Such a Pod is charged to quotas only once it gets a node, which is when the Pod that it replaces is deleted.
/// Otherwise a Workload that uses all of its quota could not leave a broken node.
fn is_waiting_replacement(pod: &Value) -> bool {
    field::get(pod, &["metadata", "annotations", REPLACES]).is_some()
        && field::text_or_empty(pod, &["spec", "nodeName"]).is_empty()
}

/// Whether a Pod still holds what it has requested. A deleted Pod whose node does not report its end stops counting at
/// [`released_at`].
fn holds_resources(pod: &Value, now: Timestamp) -> bool {
    let has_ended = phase::terminal(field::text_or_empty(pod, &["status", "phase"])).is_some();
    !has_ended && released_at(pod).is_none_or(|released| now <= released)
}

/// Returns when a Pod that is being deleted stops counting against quotas, whatever its node reports.
#[must_use]
pub fn released_at(pod: &Value) -> Option<Timestamp> {
    let deletion = field::text(pod, &["metadata", "deletionTimestamp"]).and_then(Timestamp::parse)?;
    let grace = field::int(pod, &["metadata", "deletionGracePeriodSeconds"])?;
    Some(deletion.plus_secs(u64::try_from(grace).unwrap_or_default()))
}

fn of_pod(pod: &Value) -> Amounts {
    let Some(spec) = field::get(pod, &["spec"]) else { return Amounts::default() };
    of_lists(&List::Requests.with_overhead(spec), &List::Limits.with_overhead(spec))
}

/// Translates a Pod's requests and limits into the resource names of quotas.
pub(super) fn of_lists(requests: &Amounts, limits: &Amounts) -> Amounts {
    let mut usage = Amounts::default();
    usage.set("pods", Quantity::whole(1, Format::DecimalSi));

    for (name, amount) in requests.iter() {
        if is_compute(name) || name.starts_with("hugepages-") {
            usage.set(name, amount);
        }
        usage.set(format!("requests.{name}"), amount);
    }
    for (name, amount) in limits.iter().filter(|(name, _)| is_compute(name)) {
        usage.set(format!("limits.{name}"), amount);
    }

    usage
}

fn is_compute(name: &str) -> bool {
    matches!(name, "cpu" | "memory" | "ephemeral-storage")
}

fn of_service(service: &Value) -> Amounts {
    let ports = field::items(service, &["spec", "ports"]);
    let is_balanced = field::text(service, &["spec", "type"]) == Some("LoadBalancer");
    let allocates = field::get(service, &["spec", "allocateLoadBalancerNodePorts"]).and_then(Value::as_bool);
    let node_ports = match field::text(service, &["spec", "type"]) {
        Some("LoadBalancer") if allocates == Some(false) => {
            ports.iter().filter(|port| field::int(port, &["nodePort"]).unwrap_or(0) != 0).count()
        }
        Some("NodePort" | "LoadBalancer") => ports.len(),
        _ => 0,
    };

    let mut usage = Amounts::default();
    let whole = |count: usize| Quantity::whole(i64::try_from(count).unwrap_or(i64::MAX), Format::DecimalSi);
    usage.set("services", whole(1));
    usage.set("services.loadbalancers", whole(usize::from(is_balanced)));
    usage.set("services.nodeports", whole(node_ports));
    usage
}

fn of_claim(claim: &Value) -> Amounts {
    let one = Quantity::whole(1, Format::DecimalSi);
    let mut usage = Amounts::default();
    usage.set(CLAIMS, one);

    let requested = List::Requests.of(field::get(claim, &["spec"]).unwrap_or(&Value::Null)).get("storage");
    let allocated = Amounts::read(claim, &["status", "allocatedResources"]).get("storage");
    // The usage is the larger of the requested and the allocated size, rounded up to whole bytes.
    let size = requested.map(|requested| allocated.map_or(requested, |allocated| requested.max(allocated)));
    let size = size.map(|size| if size.is_whole() { size } else { Quantity::whole(size.value(), Format::BinarySi) });
    if let Some(size) = size {
        usage.set(STORAGE, size);
    }

    if let Some(class) = storage_class(claim) {
        usage.set(format!("{class}{OF_STORAGE_CLASS}{CLAIMS}"), one);
        if let Some(size) = size {
            usage.set(format!("{class}{OF_STORAGE_CLASS}{STORAGE}"), size);
        }
    }
    usage
}

fn storage_class(claim: &Value) -> Option<&str> {
    const ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
    let class = field::text(claim, &["metadata", "annotations", ANNOTATION]);
    class.or_else(|| field::text(claim, &["spec", "storageClassName"])).filter(|class| !class.is_empty())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn check(resource: Resource<'_>, object: &Value, expected: &str) {
        let usage = of(resource, object, Timestamp(1_767_866_400_000));
        assert_eq!(usage.to_string(), expected, "{object}");
        for (name, _) in usage.iter() {
            assert_eq!(user_of(name), resource, "{name}");
        }
    }

    /// Objects are counted by their kind. Some core kinds also have a shorter name.
    #[test]
    fn counts() {
        check(Resource::new("apps", "deployments"), &json!({}), "count/deployments.apps=1");
        check(Resource::new("example.com", "databases"), &json!({}), "count/databases.example.com=1");
        check(Resource::new("", "configmaps"), &json!({}), "configmaps=1,count/configmaps=1");
        check(Resource::new("", "endpoints"), &json!({}), "count/endpoints=1");
    }

    /// A Pod uses its requests and limits until it has ended, or should have ended long ago.
    #[test]
    fn pods() {
        let pods = Resource::new("", "pods");
        let resources =
            json!({"requests": {"cpu": "1", "example.com/gpu": "2"}, "limits": {"cpu": "2", "memory": "1Gi"}});
        let pod = json!({"spec": {"containers": [{"resources": resources}]}});
        let all = "count/pods=1,cpu=1,limits.cpu=2,limits.memory=1Gi,pods=1,requests.cpu=1,requests.example.com/gpu=2";
        check(pods, &pod, all);

        let with = |path: &[&str], value: Value| {
            let mut pod = pod.clone();
            field::set(&mut pod, path, value);
            pod
        };
        check(pods, &with(&["status"], json!({"phase": "Succeeded"})), "count/pods=1");

        let deleted = |at: &str| json!({"deletionTimestamp": at, "deletionGracePeriodSeconds": 30});
        check(pods, &with(&["metadata"], deleted("2026-01-08T09:59:31Z")), all);
        check(pods, &with(&["metadata"], deleted("2026-01-08T09:59:29Z")), "count/pods=1");

        let mut replacement = with(&["metadata", "annotations"], json!({REPLACES: "u"}));
        check(pods, &replacement, "");
        field::set(&mut replacement, &["spec", "nodeName"], "n");
        check(pods, &replacement, all);
    }

    /// A Service counts for the node ports and the load balancer that its spec asks for, even before they are
    /// allocated.
    #[test]
    fn services() {
        let services = Resource::new("", "services");
        let service =
            |kind: &str| json!({"spec": {"type": kind, "ports": [{"port": 1}, {"port": 2, "nodePort": 30000}]}});
        let usage = |balancers, ports| {
            format!("count/services=1,services=1,services.loadbalancers={balancers},services.nodeports={ports}")
        };

        check(services, &service("ClusterIP"), &usage(0, 0));
        check(services, &service("NodePort"), &usage(0, 2));
        check(services, &service("LoadBalancer"), &usage(1, 2));

        let mut own = service("LoadBalancer");
        own["spec"]["allocateLoadBalancerNodePorts"] = json!(false);
        check(services, &own, &usage(1, 1));
    }

    /// The storage of claims counts for the namespace and for its class.
    #[test]
    fn claims() {
        let claims = Resource::new("", CLAIMS);
        let mut claim = json!({"spec": {"resources": {"requests": {"storage": "1Gi"}}}});
        check(claims, &claim, "count/persistentvolumeclaims=1,persistentvolumeclaims=1,requests.storage=1Gi");

        claim["spec"]["storageClassName"] = json!("gold");
        let usage = of(claims, &claim, Timestamp(0));
        assert_eq!(usage.get("gold.storageclass.storage.k8s.io/requests.storage"), "1Gi".parse().ok());
        assert!(usage.has("gold.storageclass.storage.k8s.io/persistentvolumeclaims"));
    }
}
