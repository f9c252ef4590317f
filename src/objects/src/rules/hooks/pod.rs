//! Kubernetes' defaults of Pods and Pod templates, the fields that an update of a Pod keeps, and the status of a new
//! Pod.

use quilt_values::amounts::quality_of_service;
use quilt_values::field;
use quilt_values::quantity::Quantity;
use quilt_values::well_known::{TAINT_NOT_READY, TAINT_UNREACHABLE};
use serde_json::{Value, json};

use crate::kinds::pod_spec;
use crate::rules::validate::Rules;

use super::api_access;
use crate::rules::system_objects;

pub(crate) const CONTAINER_LISTS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];

/// Sets the defaults of a Pod: the defaults of every Pod spec, and some that templates do not get.
pub(super) fn defaults(pod: &mut Value) {
    let Some(spec) = field::get_mut(pod, &["spec"]) else { return };
    default_service_account(spec);
    pod_spec_defaults(spec);

    field::fill(spec, "enableServiceLinks", true);
    default_host_ports(spec);
    for list in CONTAINER_LISTS {
        for container in field::items_mut(spec, &[list]) {
            requests_from_limits(container);
        }
    }
}

/// Defaults each `hostPort` to the `containerPort` if the Pod uses the host's network.
///
/// Pod templates do not get this default, but templates that earlier releases of `quiltd` stored have it. So code that
/// compares two templates first calls this function on both.
pub fn default_host_ports(spec: &mut Value) {
    if !field::flag(spec, &["hostNetwork"]) {
        return;
    }

    for list in CONTAINER_LISTS {
        for container in field::items_mut(spec, &[list]) {
            for port in field::items_mut(container, &["ports"]) {
                if let Some(number) = field::int(port, &["containerPort"]) {
                    field::fill(port, "hostPort", number);
                }
            }
        }
    }
}

/// Sets the service account `default` for a Pod that names none.
pub fn default_service_account(spec: &mut Value) {
    if ["serviceAccountName", "serviceAccount"].iter().all(|key| field::text_or_empty(spec, &[key]).is_empty()) {
        field::set(spec, &["serviceAccountName"], system_objects::SERVICE_ACCOUNT);
        field::set(spec, &["serviceAccount"], system_objects::SERVICE_ACCOUNT);
    }
}

/// Adds tolerations that keep a Pod on an unready or unreachable node for `grace_secs`, unless it tolerates these
/// taints already.
pub fn default_tolerations(spec: &mut Value, grace_secs: u64) {
    for taint in [TAINT_NOT_READY, TAINT_UNREACHABLE] {
        if !tolerates(spec, taint) {
            let toleration = json!({
                "key": taint, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": grace_secs,
            });
            field::push(spec, &["tolerations"], toleration);
        }
    }
}

fn tolerates(spec: &Value, taint: &str) -> bool {
    field::items(spec, &["tolerations"]).iter().any(|toleration| {
        let key = field::text_or_empty(toleration, &["key"]);
        let effect = field::text_or_empty(toleration, &["effect"]);
        (key.is_empty() || key == taint) && (effect.is_empty() || effect == "NoExecute")
    })
}

/// Sets the defaults of the Pod template at `path`.
pub(super) fn template(object: &mut Value, path: &[&str]) {
    if let Some(spec) = field::get_mut(object, path).and_then(|template| template.get_mut("spec"))
        && spec.is_object()
    {
        pod_spec_defaults(spec);
    }
}

