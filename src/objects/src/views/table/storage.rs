//! The columns that `kubectl get` shows for volumes, claims, storage classes and CSI drivers.

use quilt_values::field;
use serde_json::Value;

use super::{AGE, Cell, NAME, Printer, age, cell, cell_or, column, integer, joined, name, text, wide};

/// The access modes in their short form.
fn access_modes(object: &Value, path: &[&str]) -> Value {
    let mut words: Vec<&str> = Vec::new();
    for (mode, short) in
        [("ReadWriteOnce", "RWO"), ("ReadOnlyMany", "ROX"), ("ReadWriteMany", "RWX"), ("ReadWriteOncePod", "RWOP")]
    {
        if field::items(object, path).iter().any(|one| one.as_str() == Some(mode)) {
            words.push(short);
        }
    }
    words.join(",").into()
}

/// The annotation that older objects have instead of `spec.storageClassName`.
const OLD_CLASS: &str = "volume.beta.kubernetes.io/storage-class";

fn storage_class(object: &Value) -> Value {
    let old = field::text(object, &["metadata", "annotations", OLD_CLASS]);
    old.unwrap_or_else(|| field::text_or_empty(object, &["spec", "storageClassName"])).into()
}

fn terminating_or<'a>(object: &'a Value, phase: &'a str) -> &'a str {
    if field::get(object, &["metadata", "deletionTimestamp"]).is_some() { "Terminating" } else { phase }
}

pub(crate) static PERSISTENT_VOLUMES: Printer = Printer {
    reads: "metadata.annotations spec status",
    columns: &[
        NAME,
        text("Capacity", "Size."),
        text("Access Modes", "How it may be mounted."),
        text("Reclaim Policy", "What happens to it when it is released."),
        text("Status", "Whether it is free or bound."),
        text("Claim", "Claim it is bound to."),
        text("StorageClass", "Class it belongs to."),
        text("VolumeAttributesClass", "Attributes it has."),
        text("Reason", "Why it is in this state."),
        AGE,
        wide("VolumeMode", "File system or block device."),
    ],
    cells: |object, now| {
        let claim = field::get(object, &["spec", "claimRef"]).map_or_else(String::new, |claim| {
            format!("{}/{}", field::text_or_empty(claim, &["namespace"]), field::text_or_empty(claim, &["name"]))
        });

        vec![
            name(object),
            cell(object, &["spec", "capacity", "storage"]),
            access_modes(object, &["spec", "accessModes"]),
            cell(object, &["spec", "persistentVolumeReclaimPolicy"]),
            terminating_or(object, field::text_or_empty(object, &["status", "phase"])).into(),
            claim.into(),
            storage_class(object),
            cell_or(object, &["spec", "volumeAttributesClassName"], "<unset>"),
            cell(object, &["status", "reason"]),
            age(object, now),
            cell_or(object, &["spec", "volumeMode"], "<unset>"),
        ]
    },
};

pub(crate) static PERSISTENT_VOLUME_CLAIMS: Printer = Printer {
    reads: "metadata.annotations spec status",
    columns: &[
        NAME,
        text("Status", "Whether it is bound."),
        text("Volume", "Volume it is bound to."),
        text("Capacity", "Size of that volume."),
        text("Access Modes", "How it may be mounted."),
        text("StorageClass", "Class it asks for."),
        text("VolumeAttributesClass", "Attributes it asks for."),
        AGE,
        wide("VolumeMode", "File system or block device."),
    ],
    cells: |object, now| {
        let bound = !field::text_or_empty(object, &["spec", "volumeName"]).is_empty();
        let (capacity, modes) = if bound {
            (cell(object, &["status", "capacity", "storage"]), access_modes(object, &["status", "accessModes"]))
        } else {
            ("".into(), "".into())
        };

        vec![
            name(object),
            terminating_or(object, field::text_or_empty(object, &["status", "phase"])).into(),
            cell(object, &["spec", "volumeName"]),
            capacity,
            modes,
            storage_class(object),
            cell_or(object, &["spec", "volumeAttributesClassName"], "<unset>"),
            age(object, now),
            cell_or(object, &["spec", "volumeMode"], "<unset>"),
        ]
    },
};

