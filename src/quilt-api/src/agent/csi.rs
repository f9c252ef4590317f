//! `POST .../placements/{p}/csi-volume`: returns all that a node has to pass to the CSI driver of a Pod's volume. `{p}`
//! is the id by which the node's agent refers to the Pod.
//!
//! A kubelet reads the same information from six kinds of objects. With this route, a node gets the Secrets of a volume
//! only while it has a Pod that uses the volume.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quilt_api_types::Strings;
use quilt_api_types::storage::{CsiAttachment, CsiVolume, PodVolume};
use quilt_kube_api::access::authn::service_account_claims::Binding;
use quilt_kube_api::access::authn::service_account_issuer::TokenIssuer;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::commit::WritePlan;
use quilt_kube_api::store::{CSI_DRIVERS, SECRETS, SERVICE_ACCOUNTS, StoredObject, VOLUME_ATTACHMENTS};
use quilt_raft::View;
use quilt_values::condition;
use quilt_values::field::{self, text_or_empty};
use quilt_values::volumes::{RESIZE_PENDING, attachment_name, name_in_use};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::claims::{FoundVolume, PodCall, conflict};
use super::materials::open_secret;
use super::tokens::{TOKENS_MAX, read_ttl_secs};
use crate::request::fields;
use crate::response::reply::Reply;

/// The prefix of the volume attributes that describe the Pod to a driver.
const POD_KEYS: &str = "csi.storage.k8s.io/";

pub(crate) async fn describe_volume(request: PodCall<'_>, body: &Map<String, Value>) -> Result<Reply, Problem> {
    request.authenticate().await?;
    let PodVolume { volume } = fields::read(body)?;

    let written = request.call.write(|view| {
        let found = request.find_volume(view, &volume)?;
        // The volume is either inline in the Pod, or the PersistentVolume of a claim.
        let claimed = if found.source["csi"].is_object() { None } else { Some(found.read_claim(view)?) };
        let persistent = claimed.as_ref().map(|[_, volume]| &**volume);
        let source = persistent.map_or(&found.source["csi"], |volume| &volume["spec"]["csi"]);

        let name = field::text(source, &["driver"]).ok_or_else(|| conflict("the volume has no CSI driver"))?;
        let driver = CSI_DRIVERS.get(view, request.cluster, "", name)?.map(|mut driver| driver.value["spec"].take());
        let mut volume = describe(&found.pod.value, &found.source, persistent, driver.as_ref()).map_err(conflict)?;
        let driver = driver.unwrap_or_default();

        let read = |reference: &str| read_secret(request, view, &found.pod, &source[reference]);
        volume.stage_secrets = read("nodeStageSecretRef")?;
        volume.publish_secrets = read("nodePublishSecretRef")?;
        if claimed.as_ref().is_some_and(|[claim, _]| condition::is_true(claim, RESIZE_PENDING)) {
            volume.expand_secrets = read("nodeExpandSecretRef")?;
        }

        if persistent.is_some() && driver["attachRequired"] != false {
            volume.attachment = Some(read_attachment(view, &found.agent.node, &volume)?);
        }

        add_tokens(request, view, &found, &driver, volume)
    });
    Ok(Reply::ok(&written.await?.answer))
}

