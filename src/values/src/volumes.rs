//! [`Claim`], [`Volume`] and [`Class`]: views of PersistentVolumeClaims, PersistentVolumes and StorageClasses. The
//! scheduler and the controllers share these rules for binding a claim to a volume.
//!
//! A volume of `LOCAL_VOLUMES`, Quilt's own provisioner, is a directory on one node. The node's *agent*, Quilt's
//! counterpart of the kubelet, manages that directory.

use std::fmt::Write;
use std::ops::Range;

use ring::digest::{SHA256, digest};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::field;
use crate::label_selector::LabelSelector;
use crate::labels::Labels;
use crate::node_rules::Term;
use crate::quantity::Quantity;
use crate::stored::StoredObject;
use crate::well_known::{DEFAULT_CLASS, HOSTNAME, LOCAL_VOLUMES};

/// Annotation of a claim: the node on which its volume has to be usable. Provisioners remove it if that is impossible.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// Annotation of a claim that has been bound.
pub const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// Annotation of a claim or volume whose reference to its counterpart was set by the control plane, not by a user.
pub const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// Annotation of a claim or volume: the older form of `storageClassName`. The annotation takes precedence.
pub const CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";

/// Finalizers that prevent the deletion of a claim, a volume or a VolumeAttributesClass that is in use.
pub const CLAIM_PROTECTION: &str = "kubernetes.io/pvc-protection";
pub const VOLUME_PROTECTION: &str = "kubernetes.io/pv-protection";
pub const ATTRIBUTES_PROTECTION: &str = "kubernetes.io/vac-protection";

/// The storage that a claim requests or a volume offers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Storage {
    /// The name of the StorageClass; empty if there is none.
    pub class: String,
    pub bytes: i64,
    attributes_class: String,
    is_block: bool,
    access_modes: Vec<String>,
}

impl Storage {
    fn read(object: &Value, size: &[&str]) -> Self {
        let modes = field::items(object, &["spec", "accessModes"]).iter().filter_map(Value::as_str);
        Self {
            class: class_name(object).unwrap_or_default().to_owned(),
            bytes: bytes(object, size).unwrap_or_default(),
            attributes_class: field::text_or_empty(object, &["spec", "volumeAttributesClassName"]).to_owned(),
            is_block: field::text(object, &["spec", "volumeMode"]) == Some("Block"),
            access_modes: modes.map(str::to_owned).collect(),
        }
    }

    #[must_use]
    pub fn has_mode(&self, mode: &str) -> bool {
        self.access_modes.iter().any(|own| own == mode)
    }
}

/// A PersistentVolumeClaim.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Claim {
    pub reference: ClaimReference,
    pub storage: Storage,
    /// The name of the volume that the claim is bound to or asks for; empty if there is none.
    pub volume: String,
    pub is_bound: bool,
    pub is_lost: bool,
    pub is_terminating: bool,
    /// The value of [`SELECTED_NODE`]; empty if there is none.
    pub selected_node: String,
    /// The uid of the claim's managing controller.
    pub owner: String,
    selector: LabelSelector,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClaimReference {
    pub namespace: String,
    pub name: String,
    /// Empty if a user has reserved a volume for whichever claim will have the name.
    pub uid: String,
}

impl ClaimReference {
    fn read(holder: &Value) -> Self {
        let text = |field| field::text_or_empty(holder, &[field]).to_owned();
        Self { namespace: text("namespace"), name: text("name"), uid: text("uid") }
    }
}

impl Claim {
    #[must_use]
    pub fn read(claim: &Value) -> Self {
        let volume = field::text_or_empty(claim, &["spec", "volumeName"]);
        let phase = field::text_or_empty(claim, &["status", "phase"]);
        let mut owners = field::items(claim, &["metadata", "ownerReferences"]).iter();
        let owner = owners.find(|owner| field::flag(owner, &["controller"]));
        let selector = field::get(claim, &["spec", "selector"]);

        Self {
            reference: claim.get("metadata").map(ClaimReference::read).unwrap_or_default(),
            storage: Storage::read(claim, &["spec", "resources", "requests", "storage"]),
            volume: volume.to_owned(),
            is_bound: !volume.is_empty() && (phase == "Bound" || annotation(claim, BIND_COMPLETED).is_some()),
            is_lost: phase == "Lost",
            is_terminating: field::get(claim, &["metadata", "deletionTimestamp"]).is_some(),
            selected_node: annotation(claim, SELECTED_NODE).unwrap_or_default().to_owned(),
            owner: owner.and_then(|owner| field::text(owner, &["uid"])).unwrap_or_default().to_owned(),
            selector: selector.map_or_else(LabelSelector::everything, read_selector),
        }
    }
}

