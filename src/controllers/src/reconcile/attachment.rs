//! VolumeAttachments: asks CSI drivers to attach the volumes of a node's Pods, lists the attached volumes in the Node's
//! status for its kubelet, and has them detached when the kubelet no longer uses them. Each reconcile handles one Node,
//! which may already have been deleted.
//!
//! A *plan* is the writes of one reconcile, which are committed as one transaction.

use std::collections::{BTreeMap, BTreeSet};

use quilt_proto::Key;
use quilt_values::timestamp::Timestamp;
use quilt_values::volumes::{attachment_name, name_in_use};
use quilt_values::well_known::LOCAL_VOLUMES;
use quilt_values::{condition, field};
use serde_json::{Value, json};

use crate::cache::object::{AttachmentFacts, Facts, Object, Phase, Ready, VolumeFacts};
use crate::plan::deletion::{delete_object, rely_on_absent_node};
use crate::plan::{EventType, Plan};
use crate::typed::{self, Loaded, kind};
use crate::view::{LoadError, ReconcileContext, View};

/// The annotation of a Node whose kubelet leaves attaching to this controller.
pub(crate) const MANAGED: &str = quilt_values::summary::ATTACH_MANAGED;
const GROUP: &str = "storage.k8s.io";
const ATTACHED: [&str; 2] = ["status", "volumesAttached"];
/// The prefix of the names of CSI volumes in a node's status.
const PLUGIN: &str = "kubernetes.io/csi/";
/// Once a node has been not ready or unreachable for this long, the volumes that its Pods no longer need are detached
/// even if the node has not unmounted them.
const UNMOUNT_SECS_MAX: u64 = 360;

/// A volume of a CSI driver other than quiltd's built-in one. The built-in driver's volumes are directories that need
/// no attaching.
#[derive(Clone, Copy)]
struct CsiVolume<'a> {
    object: &'a Object,
    facts: &'a VolumeFacts,
    driver: &'a str,
    handle: &'a str,
}

impl<'a> CsiVolume<'a> {
    fn find(view: &View<'a>, name: &str) -> Option<Self> {
        let object = view.cluster.get(&view.cluster.key("", "persistentvolumes", "", name)?)?;
        let Facts::Volume(facts) = &object.facts else { return None };
        let (driver, handle) = facts.csi.as_ref().filter(|(driver, _)| driver != LOCAL_VOLUMES)?;
        Some(Self { object, facts, driver, handle })
    }

    /// Returns a claim and the CSI volume that is bound to it.
    fn find_for_claim(view: &View<'a>, namespace: &str, name: &str) -> Option<(&'a Object, Self)> {
        let claim = view.cluster.get(&view.cluster.key("", "persistentvolumeclaims", namespace, name)?)?;
        let Facts::Claim { volume, is_bound: true } = &claim.facts else { return None };
        Some((claim, Self::find(view, volume).filter(|volume| volume.facts.claim_uid == claim.uid)?))
    }

    fn attachment_name(self, node: &str) -> String {
        attachment_name(self.handle, self.driver, node)
    }

    fn name_in_status(self) -> String {
        name_in_use(self.driver, self.handle)
    }
}

fn list_attachments<'a>(view: &View<'a>) -> impl Iterator<Item = (&'a Object, &'a AttachmentFacts)> + use<'a> {
    view.cluster.resource(GROUP, "volumeattachments", "").filter_map(|object| match &object.facts {
        Facts::Attachment(facts) => Some((&**object, &**facts)),
        _ => None,
    })
}