fn pod_spec_defaults(spec: &mut Value) {
    field::fill_text(spec, "dnsPolicy", "ClusterFirst");
    field::fill_text(spec, "restartPolicy", "Always");
    field::fill(spec, "securityContext", json!({}));
    field::fill(spec, "terminationGracePeriodSeconds", 30);
    field::fill_text(spec, "schedulerName", "default-scheduler");

    // `serviceAccount` is the deprecated name of `serviceAccountName`; both always have the same value.
    let account =
        ["serviceAccountName", "serviceAccount"].iter().find_map(|key| field::text(spec, &[key])).map(str::to_owned);
    if let Some(account) = account.filter(|account| !account.is_empty()) {
        field::fill_text(spec, "serviceAccountName", &account);
        let account = field::text_or_empty(spec, &["serviceAccountName"]).to_owned();
        field::set(spec, &["serviceAccount"], account);
    }

    for list in CONTAINER_LISTS {
        for container in field::items_mut(spec, &[list]) {
            container_defaults(container);
        }
    }
    for volume in field::items_mut(spec, &["volumes"]) {
        volume_defaults(volume);
    }
    if let Some(overhead) = field::get_mut(spec, &["overhead"]) {
        quantities(overhead);
    }
}

/// The default lifetime of a projected service account token.
const TOKEN_SECS: i64 = 3600;

/// Sets the defaults of volumes that depend on the feature level, which `rules` gives.
///
/// The *feature level* is a replicated number that enables new behaviour only once all control-plane replicas support
/// it. Below level 3, a projected token whose `expirationSeconds` is 0 gets the default lifetime. From level 3 on, an
/// image volume gets its pull policy.
pub(crate) fn complete_volumes(kind: &crate::kinds::Kind, object: &mut Value, rules: Rules) {
    let Some(spec) = pod_spec::path(kind).and_then(|path| field::get_mut(object, path)) else { return };

    for volume in field::items_mut(spec, &["volumes"]) {
        if rules < Rules::LEVEL_3 {
            let sources = field::items_mut(volume, &["projected", "sources"]).iter_mut();
            let tokens = sources.filter_map(|source| field::get_mut(source, &["serviceAccountToken"]));
            tokens.for_each(|token| fill_if_zero(token, "expirationSeconds", TOKEN_SECS));
        } else if let Some(image) = field::get_mut(volume, &["image"]) {
            fill_pull_policy(image, "reference", "pullPolicy");
        }
    }
}

fn fill_pull_policy(holder: &mut Value, image: &str, policy: &str) {
    let default = if is_latest(field::text_or_empty(holder, &[image])) { "Always" } else { "IfNotPresent" };
    field::fill_text(holder, policy, default);
}

fn container_defaults(container: &mut Value) {
    fill_pull_policy(container, "image", "imagePullPolicy");
    field::fill_text(container, "terminationMessagePath", "/dev/termination-log");
    field::fill_text(container, "terminationMessagePolicy", "File");

    field::fill(container, "resources", json!({}));
    for group in ["requests", "limits"] {
        if let Some(amounts) = field::get_mut(container, &["resources", group]) {
            quantities(amounts);
        }
    }

    for port in field::items_mut(container, &["ports"]) {
        field::fill_text(port, "protocol", "TCP");
    }

    for variable in field::items_mut(container, &["env"]) {
        if let Some(reference) = field::get_mut(variable, &["valueFrom", "fieldRef"]) {
            field::fill_text(reference, "apiVersion", "v1");
        }
        if let Some(reference) = field::get_mut(variable, &["valueFrom", "resourceFieldRef"]) {
            field::fill(reference, "divisor", "0");
        }
    }

    for name in ["livenessProbe", "readinessProbe", "startupProbe"] {
        if let Some(probe) = field::get_mut(container, &[name]) {
            for (key, value) in
                [("timeoutSeconds", 1), ("periodSeconds", 10), ("successThreshold", 1), ("failureThreshold", 3)]
            {
                fill_if_zero(probe, key, value);
            }
            http_get_defaults(probe);
            if let Some(grpc) = field::get_mut(probe, &["grpc"]) {
                field::fill(grpc, "service", "");
            }
        }
    }

    for hook in ["postStart", "preStop"] {
        if let Some(handler) = field::get_mut(container, &["lifecycle", hook]) {
            http_get_defaults(handler);
        }
    }
}

