//! PersistentVolumeClaims: each is bound to a PersistentVolume that exists, or to a new one from its class's
//! provisioner.
//!
//! The built-in provisioner makes a directory on the node of the first Pod that uses the claim. A claim that a Pod
//! still uses is not removed.
//!
//! The built-in provisioner serves only nodes with an *agent*: `quiltd agent`, which runs Pods in place of a kubelet.

mod matching;
mod provisioner;
mod source;

use std::sync::Arc;

use quilt_proto::Key;
use quilt_values::field;
use quilt_values::stored::StoredObject;
use quilt_values::volumes::{
    self, BACKUP_EVERY, BIND_COMPLETED, BOUND_BY_CONTROLLER, CLAIM_PROTECTION, Claim, ClaimReference, Class,
    SELECTED_NODE, SOURCE, VOLUME_PROTECTION, Volume,
};
use quilt_values::well_known::{AGENT, HOSTNAME, LOCAL_VOLUMES};
use serde_json::{Value, json};

pub(crate) use self::provisioner::is_rancher_provisioner;
use self::source::Source;
use super::volume::set_phase;
use crate::cache::object::{Object, Phase};
use crate::plan::deletion::remove_finalizer;
use crate::plan::{EventType, ObjectReference, Plan};
use crate::typed::{self, Loaded, kind};
use crate::view::{LoadError, ReconcileContext, View};

/// Annotations by which a provisioner finds its claims.
const PROVISIONER: [&str; 2] =
    ["volume.kubernetes.io/storage-provisioner", "volume.beta.kubernetes.io/storage-provisioner"];
const REQUEST: [&str; 4] = ["spec", "resources", "requests", "storage"];
const EXTERNAL_PROVISIONING: &str = "ExternalProvisioning";
const NEEDS_WAITING: &str = "the volume needs the node of a Pod, which is not scheduled before the claim is bound. Create \
    the class again with volumeBindingMode WaitForFirstConsumer";
const SOURCE_RETRY_SECS: u64 = 15;
const NEEDS_AGENT: &str = "only nodes of quiltd agent serve this class. For kubelets, install a CSI driver or Rancher's \
    local-path-provisioner, and create the claim again with a StorageClass of that provisioner";

pub fn reconcile(view: &View<'_>, key: &Key, context: &mut ReconcileContext) -> Result<Plan, LoadError> {
    let mut plan = Plan::nothing();
    let Some(mut claim) = view.load_as::<kind::Claim>(key)? else { return Ok(plan) };
    if claim.is_terminating() && has_finalizer(&claim.value, CLAIM_PROTECTION) && !is_in_use(view, &claim)? {
        remove_finalizer(&mut plan, view.cluster, claim, CLAIM_PROTECTION);
        return Ok(plan);
    }

    let is_bound = claim.fields().status_phase() == "Bound";
    if claim.is_terminating() && !is_bound {
        return Ok(plan);
    }

    // Admit the writes as one group, so that they happen together or not at all: those of the claim and its volume,
    // and, if a ConfigMap asks to restore a backup into the claim, the deletion of that ConfigMap.
    let group = plan.begin_group();
    let before = claim.value.clone();
    let mut binder = ClaimBinder { view, plan: &mut plan, claim: &mut claim, context };
    if is_bound {
        binder.follow_volume()?;
        binder.warn_without_backups()?;
    } else if binder.claim.fields().volume_name().is_empty() {
        binder.find_volume()?;
    } else {
        binder.take_named_volume()?;
    }

    let is_provisioning =
        plan.creates_objects() || plan.events.iter().any(|event| event.reason == EXTERNAL_PROVISIONING);
    if claim.value == before {
        restore_finalizer(&mut plan, claim.into_stored(), CLAIM_PROTECTION);
    } else {
        plan.update(claim);
    }

    if let Some(refusal) = plan.admit_group(group, view, context.now)?
        && is_provisioning
    {
        let regarding = ObjectReference::from_object("v1", "PersistentVolumeClaim", &before);
        plan.record_event(regarding, EventType::Warning, "ProvisioningFailed", refusal.message);
    }

    Ok(plan)
}

