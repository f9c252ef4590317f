//! Pod Security admission: decides which Pods a namespace accepts, by the Pod Security Standards that its labels
//! select.
//!
//! The *floor* is the Pod Security level that the operator of the control plane enforces in all clusters of a tenant.
//! No label can go below it. The *host* is the caller of the admission chain, which provides the cluster's state.

mod checks;
mod policy;

use std::collections::BTreeMap;

use serde_json::{Value, json};

use self::checks::{APP_ARMOR, violations, with_app_armor_fields};
use self::policy::Standard;
pub use self::policy::{Level, PREFIX, Policy};
use super::warning::Topic;
use quilt_values::field;
use quilt_values::status::Status;

use super::Resource;
use super::chain::{Author, Host, Part, Request};
use crate::kinds::pod_spec;
use crate::rules::hooks::CONTAINER_LISTS;

/// Maximum number of existing Pods that are checked when a namespace begins to enforce a stricter standard.
const EXISTING_PODS_MAX: usize = 3_000;

/// The explanation that is appended to a message if the floor is its cause.
const BY_OPERATOR: &str = "the operator enforces this level in all clusters of the tenant, and no label lowers it";

/// Refuses the write, or passes warnings and audit annotations to the host.
pub(super) fn check<H: Host>(host: &H, request: &Request<'_>, object: &Value) -> Result<(), H::Error> {
    let Some(level) = request.settings.pod_security_floor else { return Ok(()) };
    let floor = Standard { level, minor: None };
    let is_client = matches!(request.author, Author::Client { .. });

    match (&*request.kind.group, &*request.kind.kind) {
        ("", "Pod") if !is_client && is_volume_cleaner(object) => Ok(()),
        ("", "Pod") => check_pod(host, request, floor, object),
        ("", "Namespace") if is_client => check_namespace(host, request, floor, object),
        ("", "PersistentVolume") if is_client => Ok(check_volume(request, floor, object)?),
        _ if !is_client || request.part != Part::Main => Ok(()),
        // A Workload, Quilt's own kind that runs replicas of one command, has no field that the checks look at, so it
        // is checked as a minimal Pod.
        ("quilt.sh", "Workload") => {
            check_template(host, request, floor, &json!({"spec": {"containers": [{"name": "main"}]}}))
        }
        _ => {
            let template = pod_spec::path(request.kind).and_then(|path| field::get(object, path.split_last()?.1));
            template.map_or(Ok(()), |template| check_template(host, request, floor, template))
        }
    }
}

/// Whether a controller's Pod is the one that removes a PersistentVolume's directory from a node. That Pod is exempt
/// from the checks, because no user can influence its spec.
fn is_volume_cleaner(pod: &Value) -> bool {
    matches!(field::items(pod, &["metadata", "ownerReferences"]), [owner] if owner["kind"] == "PersistentVolume")
}

fn check_pod<H: Host>(host: &H, request: &Request<'_>, floor: Standard, pod: &Value) -> Result<(), H::Error> {
    // An update that changes nothing about what runs is accepted, so that a Pod that is older than its namespace's
    // `enforce` label can still be labelled, resized and deleted.
    if request.old.is_some_and(|old| what_runs(old).eq(what_runs(pod))) {
        return Ok(());
    }

    let pod = &*with_app_armor_fields(pod);
    let policy = host.pod_security_policy(request.namespace)?;
    let enforced = if floor.level > policy.enforce.level { floor } else { policy.enforce };

    host.annotate("pod-security.kubernetes.io/enforce-policy", &enforced.to_string());
    audit(host, &policy, pod);

    if let Some(why) = describe_stricter(policy.enforce, floor, pod) {
        return Err(request.forbid(pod, &format!("violates {why}")).into());
    }
    if let Some(why) = describe(policy.warn, pod)
        && policy.warn != policy.enforce
    {
        host.warn(Topic::PodSecurity, format!("would violate {why}"));
    }
    Ok(())
}

/// Returns the parts of a Pod that an update can change about its processes: the image of each container, and the
/// AppArmor annotations.
fn what_runs(pod: &Value) -> impl Iterator<Item = (&str, &Value)> {
    let images = CONTAINER_LISTS.into_iter().flat_map(move |list| {
        field::items(pod, &["spec", list]).iter().map(move |container| (list, &container["image"]))
    });
    let annotations = field::map(pod, &["metadata", "annotations"]).into_iter().flatten();
    images.chain(annotations.map(|(key, value)| (key.as_str(), value)).filter(|(key, _)| key.starts_with(APP_ARMOR)))
}

/// Warns about a Pod template that violates the policy. A template is never refused; its Pods are.
fn check_template<H: Host>(host: &H, request: &Request<'_>, floor: Standard, pod: &Value) -> Result<(), H::Error> {
    let policy = host.pod_security_policy(request.namespace)?;
    audit(host, &policy, pod);
    if let Some(why) = describe_stricter(policy.warn, floor, pod) {
        host.warn(Topic::PodSecurity, format!("would violate {why}"));
    }
    Ok(())
}