pub fn reconcile(view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let name = key.parts().name;
    let cached = view.cluster.get(key);
    if cached.is_some_and(|node| node.annotation(MANAGED).is_none()) {
        return Ok(plan);
    }

    let node = view.load_as::<kind::Node>(key)?;
    if node.as_ref().map(|node| node.revision) != cached.map(|node| node.revision) {
        return Ok(plan);
    }

    let mut wanted = if node.is_some() { find_wanted_volumes(view, name)? } else { BTreeMap::new() };
    let mut attached = BTreeSet::new();
    let mut unused = Vec::new();
    for (object, facts) in list_attachments(view).filter(|(_, facts)| facts.node == name) {
        let volume = CsiVolume::find(view, &facts.volume);
        // An attachment with another name was not made by this controller.
        let Some(volume) = volume.filter(|volume| volume.attachment_name(name) == object.name()) else { continue };
        let user = wanted.remove(object.name()).map(|(pod, _)| pod);
        if object.deletion.is_some() {
            continue;
        }

        let is_listed = |node: &Loaded<kind::Node>| {
            let mut listed =
                node.fields().status_volumes_attached().iter().filter_map(|it| typed::AttachedVolume(it).name());
            listed.any(|name| name == volume.name_in_status())
        };

        if let Some(pod) = user {
            if facts.is_attached && !node.as_ref().is_some_and(is_listed) {
                let message = format!("AttachVolume.Attach succeeded for volume \"{}\" ", facts.volume);
                plan.record_event(pod.reference(), EventType::Normal, "SuccessfulAttachVolume", message);
            }
            if !facts.is_attached && !facts.error.is_empty() {
                report_failure(&mut plan, pod, &facts.volume, &facts.error);
            }
        }

        if user.is_some() || is_mounted(&mut plan, view, node.as_ref(), volume, context) {
            if facts.is_attached {
                attached.insert(volume.name_in_status());
            }
        } else {
            unused.push(object);
        }
    }

    for (attachment, (pod, volume)) in wanted {
        if !plan.is_full() {
            attach(&mut plan, view, name, &attachment, pod, volume, context)?;
        }
    }

    // A kubelet mounts what its Node lists as attached. So update that list first, and detach nothing if admission
    // refuses the update.
    let request = plan.begin_group();
    match node {
        Some(node) => report_attached(&mut plan, node, attached),
        None => rely_on_absent_node(&mut plan, view.cluster, name),
    }
    if plan.admit_group(request, view, context.now)?.is_some() {
        return Ok(plan);
    }

    for attachment in unused {
        if !plan.is_full()
            && let Some(loaded) = view.load(&attachment.key)?
        {
            delete_object(&mut plan, view, loaded, context.now)?;
        }
    }

    Ok(plan)
}

/// Returns the volumes that a node needs, by the names of their attachments, each with a Pod that uses it.
fn find_wanted_volumes<'a>(
    view: &View<'a>,
    node: &str,
) -> Result<BTreeMap<String, (&'a Object, CsiVolume<'a>)>, LoadError> {
    let mut wanted = BTreeMap::new();
    let mut needs_attachment = BTreeMap::new();
    for pod in view.cluster.on_node(node) {
        let Some(facts) = pod.pod().filter(|facts| facts.phase < Phase::Succeeded) else { continue };
        for (position, name) in facts.claims.iter().enumerate() {
            let Some((claim, volume)) = CsiVolume::find_for_claim(view, pod.namespace(), name) else { continue };
            // The claim of an ephemeral volume counts only if the Pod owns it.
            if position < facts.ephemeral_claims && claim.controller().is_none_or(|owner| owner.uid != pod.uid) {
                continue;
            }

            if !needs_attachment.contains_key(volume.driver) {
                let driver = view.load_named::<kind::CsiDriver>("", volume.driver)?;

                let is_required = driver.is_none_or(|driver| driver.fields().attach_required());
                needs_attachment.insert(volume.driver, is_required);
            }

            if needs_attachment.get(volume.driver) == Some(&true) {
                wanted.insert(volume.attachment_name(node), (&**pod, volume));
            }
        }
    }

    Ok(wanted)
}