/// Adds the protecting finalizer to a claim or a volume again, if a client has removed it.
pub(super) fn restore_finalizer(plan: &mut Plan, mut object: StoredObject, finalizer: &str) {
    if !object.is_terminating() && !has_finalizer(&object.value, finalizer) {
        field::push(&mut object.value, &["metadata", "finalizers"], finalizer);
        plan.update(object);
    }
}

fn has_only_kubelets(view: &View<'_>) -> bool {
    let mut nodes = view.cluster.resource("", "nodes", "").peekable();
    nodes.peek().is_some() && nodes.all(|node| !node.labels.contains_key(AGENT))
}

/// Returns the Pods that use a claim, are bound to a node and have not ended.
fn users<'a>(view: &View<'a>, key: &Key) -> Vec<&'a Arc<Object>> {
    let is_running =
        |pod: &&Arc<Object>| pod.pod().is_some_and(|facts| !facts.node.is_empty() && facts.phase < Phase::Succeeded);
    let parts = key.parts();
    let pods = view.cluster.resource("", "pods", parts.namespace);
    pods.filter(|pod| pod.uses_claim(parts.name)).filter(is_running).collect()
}

/// Whether a Pod still uses the claim. A stopped Pod that owns the claim does not count, because a foreground deletion
/// of that Pod waits for the deletion of the claim.
fn is_in_use(view: &View<'_>, claim: &StoredObject) -> Result<bool, LoadError> {
    for pod in users(view, &claim.key) {
        let may_wait = pod.deletion.is_some() && claim.controller().is_some_and(|owner| owner.uid == pod.uid);
        let has_stopped = |pod: StoredObject| typed::Metadata(&pod.value).deletion_grace_period_seconds() == Some(0);
        if !may_wait || !view.load(&pod.key)?.is_none_or(has_stopped) {
            return Ok(true);
        }
    }
    Ok(false)
}

pub(super) fn has_finalizer(object: &Value, name: &str) -> bool {
    typed::Metadata(object).finalizers().iter().any(|finalizer| finalizer.as_str() == Some(name))
}

/// Binds one claim to a volume. The caller writes the changed claim.
struct ClaimBinder<'a> {
    view: &'a View<'a>,
    plan: &'a mut Plan,
    claim: &'a mut Loaded<kind::Claim>,
    context: &'a mut ReconcileContext,
}

impl<'a> ClaimBinder<'a> {
    fn report(&mut self, kind: EventType, reason: &'static str, message: impl Into<String>) {
        let subject = ObjectReference::from_object("v1", "PersistentVolumeClaim", &self.claim.value);
        self.plan.record_event(subject, kind, reason, message.into());
    }

    fn report_failure(&mut self, class: &StoredObject, reason: &str) {
        let message = format!("failed to provision volume with StorageClass \"{}\": {reason}", class.name());
        self.report(EventType::Warning, "ProvisioningFailed", message);
    }

    fn annotate(&mut self, name: &str, value: &str) {
        field::set(&mut self.claim.value, &["metadata", "annotations", name], value);
    }

    fn load<K: typed::Kind>(&self, name: &str) -> Result<Option<Loaded<K>>, LoadError> {
        if name.is_empty() {
            return Ok(None);
        }
        self.view.load_named("", name)
    }

    /// Returns the claim's StorageClass. A claim that was created before there was a default class gets that class now.
    fn class(&mut self) -> Result<Option<Loaded<kind::StorageClass>>, LoadError> {
        if let Some(name) = volumes::class_name(&self.claim.value) {
            return self.load(name);
        }

        let mut classes = Vec::new();
        for class in self.view.cluster.resource("storage.k8s.io", "storageclasses", "") {
            if let Some(class) = self.view.load(&class.key)? {
                classes.push(class);
            }
        }

        let class = volumes::default_class(classes).map(Loaded::<kind::StorageClass>::new);
        if let Some(class) = &class {
            field::set(&mut self.claim.value, &["spec", "storageClassName"], class.name());
        }
        Ok(class)
    }