/// Describes a volume, without its Secrets and its attachment. `used` is the entry in the Pod's `spec.volumes`,
/// `persistent` its PersistentVolume, and `driver` the spec of the CSIDriver.
fn describe(
    pod: &Value,
    used: &Value,
    persistent: Option<&Value>,
    driver: Option<&Value>,
) -> Result<CsiVolume, String> {
    let spec = persistent.map_or(&Value::Null, |volume| &volume["spec"]);
    let source = if persistent.is_some() { &spec["csi"] } else { &used["csi"] };
    let text = |key| text_or_empty(source, &[key]).to_owned();

    let mode = if persistent.is_some() { "Persistent" } else { "Ephemeral" };
    let modes = driver.map(|driver| field::items(driver, &["volumeLifecycleModes"]));
    if !modes.map_or(mode == "Persistent", |modes| modes.iter().any(|own| own == mode)) {
        let name = text("driver");
        return Err(format!(
            "volume mode \"{mode}\" not supported by driver {name}: see its CSIDriver's volumeLifecycleModes"
        ));
    }

    let driver = driver.unwrap_or(&Value::Null);
    let uid = text_or_empty(pod, &["metadata", "uid"]);
    let access_modes = field::items(spec, &["accessModes"]);
    let is_single_node = access_modes.iter().any(|mode| mode == "ReadWriteOnce" || mode == "ReadWriteOncePod");
    let pod_info = [
        ("pod.name", text_or_empty(pod, &["metadata", "name"])),
        ("pod.namespace", text_or_empty(pod, &["metadata", "namespace"])),
        ("pod.uid", uid),
        ("serviceAccount.name", text_or_empty(pod, &["spec", "serviceAccountName"])),
        ("ephemeral", if persistent.is_some() { "false" } else { "true" }),
    ];
    let pod_info = if driver["podInfoOnMount"] == true { &pod_info[..] } else { &[] };

    Ok(CsiVolume {
        driver: text("driver"),
        handle: match persistent {
            Some(_) => text("volumeHandle"),
            None => attachment_name(uid, text_or_empty(used, &["name"]), ""),
        },
        name: persistent.map(|volume| text_or_empty(volume, &["metadata", "name"]).to_owned()),
        is_block: spec["volumeMode"] == "Block",
        is_read_only: source["readOnly"] == true || used["persistentVolumeClaim"]["readOnly"] == true,
        fs_type: text("fsType"),
        access_mode: access_modes.first().and_then(Value::as_str).unwrap_or("ReadWriteOnce").to_owned(),
        mount_options: Vec::deserialize(&spec["mountOptions"]).unwrap_or_default(),
        attributes: Strings::deserialize(&source["volumeAttributes"]).unwrap_or_default(),
        pod_attributes: pod_info.iter().map(|&(key, value)| (format!("{POD_KEYS}{key}"), value.to_owned())).collect(),
        takes_fs_group: match text_or_empty(driver, &["fsGroupPolicy"]) {
            "None" => false,
            "File" => true,
            _ => !text("fsType").is_empty() && (persistent.is_none() || is_single_node),
        },
        requires_republish: driver["requiresRepublish"] == true,
        ..CsiVolume::default()
    })
}

/// Reads the Secret that a volume refers to. Only a reference in a PersistentVolume names a namespace.
fn read_secret(request: PodCall<'_>, view: &View, pod: &StoredObject, reference: &Value) -> Result<Strings, Problem> {
    let Some(name) = field::text(reference, &["name"]) else { return Ok(Strings::new()) };
    let namespace = field::text(reference, &["namespace"]).unwrap_or_else(|| pod.namespace());
    let missing = || conflict(format!("the Secret {namespace}/{name} of the volume does not exist"));
    let key = SECRETS.key(request.cluster, namespace, name).ok_or_else(missing)?;
    let secret = open_secret(&request.call.api.options.root_key, &key, &view.get(&key)?.ok_or_else(missing)?)?;

    let decode = |(key, value): (&String, &Value)| {
        let text = STANDARD.decode(value.as_str().unwrap_or_default()).ok().and_then(|it| String::from_utf8(it).ok());
        let binary = || conflict(format!("{key} in the Secret {namespace}/{name} is not UTF-8, which CSI requires"));
        Ok((key.clone(), text.ok_or_else(binary)?))
    };
    field::map(&secret, &["data"]).into_iter().flatten().map(decode).collect()
}

/// Reads the state of the VolumeAttachment. The agent has to wait until the volume is attached and also listed in the
/// Node's `volumesInUse`. The controller that detaches volumes skips those in that list, so the volume then stays
/// attached.
fn read_attachment(view: &View, node: &StoredObject, volume: &CsiVolume) -> Result<CsiAttachment, Problem> {
    let name = attachment_name(&volume.handle, &volume.driver, node.name());
    let found = VOLUME_ATTACHMENTS.get(view, node.key.cluster(), "", &name)?.filter(|found| !found.is_terminating());
    let status = found.map(|mut found| found.value["status"].take()).unwrap_or_default();

    let name_in_use = name_in_use(&volume.driver, &volume.handle);
    let is_in_use = field::items(&node.value, &["status", "volumesInUse"]).iter().any(|used| *used == *name_in_use);
    let waits_for = if status["attached"] == true {
        (!is_in_use).then(|| "the volume is not yet in the Node's volumesInUse".to_owned())
    } else {
        let error = field::text(&status, &["attachError", "message"]).map(|error| format!(": {error}"));
        Some(format!("the volume is not attached yet, see VolumeAttachment {name}{}", error.unwrap_or_default()))
    };
    let context = Strings::deserialize(&status["attachmentMetadata"]).unwrap_or_default();
    Ok(CsiAttachment { name_in_use, waits_for, context })
}