fn audit(host: &impl Host, policy: &Policy, pod: &Value) {
    if !policy.errors.is_empty() {
        let errors = policy.errors.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        let errors = if policy.errors.len() == 1 { errors } else { format!("[{errors}]") };
        host.annotate("pod-security.kubernetes.io/error", &format!("Failed to parse policy: {errors}"));
    }
    if let Some(why) = describe(policy.audit, pod) {
        host.annotate("pod-security.kubernetes.io/audit-violations", &format!("would violate {why}"));
    }
}

/// Describes the Pod's violations, such as `PodSecurity "baseline:latest": hostPort (…)`. Returns `None` if the Pod
/// meets the standard.
fn describe(standard: Standard, pod: &Value) -> Option<String> {
    let found = violations(standard, pod).into_iter().map(|found| format!("{} ({})", found.reason, found.detail));
    let found = found.reduce(|all, next| all + ", " + &next)?;
    Some(format!("PodSecurity \"{standard}\": {found}"))
}

/// Describes the violations of the stricter of `label` (the standard that the namespace's labels select) and `floor`,
/// or, if there are none, of the other standard. Both are checked, because a higher level as an old Kubernetes version
/// defines it may allow what the floor does not.
fn describe_stricter(label: Standard, floor: Standard, pod: &Value) -> Option<String> {
    let of_floor = || describe(floor, pod).map(|why| format!("{why}; {BY_OPERATOR}"));
    if label.level > floor.level {
        describe(label, pod).or_else(of_floor)
    } else {
        of_floor().or_else(|| describe(label, pod))
    }
}

/// Refuses a PersistentVolume that newly refers to a path on a node, unless the floor is `privileged`. A claim for such
/// a volume would give a Pod the same access as `hostPath`.
fn check_volume(request: &Request<'_>, floor: Standard, volume: &Value) -> Result<(), Status> {
    let is_new = |source: &&str| {
        let path = field::get(volume, &["spec", source, "path"]);
        path.is_some() && request.old.is_none_or(|old| field::get(old, &["spec", source, "path"]) != path)
    };
    let Some(source) = ["hostPath", "local"].into_iter().find(is_new) else { return Ok(()) };
    if floor.level == Level::Privileged {
        return Ok(());
    }

    let why = format!("violates PodSecurity \"{floor}\": spec.{source} is a path of the node; {BY_OPERATOR}");
    Err(request.forbid(volume, &why))
}

fn check_namespace<H: Host>(host: &H, request: &Request<'_>, floor: Standard, new: &Value) -> Result<(), H::Error> {
    let read = |namespace: &Value| Policy::read(|label| field::text(namespace, &["metadata", "labels", label]));
    let policy = read(new);
    let before = request.old.map(read).unwrap_or_default();
    let name = field::text_or_empty(new, &["metadata", "name"]);

    // Only new invalid labels are refused, since earlier releases of quiltd stored any value.
    if policy.errors.iter().any(|error| !before.errors.contains(error)) {
        return Err(Status::invalid(request.kind.into(), name, &policy.errors).into());
    }

    let label = |namespace| field::get(namespace, &["metadata", "labels", "pod-security.kubernetes.io/enforce"]);
    if policy.enforce.level < floor.level && label(new).is_some() && label(new) != request.old.and_then(label) {
        host.warn(
            Topic::PodSecurity,
            format!("namespace {name:?} still enforces PodSecurity \"{floor}\": {BY_OPERATOR}"),
        );
    }

    let enforce = policy.enforce;
    let before = before.enforce;
    let is_relaxed =
        enforce.level == Level::Privileged || (enforce.minor == before.minor && enforce.level <= before.level);
    if request.old.is_some() && !is_relaxed {
        warn_about_existing_pods(host, name, enforce)?;
    }
    Ok(())
}

fn warn_about_existing_pods<H: Host>(host: &H, namespace: &str, enforce: Standard) -> Result<(), H::Error> {
    let (pods, total) = host.list_first(Resource::new("", "pods"), namespace, EXISTING_PODS_MAX)?;
    if pods.len() < total {
        let checked = pods.len();
        host.warn(
            Topic::PodSecurity,
            format!("new PodSecurity enforce level only checked against the first {checked} of {total} existing pods"),
        );
    }

    let mut by_reasons: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for pod in &pods {
        let reasons: Vec<&str> =
            violations(enforce, &with_app_armor_fields(&pod.value)).iter().map(|found| found.reason).collect();
        if !reasons.is_empty() {
            by_reasons.entry(reasons.join(", ")).or_default().push(pod.name());
        }
    }

    if !by_reasons.is_empty() {
        host.warn(
            Topic::PodSecurity,
            format!("existing pods in namespace {namespace:?} violate the new PodSecurity enforce level \"{enforce}\""),
        );
    }

    let line = |(reasons, names): (&String, &Vec<&str>)| {
        let first = names.iter().min().unwrap_or(&"");
        match names.len() - 1 {
            0 => format!("{first}: {reasons}"),
            1 => format!("{first} (and 1 other pod): {reasons}"),
            others => format!("{first} (and {others} other pods): {reasons}"),
        }
    };
    let mut lines: Vec<String> = by_reasons.iter().map(line).collect();
    lines.sort_unstable();
    for line in lines {
        host.warn(Topic::PodSecurity, line);
    }
    Ok(())
}

#[cfg(test)]
mod tests;