/// Whether the node may still write to a volume.
fn is_mounted(
    plan: &mut Plan,
    view: &View<'_>,
    node: Option<&Loaded<kind::Node>>,
    volume: CsiVolume<'_>,
    context: &ReconcileContext,
) -> bool {
    let Some(node) = node else { return false };
    let Some(facts) = view.cluster.get(&node.key).and_then(|node| node.node()) else { return false };
    let in_use = node.fields().status_volumes_in_use();
    if facts.out_of_service || !in_use.contains(&volume.name_in_status().into()) {
        return false;
    }

    // Count the node as unavailable from the later of two times: when it was tainted as unavailable, and when its
    // condition `Ready` last changed. The taint may be left from an earlier outage, if admission has refused its
    // removal.
    let Some(tainted) = facts.unavailable_since else { return true };
    if facts.ready == Ready::Yes {
        return true;
    }
    let lost = condition::get(&node.value, "Ready").and_then(|ready| ready["lastTransitionTime"].as_str());
    let end = tainted.max(lost.and_then(Timestamp::parse).unwrap_or_default()).plus_secs(UNMOUNT_SECS_MAX);

    if context.now < end {
        plan.requeue(end);
    }
    context.now < end
}

/// Creates the VolumeAttachment `name`, unless another node has the volume exclusively.
fn attach(
    plan: &mut Plan,
    view: &View<'_>,
    node: &str,
    name: &str,
    pod: &Object,
    volume: CsiVolume<'_>,
    context: &mut ReconcileContext,
) -> Result<(), LoadError> {
    let Some(key) = view.cluster.key(GROUP, "volumeattachments", "", name) else { return Ok(()) };
    let volume_name = volume.object.name();
    if view.cluster.get(&key).is_some() {
        return Ok(());
    }

    let group = plan.begin_group();
    if !volume.facts.is_shared {
        if list_attachments(view).any(|(_, other)| other.volume == volume_name && other.node != node) {
            let message = format!(
                "Multi-Attach error for volume \"{volume_name}\" Volume is already exclusively attached to one node and \
                 can't be attached to another"
            );
            plan.record_event(pod.reference(), EventType::Warning, "FailedAttachVolume", message);
            return Ok(());
        }

        // The plan rewrites the PersistentVolume unchanged, as an optimistic lock: if two nodes want it, only one plan
        // can replace this version.
        let Some(unchanged) = view.load_if_current(volume.object)? else { return Ok(()) };
        plan.update(unchanged);
    }

    let mut metadata = context.new_metadata("", name);
    field::remove(&mut metadata, &["namespace"]);
    let spec = json!({"attacher": volume.driver, "nodeName": node, "source": {"persistentVolumeName": volume_name}});
    plan.create(key, json!({"metadata": metadata, "spec": spec, "status": {"attached": false}}));

    if let Some(refusal) = plan.admit_group(group, view, context.now)? {
        report_failure(plan, pod, volume_name, &refusal.message);
    }
    Ok(())
}

fn report_failure(plan: &mut Plan, pod: &Object, volume: &str, cause: &str) {
    let message = format!("AttachVolume.Attach failed for volume \"{volume}\" : {cause}");
    plan.record_event(pod.reference(), EventType::Warning, "FailedAttachVolume", message);
}

/// Lists the attached CSI volumes in the Node's status, and keeps the entries of other plugins. If nothing changes, the
/// plan gets the precondition that the Node is unchanged, so that no volume is detached because of an outdated status.
fn report_attached(plan: &mut Plan, mut node: Loaded<kind::Node>, attached: BTreeSet<String>) {
    let before = node.fields().status_volumes_attached();
    let others = before
        .iter()
        .filter(|volume| !typed::AttachedVolume(volume).name().unwrap_or_default().starts_with(PLUGIN))
        .cloned();
    let after: Vec<Value> =
        others.chain(attached.into_iter().map(|name| json!({"name": name, "devicePath": ""}))).collect();

    if after != before {
        field::set_or_remove(&mut node.value, &ATTACHED, (!after.is_empty()).then(|| after.into()));
        plan.update(node);
    } else {
        plan.rely_on(&node.key, node.revision);
    }
}