/// Annotation of a claim or its class: the time between two backups, or `off`.
pub const BACKUP_EVERY: &str = "volumes.quilt.sh/backup-every";
/// Annotation of a volume of [`LOCAL_VOLUMES`]: the source, as JSON, from which its directory is filled when it is
/// created.
pub const SOURCE: &str = "volumes.quilt.sh/source";
/// Suffix that turns a claim's name into the name of a ConfigMap. That ConfigMap names the backup from which the next
/// claim of this name is restored.
pub const RESTORE_SUFFIX: &str = ".restore.volumes.quilt.sh";

/// Copies whichever of a claim's `dataSource` and `dataSourceRef` is set to the other field. Drops a source in another
/// namespace. Also drops a `dataSource` of a kind that only `dataSourceRef` may name, unless the claim had a source
/// before (`had_source`).
pub fn complete_data_sources(spec: &mut Value, had_source: bool) {
    if !field::text_or_empty(spec, &["dataSourceRef", "namespace"]).is_empty() {
        field::remove(spec, &["dataSourceRef"]);
    }

    if let Some(mut reference) = field::get(spec, &["dataSourceRef"]).cloned() {
        field::remove(&mut reference, &["namespace"]);
        field::fill(spec, "dataSource", reference);
    } else if let Some(source) = field::remove(spec, &["dataSource"]).filter(|source| !source.is_null()) {
        let kind = (field::text_or_empty(&source, &["apiGroup"]), field::text_or_empty(&source, &["kind"]));
        if had_source || matches!(kind, ("", "PersistentVolumeClaim") | ("snapshot.storage.k8s.io", "VolumeSnapshot")) {
            field::set(spec, &["dataSource"], source.clone());
            field::set(spec, &["dataSourceRef"], source);
        }
    }

    for field in ["dataSource", "dataSourceRef"] {
        if let Some(source) = field::get_mut(spec, &[field]) {
            // Kubernetes writes `apiGroup` as null if it is absent.
            field::fill(source, "apiGroup", Value::Null);
        }
    }
}

/// Parses a label selector. A malformed selector matches nothing.
#[must_use]
pub fn read_selector(selector: &Value) -> LabelSelector {
    LabelSelector::from_object(Some(selector)).unwrap_or_else(|_| LabelSelector::nothing())
}

/// A PersistentVolume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Volume {
    pub name: String,
    pub storage: Storage,
    /// The claim that the volume is bound to or reserved for.
    pub claim: Option<ClaimReference>,
    /// The volume's CSI driver; empty if there is none.
    pub driver: String,
    /// The volume's required node affinity, if it has one. A node must match at least one term.
    pub node_terms: Option<Vec<Term>>,
    labels: Labels,
    is_terminating: bool,
}

impl Volume {
    #[must_use]
    pub fn read(volume: &Value) -> Self {
        let terms = field::get(volume, &["spec", "nodeAffinity", "required", "nodeSelectorTerms"]);
        let labels = field::get(volume, &["metadata", "labels"]);
        Self {
            name: field::text_or_empty(volume, &["metadata", "name"]).to_owned(),
            storage: Storage::read(volume, &["spec", "capacity", "storage"]),
            claim: field::get(volume, &["spec", "claimRef"]).map(ClaimReference::read),
            driver: field::text_or_empty(volume, &["spec", "csi", "driver"]).to_owned(),
            node_terms: terms.map(|terms| Vec::deserialize(terms).unwrap_or_default()),
            labels: labels.and_then(|labels| Labels::deserialize(labels).ok()).unwrap_or_default(),
            is_terminating: field::get(volume, &["metadata", "deletionTimestamp"]).is_some(),
        }
    }

    #[must_use]
    pub fn is_usable_on(&self, node: &str, labels: &Labels) -> bool {
        self.node_terms.as_ref().is_none_or(|terms| terms.iter().any(|term| term.holds(node, labels)))
    }