/// Adds the tokens of the Pod's service account that the driver asks for.
fn add_tokens(
    request: PodCall<'_>,
    view: &View,
    found: &FoundVolume,
    driver: &Value,
    mut volume: CsiVolume,
) -> Result<WritePlan<CsiVolume>, Problem> {
    let PodCall { call, cluster, .. } = request;
    let FoundVolume { agent, pod, .. } = found;
    let requests = field::items(driver, &["tokenRequests"]);
    if requests.is_empty() {
        return Ok(WritePlan::Unchanged(volume));
    }

    let name = pod.text(&["spec", "serviceAccountName"]);
    let account = SERVICE_ACCOUNTS.get(view, cluster, pod.namespace(), name)?;
    let account = account.ok_or_else(|| conflict(format!("the service account {name} does not exist")))?;

    let issuer = TokenIssuer::new(&call.api.store, view, cluster)?;
    let binding = Binding::to_account(&account).and_pod(view, cluster, pod)?;
    let mut tokens = Map::new();
    for request in requests.iter().take(TOKENS_MAX) {
        let audience = text_or_empty(request, &["audience"]).to_owned();
        let ttl_secs = read_ttl_secs(request);
        let audiences = if audience.is_empty() { Vec::new() } else { vec![audience.clone()] };
        let token = issuer.issue(&audiences, ttl_secs, binding.clone())?;
        let expiry = call.attempts.now().plus_secs(ttl_secs).rfc3339();
        tokens.insert(audience, json!({"token": token, "expirationTimestamp": expiry}));
    }

    let are_secrets = driver["serviceAccountTokenInSecrets"] == true;
    let place = if are_secrets { &mut volume.publish_secrets } else { &mut volume.pod_attributes };
    place.insert(format!("{POD_KEYS}serviceAccount.tokens"), Value::Object(tokens).to_string());
    Ok(issuer.plan(volume).with_compares(vec![agent.token.compare.clone()]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe_persistent(spec: &Value, driver: Option<&Value>) -> Result<CsiVolume, String> {
        describe(&json!({}), &json!({}), Some(&json!({"spec": spec})), driver)
    }

    #[test]
    fn the_policy_of_the_driver_decides_on_the_group() {
        for (policy, fs_type, mode, expected) in [
            ("None", "ext4", "ReadWriteOnce", false),
            ("File", "", "ReadWriteMany", true),
            ("ReadWriteOnceWithFSType", "ext4", "ReadWriteOncePod", true),
            ("ReadWriteOnceWithFSType", "", "ReadWriteOnce", false),
            ("ReadWriteOnceWithFSType", "nfs", "ReadWriteMany", false),
        ] {
            let driver = json!({"fsGroupPolicy": policy, "volumeLifecycleModes": ["Persistent"]});
            let volume =
                describe_persistent(&json!({"csi": {"fsType": fs_type}, "accessModes": [mode]}), Some(&driver));
            assert_eq!(volume.map(|volume| volume.takes_fs_group), Ok(expected), "{policy} {fs_type} {mode}");
        }
    }

    /// Any user who may create Pods chooses the attributes of an inline volume, which are passed to the driver. So an
    /// inline volume is refused unless the driver lists the mode `Ephemeral`.
    #[test]
    fn a_driver_serves_only_its_modes() {
        let [persistent, ephemeral] = ["Persistent", "Ephemeral"].map(|mode| json!({"volumeLifecycleModes": [mode]}));
        for (driver, expected) in
            [(None, [true, false]), (Some(&persistent), [true, false]), (Some(&ephemeral), [false, true])]
        {
            let inline = describe(&json!({}), &json!({"csi": {}}), None, driver);
            assert_eq!(
                [describe_persistent(&json!({"csi": {}}), driver).is_ok(), inline.is_ok()],
                expected,
                "{driver:?}"
            );
        }
    }
}