pub(crate) static STORAGE_CLASSES: Printer = Printer {
    reads: "metadata.annotations provisioner reclaimPolicy volumeBindingMode allowVolumeExpansion",
    columns: &[
        NAME,
        text("Provisioner", "Provisioner of its volumes."),
        text("ReclaimPolicy", "What happens to released volumes."),
        text("VolumeBindingMode", "When volumes are bound."),
        text("AllowVolumeExpansion", "Whether volumes can be expanded."),
        AGE,
    ],
    cells: |object, now| {
        let annotations =
            ["storageclass.kubernetes.io/is-default-class", "storageclass.beta.kubernetes.io/is-default-class"];
        let is_default =
            annotations.iter().any(|key| field::text(object, &["metadata", "annotations", key]) == Some("true"));
        let plain = field::text_or_empty(object, &["metadata", "name"]);

        vec![
            if is_default { format!("{plain} (default)").into() } else { plain.into() },
            cell(object, &["provisioner"]),
            cell_or(object, &["reclaimPolicy"], "Delete"),
            cell_or(object, &["volumeBindingMode"], "Immediate"),
            field::flag(object, &["allowVolumeExpansion"]).into(),
            age(object, now),
        ]
    },
};

pub(crate) static CSI_DRIVERS: Printer = Printer {
    reads: "spec",
    columns: &[
        NAME,
        column("AttachRequired", Cell::Flag, "Whether volumes are attached before they are mounted."),
        column("PodInfoOnMount", Cell::Flag, "Whether the driver receives information about the pod."),
        column("StorageCapacity", Cell::Flag, "Whether the driver reports capacity."),
        text("TokenRequests", "Audiences of the tokens for the driver."),
        column("RequiresRepublish", Cell::Flag, "Whether mounts are refreshed."),
        text("Modes", "Lifecycle modes of its volumes."),
        AGE,
    ],
    cells: |object, now| {
        let flag = |field: &str| Value::from(field::flag(object, &["spec", field]));
        let tokens = field::items(object, &["spec", "tokenRequests"]);
        let tokens: Vec<&str> = tokens.iter().filter_map(|token| field::text(token, &["audience"])).collect();
        let tokens = if tokens.is_empty() { "<unset>".to_owned() } else { tokens.join(",") };
        let modes = field::items(object, &["spec", "volumeLifecycleModes"]).iter().filter_map(Value::as_str);

        vec![
            name(object),
            flag("attachRequired"),
            flag("podInfoOnMount"),
            flag("storageCapacity"),
            tokens.into(),
            flag("requiresRepublish"),
            joined(modes).into(),
            age(object, now),
        ]
    },
};

pub(crate) static CSI_NODES: Printer = Printer {
    reads: "spec.drivers",
    columns: &[NAME, integer("Drivers", "Number of drivers on the node."), AGE],
    cells: |object, now| vec![name(object), field::items(object, &["spec", "drivers"]).len().into(), age(object, now)],
};

pub(crate) static VOLUME_ATTACHMENTS: Printer = Printer {
    reads: "spec status.attached",
    columns: &[
        NAME,
        column("Attacher", Cell::Name, "Driver that attaches."),
        text("PV", "Volume."),
        text("Node", "Node it is attached to."),
        column("Attached", Cell::Flag, "Whether it is attached."),
        AGE,
    ],
    cells: |object, now| {
        vec![
            name(object),
            cell(object, &["spec", "attacher"]),
            cell(object, &["spec", "source", "persistentVolumeName"]),
            cell(object, &["spec", "nodeName"]),
            field::flag(object, &["status", "attached"]).into(),
            age(object, now),
        ]
    },
};