    /// Whether `claim` can be bound to this volume, ignoring node affinity.
    #[must_use]
    pub fn suits(&self, claim: &Claim) -> bool {
        if self.is_terminating || !(claim.volume.is_empty() || claim.volume == self.name) {
            return false;
        }

        let offered = &self.storage;
        let wanted = &claim.storage;
        let fits = offered.attributes_class == wanted.attributes_class
            && offered.is_block == wanted.is_block
            && offered.bytes >= wanted.bytes
            && wanted.access_modes.iter().all(|mode| offered.has_mode(mode));
        let Some(ClaimReference { namespace, name, uid }) = &self.claim else {
            return fits && offered.class == wanted.class && claim.selector.matches_labels(&self.labels);
        };

        let own = &claim.reference;
        let is_reserved = *name == own.name && *namespace == own.namespace && (uid.is_empty() || *uid == own.uid);
        // A reserved volume that is a directory on a node suits even if it is too small: it grows with its claim, and
        // its data would be deleted if the claim got another volume.
        is_reserved && (fits || self.driver == LOCAL_VOLUMES)
    }

    /// Returns the sort key among the volumes that suit a claim. The lowest wins: a volume that is reserved for the
    /// claim, or else the smallest.
    #[must_use]
    pub const fn rank(&self) -> (bool, i64) {
        (self.claim.is_none(), self.storage.bytes)
    }
}

/// Makes a volume refer to a claim.
pub fn reserve(volume: &mut Value, claim: &ClaimReference) {
    if field::get(volume, &["spec", "claimRef"]).is_none() {
        field::set(volume, &["metadata", "annotations", BOUND_BY_CONTROLLER], "yes");
    }

    let reference = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "namespace": claim.namespace, "name": claim.name, "uid": claim.uid,
    });
    field::set(volume, &["spec", "claimRef"], reference);
}

/// A StorageClass.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Class {
    pub provisioner: String,
    /// `WaitForFirstConsumer`: claims of this class get no existing volume before their Pod has a node.
    pub waits_for_consumer: bool,
    /// The terms of `allowedTopologies`, each a list of labels with their allowed values.
    topologies: Vec<Vec<(String, Vec<Value>)>>,
}

impl Class {
    #[must_use]
    pub fn read(class: &Value) -> Self {
        let label = |label: &Value| {
            (field::text_or_empty(label, &["key"]).to_owned(), field::items(label, &["values"]).to_vec())
        };
        let term = |term: &Value| field::items(term, &["matchLabelExpressions"]).iter().map(label).collect::<Vec<_>>();
        Self {
            provisioner: field::text_or_empty(class, &["provisioner"]).to_owned(),
            waits_for_consumer: field::text(class, &["volumeBindingMode"]) == Some("WaitForFirstConsumer"),
            topologies: field::items(class, &["allowedTopologies"]).iter().map(term).collect(),
        }
    }

    /// Whether the class's volumes are directories that agents keep on their nodes.
    #[must_use]
    pub fn is_local(&self) -> bool {
        self.provisioner == LOCAL_VOLUMES
    }

    /// Whether claims of this class get no new volume before their Pod has a node.
    #[must_use]
    pub fn needs_node(&self) -> bool {
        self.waits_for_consumer || self.is_local()
    }

    /// Whether the class can provision a volume for a node with these labels.
    #[must_use]
    pub fn provisions_for(&self, labels: &Labels) -> bool {
        let has = |(key, values): &(String, Vec<Value>)| {
            labels.get(key).is_some_and(|value| values.iter().any(|allowed| allowed == value))
        };
        self.provisioner != "kubernetes.io/no-provisioner"
            && (self.topologies.is_empty() || self.topologies.iter().any(|term| term.iter().all(has)))
    }
}

fn annotation<'a>(object: &'a Value, name: &str) -> Option<&'a str> {
    field::text(object, &["metadata", "annotations", name])
}

/// The quantity at `path`, rounded up.
#[must_use]
pub fn bytes(object: &Value, path: &[&str]) -> Option<i64> {
    Quantity::from_value(field::get(object, path)?).ok().map(Quantity::value)
}

/// The StorageClass name of a claim or volume. `None` and the empty string differ: a claim that names no class gets the
/// default class, and a claim whose class name is empty does not.
#[must_use]
pub fn class_name(object: &Value) -> Option<&str> {
    annotation(object, CLASS_ANNOTATION).or_else(|| field::text(object, &["spec", "storageClassName"]))
}

