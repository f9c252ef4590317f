//! Gives a new Pod the image pull secrets of its service account, and the *API access volume*: a projected volume with
//! a token, the cluster's CA and the namespace. Kubernetes clients look for these files at [`API_ACCESS_PATH`].

use std::collections::BTreeMap;

use quilt_values::field;
use serde_json::{Value, json};

use crate::rules::system_objects::ROOT_CA;

/// Where clients in a Pod look for their credentials.
pub const API_ACCESS_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// The prefix of the name of the API access volume.
const VOLUME_PREFIX: &str = "kube-api-access-";
/// The lifetime that the volume requests for the token. As in Kubernetes, it is an hour and 7 seconds.
///
/// The token issuer recognises this unusual value and makes such a token valid for longer, because a program may read
/// its token only once.
const TTL_SECS: i64 = 3607;
/// The longest name of an existing API access volume that is reused. Each container gets a copy of the name before
/// validation runs, so a very long name could make the Pod huge.
const NAME_BYTES_MAX: usize = 253;
/// The lists of the containers that mount the volume.
const APPLIES_TO: [&str; 2] = ["initContainers", "containers"];

/// Adds the image pull secrets and the API access volume to the spec of a new Pod.
///
/// `account` is the Pod's service account, if that exists already. `suffix` is the end of the volume's name. A Pod
/// keeps its own image pull secrets if it has any, and gets no volume if `automountServiceAccountToken` is false.
pub fn join_service_account(spec: &mut Value, account: Option<&Value>, suffix: &str) {
    if field::items(spec, &["imagePullSecrets"]).is_empty()
        && let Some(secrets) = account.and_then(|account| field::get(account, &["imagePullSecrets"]))
    {
        field::set(spec, &["imagePullSecrets"], secrets.clone());
    }

    let automount = |object: &Value| field::get(object, &["automountServiceAccountToken"]).and_then(Value::as_bool);
    if automount(spec).or_else(|| account.and_then(automount)).unwrap_or(true) {
        mount_api_access(spec, suffix);
    }
}