/// Sets a number that is absent or 0.
fn fill_if_zero(map: &mut Value, key: &str, value: i64) {
    field::fill(map, key, value);
    if field::int(map, &[key]) == Some(0) {
        field::set(map, &[key], value);
    }
}

fn http_get_defaults(handler: &mut Value) {
    if let Some(get) = field::get_mut(handler, &["httpGet"]) {
        field::fill_text(get, "path", "/");
        field::fill_text(get, "scheme", "HTTP");
    }
}

/// Whether an image reference has the tag `latest`, explicit or implied. An image with a digest never changes, and
/// a malformed reference has no tag.
fn is_latest(image: &str) -> bool {
    if image.contains('@') {
        return false;
    }

    let name = image.strip_suffix(":latest").unwrap_or(image);
    let is_registry = |host: &str| {
        (host.contains(['.', ':']) || host.contains(char::is_uppercase))
            && host.chars().all(|letter| letter.is_ascii_alphanumeric() || ".-:[]".contains(letter))
    };
    let path = name.split_once('/').filter(|(host, _)| is_registry(host)).map_or(name, |(_, path)| path);

    let is_end = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit();
    let is_part = |part: &str| {
        part.starts_with(is_end)
            && part.ends_with(is_end)
            && part.chars().all(|letter| is_end(letter) || "._-".contains(letter))
    };

    let is_id = image.len() == 64 && image.bytes().all(|byte| byte.is_ascii_hexdigit());
    path.len() <= 255 && !is_id && path.split('/').all(is_part)
}

fn requests_from_limits(container: &mut Value) {
    let Some(limits) = field::map(container, &["resources", "limits"]).cloned() else { return };
    let Some(requests) = field::ensure_map(container, &["resources", "requests"]) else { return };
    for (resource, amount) in limits {
        requests.entry(resource).or_insert(amount);
    }
}

/// Puts every amount of a resource list into its canonical form. Validation reports what is not an amount.
pub(super) fn quantities(amounts: &mut Value) {
    for amount in amounts.as_object_mut().into_iter().flat_map(|map| map.values_mut()) {
        if let Ok(quantity) = Quantity::from_value(amount) {
            *amount = quantity.to_string().into();
        }
    }
}

fn volume_defaults(volume: &mut Value) {
    const MODE: i64 = 0o644;
    if volume.as_object().is_some_and(|map| map.iter().all(|(key, value)| key == "name" || value.is_null())) {
        field::fill(volume, "emptyDir", json!({}));
    }

    for source in ["secret", "configMap", "downwardAPI", "projected"] {
        if let Some(source) = field::get_mut(volume, &[source]) {
            field::fill(source, "defaultMode", MODE);
            field_reference_defaults(source);
        }
    }

    for source in field::items_mut(volume, &["projected", "sources"]) {
        if let Some(token) = field::get_mut(source, &["serviceAccountToken"]) {
            field::fill(token, "expirationSeconds", TOKEN_SECS);
        }
        if let Some(downward) = field::get_mut(source, &["downwardAPI"]) {
            field_reference_defaults(downward);
        }
    }

    if let Some(size) = field::get_mut(volume, &["emptyDir", "sizeLimit"])
        && let Ok(quantity) = Quantity::from_value(size)
    {
        *size = quantity.to_string().into();
    }

    if let Some(claim) = field::get_mut(volume, &["ephemeral", "volumeClaimTemplate", "spec"]) {
        field::fill_text(claim, "volumeMode", "Filesystem");
    }

    volume_source(volume);
}