/// The newest of the classes that are marked as the default.
#[must_use]
pub fn default_class(classes: Vec<StoredObject>) -> Option<StoredObject> {
    newest_marked(classes, &[DEFAULT_CLASS, "storageclass.beta.kubernetes.io/is-default-class"])
}

/// Returns the newest object that has one of the annotations in `marks` set to `true`. If several are equally new, the
/// first wins.
pub fn newest_marked(objects: Vec<StoredObject>, marks: &[&str]) -> Option<StoredObject> {
    let is_marked = |object: &StoredObject| marks.iter().any(|mark| object.annotation(mark) == Some("true"));
    objects.into_iter().rev().filter(is_marked).max_by_key(StoredObject::created_at)
}

/// Returns the ordinals that a StatefulSet wants. Each has one Pod, and one claim for each of the set's claim
/// templates.
#[must_use]
pub fn stateful_set_ordinals(set: &Value) -> Range<i64> {
    let start = field::int(set, &["spec", "ordinals", "start"]).unwrap_or(0);
    let replicas = field::int(set, &["spec", "replicas"]).unwrap_or(1);
    start..start.saturating_add(replicas)
}

/// Whether a Pod is among the owners of an object, as it is for the claim of an `ephemeral` volume.
#[must_use]
pub fn belongs_to_pod(object: &Value) -> bool {
    field::items(object, &["metadata", "ownerReferences"]).iter().any(|owner| owner["kind"] == "Pod")
}

/// The name of the claim of a Pod's `ephemeral` volume.
#[must_use]
pub fn ephemeral_claim_name(pod: &str, volume: &str) -> String {
    format!("{pod}-{volume}")
}

/// The name of a VolumeAttachment, by which the kubelet finds it.
#[must_use]
pub fn attachment_name(handle: &str, driver: &str, node: &str) -> String {
    let hash = digest(&SHA256, format!("{handle}{driver}{node}").as_bytes());
    hash.as_ref().iter().fold("csi-".to_owned(), |mut name, byte| {
        let _ = write!(name, "{byte:02x}");
        name
    })
}

/// The name of a CSI volume in the status of a Node.
#[must_use]
pub fn name_in_use(driver: &str, handle: &str) -> String {
    format!("kubernetes.io/csi/{driver}^{handle}")
}

/// Annotation of a volume of [`LOCAL_VOLUMES`]: its directory was created, and is never created again. The value is a
/// random name by which the agent identifies its attempt to create the directory.
pub const CREATED: &str = "volumes.quilt.sh/created";

/// Annotation of a volume that a restore fills: the claim that will get it, as `NAMESPACE/NAME`. The annotation stays if
/// the restore is interrupted.
pub const FILLED_FOR: &str = "volumes.quilt.sh/filled-for";
/// The namespace of a *stand-in*, the temporary claim that has a volume while a restore fills it.
pub const STAND_IN_NAMESPACE: &str = "kube-system";
pub const STAND_IN_PREFIX: &str = "restore-";

/// Whether a claim is named like a stand-in.
#[must_use]
pub fn is_stand_in(namespace: &str, name: &str) -> bool {
    namespace == STAND_IN_NAMESPACE && name.starts_with(STAND_IN_PREFIX)
}

/// Annotation of a volume: the provisioner that created it and will delete it.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";

/// Annotation of a volume of [`LOCAL_VOLUMES`] or its class: with `false` its data is deleted with its claim, at once.
pub const KEEP_DELETED: &str = "volumes.quilt.sh/keep-deleted";

/// Annotation of a volume: the last epoch in which a controller checked whether the restored state would delete the
/// volume.
///
/// An *epoch* is the period from one restore of the control plane from a backup to the next. Only volumes that predate
/// a restore have this annotation.
pub const REVIEWED_IN_EPOCH: &str = "volumes.quilt.sh/reviewed-in-epoch";

/// Whether a volume comes from a restored backup, has not been checked since, and so must not be deleted yet: the
/// backup may show the volume as due for deletion although a user undid that deletion later. `epoch` is the revision at
/// which the current epoch began.
#[must_use]
pub fn awaits_review(volume: &Value, create_revision: u64, epoch: u64) -> bool {
    create_revision < epoch && annotation(volume, REVIEWED_IN_EPOCH).and_then(|text| text.parse().ok()) != Some(epoch)
}