/// Mounts the API access volume in each container that has nothing at its path, and adds the volume if needed.
fn mount_api_access(spec: &mut Value, suffix: &str) {
    let existing = find_api_access_volume(spec).map(|volume| field::text_or_empty(volume, &["name"]).to_owned());
    let name = existing.clone().unwrap_or_else(|| format!("{VOLUME_PREFIX}{suffix}"));

    let mut is_mounted = false;
    for list in APPLIES_TO {
        for container in field::items_mut(spec, &[list]) {
            if mount(container).is_none() {
                let own = json!({"name": name, "readOnly": true, "mountPath": API_ACCESS_PATH});
                field::push(container, &["volumeMounts"], own);
                is_mounted = true;
            }
        }
    }

    if is_mounted && existing.is_none() {
        let namespace =
            json!({"path": "namespace", "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"}});
        let sources = json!([
            {"serviceAccountToken": {"expirationSeconds": TTL_SECS, "path": "token"}},
            {"configMap": {"name": ROOT_CA, "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
            {"downwardAPI": {"items": [namespace]}},
        ]);
        let volume = json!({"name": name, "projected": {"sources": sources, "defaultMode": 0o644}});
        field::push(spec, &["volumes"], volume);
    }
}

/// Restores the image pull secrets and the API access volume if an update omits them, as happens when the Pod's
/// original manifest is sent again.
pub(super) fn keep(new: &mut Value, old: &Value) {
    if field::get(new, &["imagePullSecrets"]).is_none() {
        field::keep(new, old, &["imagePullSecrets"]);
    }

    let Some(volume) = find_api_access_volume(old) else { return };
    if find_api_access_volume(new).is_some() {
        return;
    }
    field::push(new, &["volumes"], volume.clone());

    for list in APPLIES_TO {
        let known = field::items(old, &[list]).iter();
        let mut known: BTreeMap<_, _> = known.map(|before| (field::text_or_empty(before, &["name"]), before)).collect();

        for container in field::items_mut(new, &[list]) {
            // An update may repeat a container's name. Only the first such container gets a copy of the mount.
            let before = known.remove(field::text_or_empty(container, &["name"]));
            let own = before.and_then(mount).filter(|own| own["name"] == volume["name"]);
            if let Some(own) = own
                && mount(container).is_none()
            {
                field::push(container, &["volumeMounts"], own.clone());
            }
        }
    }
}

fn find_api_access_volume(spec: &Value) -> Option<&Value> {
    let mut volumes = field::items(spec, &["volumes"]).iter();
    let is_own = |name: &str| name.starts_with(VOLUME_PREFIX) && name.len() <= NAME_BYTES_MAX;
    volumes.find(|volume| is_own(field::text_or_empty(volume, &["name"])))
}

/// Returns the container's mount at [`API_ACCESS_PATH`].
fn mount(container: &Value) -> Option<&Value> {
    let mut mounts = field::items(container, &["volumeMounts"]).iter();
    mounts.find(|mount| field::text(mount, &["mountPath"]) == Some(API_ACCESS_PATH))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec() -> Value {
        let other = json!({"name": "own", "volumeMounts": [{"name": "v", "mountPath": API_ACCESS_PATH}]});
        json!({"containers": [{"name": "main"}, other], "volumes": [{"name": "v"}]})
    }

    /// Every container gets the volume unless it has another mount at that path. An update that omits the volume keeps
    /// it.
    #[test]
    fn pods_get_the_volume() {
        let mut joined = spec();
        join_service_account(&mut joined, None, "abcde");
        let mounted = json!([{"name": "kube-api-access-abcde", "readOnly": true, "mountPath": API_ACCESS_PATH}]);
        assert_eq!(joined["containers"][0]["volumeMounts"], mounted);
        assert_eq!(joined["containers"][1], spec()["containers"][1]);
        assert_eq!(joined["volumes"][1]["name"], "kube-api-access-abcde");

        let once = joined.clone();
        join_service_account(&mut joined, None, "other");
        assert_eq!(joined, once);

        let mut sent = spec();
        keep(&mut sent, &joined);
        assert_eq!(sent, joined);
    }

    /// `automountServiceAccountToken` of the Pod overrides that of its service account.
    #[test]
    fn pods_and_accounts_can_decline() {
        let account = json!({"automountServiceAccountToken": false, "imagePullSecrets": [{"name": "s"}]});
        let joined = |own: Value, account: Option<&Value>| {
            let mut spec = spec();
            field::set(&mut spec, &["automountServiceAccountToken"], own);
            join_service_account(&mut spec, account, "a");
            (spec["volumes"].as_array().map(Vec::len), spec["imagePullSecrets"].clone())
        };

        assert_eq!(joined(Value::Null, Some(&account)), (Some(1), account["imagePullSecrets"].clone()));
        assert_eq!(joined(json!(true), Some(&account)).0, Some(2));
        assert_eq!(joined(json!(false), None), (Some(1), Value::Null));
    }

    #[test]
    fn nothing_large_is_copied_to_each_container() {
        let long = format!("{VOLUME_PREFIX}{}", "x".repeat(10_000));
        let containers = vec![json!({"name": "a"}); 10];
        let mut spec = json!({"volumes": [{"name": long}], "containers": containers});
        join_service_account(&mut spec, None, "s");
        assert!(field::size(&spec) < 2 * long.len());

        let mounts = json!([{"name": VOLUME_PREFIX, "mountPath": API_ACCESS_PATH, "subPath": long}]);
        let mut new = json!({"containers": containers});
        keep(
            &mut new,
            &json!({"volumes": [{"name": VOLUME_PREFIX}], "containers": [{"name": "a", "volumeMounts": mounts}]}),
        );
        assert_eq!(field::size(&new) / long.len(), 1);
    }
}