/// Sets the defaults of the volume sources that Pods and PersistentVolumes share.
pub(super) fn volume_source(volume: &mut Value) {
    if let Some(path) = field::get_mut(volume, &["hostPath"]) {
        field::fill(path, "type", "");
    }

    let table: [(&str, &[(&str, &str)]); 4] = [
        ("iscsi", &[("iscsiInterface", "default")]),
        ("rbd", &[("pool", "rbd"), ("user", "admin"), ("keyring", "/etc/ceph/keyring")]),
        ("azureDisk", &[("cachingMode", "ReadWrite"), ("kind", "Shared"), ("fsType", "ext4")]),
        ("scaleIO", &[("storageMode", "ThinProvisioned"), ("fsType", "xfs")]),
    ];
    for (source, texts) in table {
        if let Some(source) = field::get_mut(volume, &[source]) {
            for (key, value) in texts {
                field::fill_text(source, key, value);
            }
        }
    }

    if let Some(disk) = field::get_mut(volume, &["azureDisk"]) {
        field::fill(disk, "readOnly", false);
    }
}

fn field_reference_defaults(source: &mut Value) {
    for item in field::items_mut(source, &["items"]) {
        if let Some(reference) = field::get_mut(item, &["fieldRef"]) {
            field::fill_text(reference, "apiVersion", "v1");
        }
        if let Some(reference) = field::get_mut(item, &["resourceFieldRef"]) {
            field::fill(reference, "divisor", "0");
        }
    }
}

/// Keeps the fields of a Pod that an ordinary update must not lose.
///
/// Ephemeral containers change only through their own subresource. The fields that admission added to the new Pod, such
/// as its priority, its tolerations of unavailable nodes and the volume with its service account token, stay if an
/// update omits them.
pub(super) fn prepare(new: &mut Value, old: Option<&Value>) {
    let Some(old) = old else { return };
    field::keep(new, old, &["spec", "ephemeralContainers"]);
    for field in ["priority", "preemptionPolicy"] {
        if field::get(new, &["spec", field]).is_none() {
            field::keep(new, old, &["spec", field]);
        }
    }

    if let (Some(new), Some(old)) = (field::get_mut(new, &["spec"]), field::get(old, &["spec"])) {
        api_access::keep(new, old);
    }

    for toleration in field::items(old, &["spec", "tolerations"]) {
        let taint = field::text_or_empty(toleration, &["key"]);
        if [TAINT_NOT_READY, TAINT_UNREACHABLE].contains(&taint) && !tolerates(&new["spec"], taint) {
            field::push(new, &["spec", "tolerations"], toleration.clone());
        }
    }
}

/// Copies the fields that a resize may change from `sent`, the Pod in the request.
///
/// If a list of containers in `sent` has other names than in `pod`, the whole list is copied, so that validation
/// refuses the change.
pub(super) fn take_resources(pod: &mut Value, sent: &Value) {
    field::keep(pod, sent, &["spec", "resources"]);
    for list in ["containers", "initContainers"] {
        let own = field::items_mut(pod, &["spec", list]);
        let others = field::items(sent, &["spec", list]);
        if !own.iter().map(|one| &one["name"]).eq(others.iter().map(|one| &one["name"])) {
            field::keep(pod, sent, &["spec", list]);
            continue;
        }

        for (container, sent) in own.iter_mut().zip(others) {
            field::keep(container, sent, &["resources"]);
            field::keep(container, sent, &["resizePolicy"]);
        }
    }
}

/// Returns the status of a new Pod. A Pod with scheduling gates gets its `PodScheduled` condition here, since the
/// scheduler does not see such a Pod.
#[must_use]
pub fn initial_status(pod: &Value) -> Value {
    let mut status = json!({"phase": "Pending", "qosClass": quality_of_service(pod)});
    if !field::items(pod, &["spec", "schedulingGates"]).is_empty() {
        let gated = json!({
            "type": "PodScheduled", "status": "False", "reason": "SchedulingGated",
            "message": "Scheduling is blocked due to non-empty scheduling gates",
            "lastProbeTime": null, "lastTransitionTime": field::at(pod, &["metadata", "creationTimestamp"]),
        });
        field::push(&mut status, &["conditions"], gated);
    }

    status
}