    /// Returns the node of the first Pod that uses the claim. Normally the scheduler selects a node for the claim, but
    /// a Pod that was created with a `nodeName` has bypassed the scheduler, so its node is used instead.
    fn node_of_first_user(&self) -> Option<&'a Arc<Object>> {
        let users = users(self.view, &self.claim.key).into_iter().filter(|pod| pod.deletion.is_none());
        let first = users.min_by_key(|pod| (pod.created, pod.name().to_owned()))?;
        self.view.cluster.node(&first.pod()?.node)
    }

    /// Binds a claim that names no volume: to the best existing volume, or else to a new one from its provisioner.
    fn find_volume(&mut self) -> Result<(), LoadError> {
        // A claim without a class gets the default class only if no volume without a class suits it.
        if volumes::class_name(&self.claim.value).is_none()
            && let Some(volume) = matching::find_best_volume(self.view, self.claim, |_| true)?
        {
            self.take(volume);
            return Ok(());
        }

        let stored_class = self.class()?;
        let class = stored_class.as_ref().map(|class| Class::read(&class.value)).unwrap_or_default();
        let wanted = Claim::read(&self.claim.value);
        let first_node = self.node_of_first_user();

        // If the class waits for the first consumer, the scheduler chooses the volume. So take one here only if a Pod
        // that uses the claim already has a node, and the volume is usable there.
        let waits = class.waits_for_consumer;
        let is_near = |volume: &Volume| first_node.is_some_and(|node| volume.is_usable_on(node.name(), &node.labels));
        if let Some(volume) = matching::find_best_volume(self.view, self.claim, |volume| !waits || is_near(volume))? {
            self.take(volume);
            return Ok(());
        }

        let Some(stored_class) = stored_class else {
            if wanted.storage.class.is_empty() {
                let message = "no persistent volumes available for this claim and no storage class is set";
                self.report(EventType::Normal, "FailedBinding", message);
            } else {
                let message = format!("storageclass.storage.k8s.io \"{}\" not found", wanted.storage.class);
                self.report(EventType::Warning, "ProvisioningFailed", message);
            }
            return Ok(());
        };

        let has_selected_node = !wanted.selected_node.is_empty();
        let selected = has_selected_node.then_some(wanted.selected_node.as_str());
        let node = selected.or_else(|| first_node.map(|node| node.name()));
        let is_built_in = provisioner::is_built_in(self.view, &class, node);
        let found = if is_built_in { source::find(self.view, self.claim)? } else { Ok(None) };
        let source = match found {
            Ok(source) => source,
            Err(reason) => {
                // Try again after a delay, because no change wakes this controller when the claim's data source
                // appears.
                self.plan.requeue(self.context.now.plus_secs(SOURCE_RETRY_SECS));
                self.report_failure(&stored_class, &reason);
                return Ok(());
            }
        };

        // If the claim clones another claim, provision it on the node of that source. Its Pods then have to run there.
        let node = source.as_ref().and_then(Source::node).or(node);
        match node {
            None if class.is_local() && has_only_kubelets(self.view) => self.report_failure(&stored_class, NEEDS_AGENT),
            None if class.needs_node() => self.report_waiting(),
            None if is_built_in => self.report_failure(&stored_class, NEEDS_WAITING),
            Some(node) if is_built_in => self.provision(&wanted, &stored_class, node, source.as_ref()),
            _ => self.ask_provisioner(&class, node)?,
        }
        Ok(())
    }

    fn report_waiting(&mut self) {
        let is_stuck = |pod: &Object| pod.pod().is_some_and(|facts| facts.unschedulable);
        let mut pods = self.view.cluster.resource("", "pods", self.claim.namespace());
        if let Some(pod) = pods.find(|pod| is_stuck(pod) && pod.uses_claim(self.claim.name())) {
            self.report(
                EventType::Normal,
                "WaitForPodScheduled",
                format!("waiting for pod {} to be scheduled", pod.name()),
            );
        } else {
            let message = "waiting for first consumer to be created before binding";
            self.report(EventType::Normal, "WaitForFirstConsumer", message);
        }
    }

    /// Binds the claim to the volume in its `volumeName`. If that fails, a claim that was bound before is lost.
    fn take_named_volume(&mut self) -> Result<(), LoadError> {
        let was_bound = self.claim.annotation(BIND_COMPLETED).is_some();
        let Some(volume) = self.load::<kind::PersistentVolume>(self.claim.fields().volume_name())? else {
            if was_bound {
                self.mark_lost("ClaimLost", "Bound claim has lost its PersistentVolume. Data on the volume is lost!");
            }
            return Ok(());
        };

        // Do not bind to a deleted volume of the built-in provisioner, because its node may already be deleting the
        // data.
        if volume.is_terminating() && volume.fields().csi_driver() == LOCAL_VOLUMES {
            return Ok(());
        }

        let name = volume.name();
        let is_own = |holder: &ClaimReference| {
            (&*holder.namespace, &*holder.name) == (self.claim.namespace(), self.claim.name())
                && (holder.uid.is_empty() || holder.uid == self.claim.uid())
        };
        match Volume::read(&volume.value).claim {
            Some(holder) if is_own(&holder) => self.take(volume),
            Some(_) if was_bound => {
                self.mark_lost(
                    "ClaimMisbound",
                    "Two claims are bound to the same volume, this one is bound incorrectly",
                );
            }
            Some(_) => {
                self.report(
                    EventType::Warning,
                    "FailedBinding",
                    format!("volume {name:?} already bound to a different claim."),
                );
            }
            // Bind the claim to the free volume again without checking that they match, if the claim has had this
            // volume. Its phase must confirm that, because any client can write the annotation `BIND_COMPLETED`.
            None if was_bound && self.claim.fields().status_phase() == "Bound" => self.take(volume),
            None => match matching::find_mismatch(&volume, self.claim) {
                Some(mismatch) => {
                    self.report(
                        EventType::Warning,
                        "VolumeMismatch",
                        format!("Cannot bind to requested volume {name:?}: {mismatch}"),
                    );
                }
                None => self.take(volume),
            },
        }
        Ok(())
    }

    fn mark_lost(&mut self, reason: &'static str, message: &str) {
        if self.claim.fields().status_phase() != "Lost" {
            field::set(&mut self.claim.value, &["status"], json!({"phase": "Lost"}));
            self.report(EventType::Warning, reason, message);
        }
    }

    /// Binds the claim to a volume that exists.
    fn take(&mut self, mut volume: Loaded<kind::PersistentVolume>) {
        self.bind(&Claim::read(&self.claim.value), &mut volume.value);
        self.plan.rely_on(&self.claim.key, self.claim.revision);
        self.plan.update(volume);
    }

    /// Makes the claim and a volume refer to each other.
    fn bind(&mut self, wanted: &Claim, volume: &mut Value) {
        volumes::reserve(volume, &wanted.reference);
        set_phase(volume, "Bound", self.context.now);

        if wanted.volume.is_empty() {
            self.annotate(BOUND_BY_CONTROLLER, "yes");
        }
        self.annotate(BIND_COMPLETED, "yes");

        let claim = &mut self.claim.value;
        for (object, finalizer) in [(&mut *volume, VOLUME_PROTECTION), (&mut *claim, CLAIM_PROTECTION)] {
            if !has_finalizer(object, finalizer) && typed::Metadata(object).deletion_timestamp().is_none() {
                field::push(object, &["metadata", "finalizers"], finalizer);
            }
        }

        field::set(claim, &["spec", "volumeName"], typed::Metadata(volume).name());
        field::set(claim, &["status", "phase"], "Bound");
        for (field, source) in [
            ("accessModes", "accessModes"),
            ("capacity", "capacity"),
            ("currentVolumeAttributesClassName", "volumeAttributesClassName"),
        ] {
            field::set_or_remove(claim, &["status", field], field::get(volume, &["spec", source]).cloned());
        }
    }

    /// Annotates the claim so that the external provisioner of its class creates a volume.
    fn ask_provisioner(&mut self, class: &Class, node: Option<&str>) -> Result<(), LoadError> {
        let advice = provisioner::advise(self.view, class)?.map(|advice| format!(" {advice}")).unwrap_or_default();
        let provisioner = &class.provisioner;
        if provisioner.starts_with("kubernetes.io/") {
            let message = format!("no volume plugin matched name: {provisioner}.{advice}");
            self.report(EventType::Warning, "ProvisioningFailed", message);
            return Ok(());
        }

        let is_asked = PROVISIONER.iter().any(|name| self.claim.annotation(name).is_some());
        for name in PROVISIONER {
            self.annotate(name, provisioner);
        }

        // Name the node only in the first request to the provisioner. The provisioner removes that annotation if it
        // cannot provision a volume there, and it must not be put back.
        if let Some(node) = node
            && class.needs_node()
            && !is_asked
        {
            self.annotate(SELECTED_NODE, node);
        }

        let message = format!(
            "Waiting for a volume to be created either by the external provisioner '{provisioner}' or manually by the \
             system administrator. If volume creation is delayed, please verify that the provisioner is running and \
             correctly registered.{advice}"
        );
        self.report(EventType::Normal, EXTERNAL_PROVISIONING, message);
        Ok(())
    }

    /// Creates a volume for a directory of `node`, and binds the claim to it.
    fn provision(&mut self, wanted: &Claim, class: &Loaded<kind::StorageClass>, node: &str, source: Option<&Source>) {
        let modes = self.claim.fields().access_modes().to_vec();
        let agent = self.view.cluster.node(node).filter(|node| node.labels.contains_key(AGENT));
        let selector = &self.claim.value["spec"]["selector"];
        let selects = typed::LabelSelector(selector).match_labels().is_some_and(|labels| !labels.is_empty())
            || !typed::LabelSelector(selector).match_expressions().is_empty();
        let usable = if self.claim.fields().volume_mode() == "Block" {
            Err("only volume mode Filesystem is supported")
        } else if !modes.iter().all(|mode| matches!(mode.as_str(), Some("ReadWriteOnce" | "ReadWriteOncePod"))) {
            Err("only access mode ReadWriteOnce is supported: the volume is a directory of one node")
        } else if self.claim.value["spec"]["volumeAttributesClassName"].as_str().is_some_and(|name| !name.is_empty()) {
            Err("a VolumeAttributesClass is not supported: a directory has no attributes")
        } else if selects {
            Err("a claim with a selector gets only a volume that exists")
        } else {
            agent.ok_or(NEEDS_AGENT)
        };

        let node = match usable {
            Ok(node) => node,
            Err(reason) => {
                if self.view.cluster.node(node).is_none() {
                    field::remove(&mut self.claim.value, &["metadata", "annotations", SELECTED_NODE]);
                }
                return self.report_failure(class, reason);
            }
        };

        let name = format!("pvc-{}", self.claim.uid());
        let Some(key) = self.view.cluster.key("", "persistentvolumes", "", &name) else { return };
        let host = node.labels.get(HOSTNAME).map_or_else(|| node.name(), String::as_str);
        let mut metadata = self.context.new_metadata("", &name);
        field::remove(&mut metadata, &["namespace"]);
        if let Some(source) = source {
            field::set(&mut metadata, &["annotations", SOURCE], source.consume(self.plan).to_string());
        }

        let policy = class.fields().reclaim_policy().filter(|policy| !policy.is_empty()).unwrap_or("Delete");
        let mut volume = json!({
            "metadata": metadata,
            "spec": {
                "accessModes": modes, "capacity": {"storage": self.claim.fields().resources_requests_storage()},
                "persistentVolumeReclaimPolicy": policy, "storageClassName": class.name(),
            },
        });
        volumes::place_directory(&mut volume, &name, node.name(), host);
        field::set_or_remove(&mut volume, &["spec", "mountOptions"], class.fields().mount_options().cloned());

        self.bind(wanted, &mut volume);
        self.annotate(SELECTED_NODE, node.name());
        self.plan.create(key, volume);
        self.report(EventType::Normal, "ProvisioningSucceeded", format!("Successfully provisioned volume {name}"));

        if field::map(&class.value, &["parameters"]).is_some_and(|parameters| !parameters.is_empty()) {
            let message = format!(
                "the parameters of StorageClass \"{}\" have no effect: the data is below the \
                 --default-local-storage-path of the node's agent",
                class.name()
            );
            self.report(EventType::Warning, "ParametersIgnored", message);
        }
    }

    /// Warns if backups are requested for a volume that is not of the built-in provisioner. Agents back up only that
    /// provisioner's directories.
    fn warn_without_backups(&mut self) -> Result<(), LoadError> {
        let volume = self.load::<kind::PersistentVolume>(self.claim.fields().volume_name())?;
        if volume.is_none_or(|volume| volume.fields().csi_driver() == LOCAL_VOLUMES) {
            return Ok(());
        }

        let class = volumes::class_name(&self.claim.value).unwrap_or_default();
        let class = self.load::<kind::StorageClass>(class)?;
        let every = self.claim.annotation(BACKUP_EVERY).or_else(|| class.as_ref()?.annotation(BACKUP_EVERY));
        if every.is_some_and(|every| every != "off") {
            let message = format!("{BACKUP_EVERY} has no effect: only volumes of {LOCAL_VOLUMES} are backed up");
            self.report(EventType::Warning, "BackupFailed", message);
        }
        Ok(())
    }

    /// Reacts if the volume of a bound claim is gone, belongs to another claim, or is too small. Only volumes of the
    /// built-in provisioner are expanded here. Those of a CSI driver are left to that driver's sidecar.
    fn follow_volume(&mut self) -> Result<(), LoadError> {
        if self.claim.annotation(BIND_COMPLETED).is_none() {
            return Ok(());
        }

        let name = self.claim.fields().volume_name();
        let is_own = |volume: &Loaded<kind::PersistentVolume>| volume.fields().claim_ref_uid() == self.claim.uid();
        let Some(mut volume) = self.load::<kind::PersistentVolume>(name)?.filter(is_own) else {
            return self.take_named_volume();
        };

        let capacity = ["spec", "capacity", "storage"];
        if volumes::bytes(&self.claim.value, &REQUEST) <= volumes::bytes(&volume.value, &capacity) {
            return Ok(());
        }
        if volume.fields().csi_driver() == LOCAL_VOLUMES {
            // Expand the volume by just recording the new size, because nothing limits the size of a directory.
            let size = self.claim.fields().resources_requests_storage().cloned();
            field::set_or_remove(&mut volume.value, &capacity, size.clone());
            field::set_or_remove(&mut self.claim.value, &["status", "capacity", "storage"], size);
            self.plan.update(volume);
            self.report(EventType::Normal, "VolumeResizeSuccessful", "Resize volume succeeded");
        } else {
            self.report(
                EventType::Normal,
                "ExternalExpanding",
                "waiting for an external controller to expand this PVC",
            );
        }
        Ok(())
    }
}