/// Makes a volume refer to the directory `handle` on `node`. `host` is the hostname label of that node.
pub fn place_directory(volume: &mut Value, handle: &str, node: &str, host: &str) {
    let source = json!({"driver": LOCAL_VOLUMES, "volumeHandle": handle, "volumeAttributes": {"node": node}});
    let on_node = json!({"key": HOSTNAME, "operator": "In", "values": [host]});
    let affinity = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}});

    field::set(volume, &["metadata", "annotations", PROVISIONED_BY], LOCAL_VOLUMES);
    field::set(volume, &["spec", "csi"], source);
    field::set(volume, &["spec", "nodeAffinity"], affinity);
    field::set(volume, &["spec", "volumeMode"], "Filesystem");
}

/// Annotation of a claim of [`LOCAL_VOLUMES`]: the approximate disk space that its files take.
pub const USED: &str = "volumes.quilt.sh/used";

/// Condition of a claim: its resizer has expanded the volume, and a node has to do the rest.
pub const RESIZE_PENDING: &str = "FileSystemResizePending";

/// The PersistentVolume of a bound claim, as a node mounts it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BoundVolume {
    pub name: String,
    pub location: Location,
    /// The mount options, including `ro` if the volume is read-only.
    pub mount_options: Vec<String>,
    /// Whether the volume is a block device without a file system.
    pub is_block: bool,
    /// The size to which the node has to expand the volume. It is set only while the claim has the condition
    /// [`RESIZE_PENDING`].
    pub expands_to: Option<i64>,
}

/// Where the data of a volume is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    /// In the directory `handle` that the agent of `node` keeps. `mark` is the value of [`CREATED`].
    Directory { handle: String, node: String, mark: Option<String> },
    /// In a directory of the host that must exist.
    Local { path: String },
    /// At a path of the host. `kind` is `hostPath.type`, which says what must exist there or is to be created.
    HostPath { path: String, kind: String },
    /// In an export of an NFS server.
    Nfs { server: String, path: String },
    /// Wherever its CSI driver keeps it.
    Csi,
    /// Somewhere that an agent cannot reach.
    Unsupported,
}

impl BoundVolume {
    #[must_use]
    pub fn read(volume: &Value) -> Self {
        let spec = field::get(volume, &["spec"]).unwrap_or(&Value::Null);
        let text = |path: &[&str]| field::text_or_empty(spec, path).to_owned();
        let location = if text(&["csi", "driver"]) == LOCAL_VOLUMES {
            let mark = field::text(volume, &["metadata", "annotations", CREATED]).map(str::to_owned);
            Location::Directory {
                handle: text(&["csi", "volumeHandle"]),
                node: text(&["csi", "volumeAttributes", "node"]),
                mark,
            }
        } else if field::map(spec, &["local"]).is_some() {
            Location::Local { path: text(&["local", "path"]) }
        } else if field::map(spec, &["hostPath"]).is_some() {
            Location::HostPath { path: text(&["hostPath", "path"]), kind: text(&["hostPath", "type"]) }
        } else if field::map(spec, &["nfs"]).is_some() {
            Location::Nfs { server: text(&["nfs", "server"]), path: text(&["nfs", "path"]) }
        } else if field::map(spec, &["csi"]).is_some() {
            Location::Csi
        } else {
            Location::Unsupported
        };

        let is_read_only = ["csi", "nfs"].iter().any(|source| field::flag(spec, &[source, "readOnly"]));
        let options = field::items(spec, &["mountOptions"]).iter().filter_map(Value::as_str);
        let options = options.flat_map(|options| options.split(',')).chain(is_read_only.then_some("ro"));

        let name = field::text_or_empty(volume, &["metadata", "name"]).to_owned();
        let is_block = text(&["volumeMode"]) == "Block";
        Self { name, location, mount_options: options.map(str::to_owned).collect(), is_block, expands_to: None }
    }

    /// Estimates the memory that this value takes.
    pub fn bytes(&self) -> usize {
        let location = match &self.location {
            Location::Directory { handle, node, mark } => {
                handle.len() + node.len() + mark.as_ref().map_or(0, String::len)
            }
            Location::Local { path } | Location::HostPath { path, .. } => path.len(),
            Location::Nfs { server, path } => server.len() + path.len(),
            Location::Csi | Location::Unsupported => 0,
        };

        self.name.len()
            + location
            + self.mount_options.iter().map(|option| size_of::<String>() + option.len()).sum::<usize>()
    }
}
