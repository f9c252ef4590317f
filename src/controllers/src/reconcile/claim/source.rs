//! [`Source`]: the data with which the volume of a new PersistentVolumeClaim is filled, which is another claim's or a
//! backup's. This applies to the built-in provisioner, whose volumes are directories on a node.
//!
//! A *plan* is the writes of one reconcile, which are committed as one transaction.

use quilt_objects::rules::validate::Rules;
use quilt_values::stored::StoredObject;
use quilt_values::volumes::{self, BoundVolume, Location, RESTORE_SUFFIX};
use quilt_values::well_known::LOCAL_VOLUMES;
use serde_json::{Value, json};

use super::REQUEST;
use crate::plan::Plan;
use crate::view::{LoadError, View};

pub(super) enum Source {
    /// The directory of another claim, which is copied. `handle` is the `volumeHandle` that names the directory on
    /// `node`. `original` has the name of the other claim's volume, and that claim's uid.
    Clone { handle: String, node: String, original: [String; 2] },
    /// The ConfigMap that names the backup to restore. The backup is not named in the claim itself, because the claim
    /// may be created by a StatefulSet instead of the user.
    Backup(StoredObject),
}

impl Source {
    pub(super) fn node(&self) -> Option<&str> {
        if let Self::Clone { node, .. } = self { Some(node) } else { None }
    }

    /// Returns the description of the source for `quiltd agent`, which fills the directory on its node.
    ///
    /// A backup is restored only once, so the plan that creates the volume also deletes the ConfigMap that names the
    /// backup.
    pub(super) fn consume(&self, plan: &mut Plan) -> Value {
        match self {
            Self::Clone { handle, original, .. } => json!({"volume": handle, "original": original}),
            Self::Backup(order) => {
                plan.delete(&order.key, order.revision);
                let field = |name| Some((name, order.value["data"][name].as_str()?));
                Value::from_iter(["claim", "backup", "cluster", "grant"].into_iter().filter_map(field))
            }
        }
    }
}

/// Finds the data source of a claim, if it has one. The inner error says why the claim has to wait.
pub(super) fn find(view: &View<'_>, claim: &StoredObject) -> Result<Result<Option<Source>, String>, LoadError> {
    let load = |resource, namespace, name: &str| {
        if name.is_empty() {
            return Ok(None);
        }
        view.cluster.key("", resource, namespace, name).map_or(Ok(None), |key| view.load(&key))
    };

    let order = load("configmaps", claim.namespace(), &format!("{}{RESTORE_SUFFIX}", claim.name()))?;
    let named =
        ["dataSource", "dataSourceRef"].map(|field| &claim.value["spec"][field]).into_iter().find(|it| it.is_object());
    if view.settings.rules < Rules::LEVEL_3 && (order.is_some() || named.is_some()) {
        return Ok(Err("a data source needs feature level 3: finish the upgrade".to_owned()));
    }

    if let Some(order) = order {
        if let Some(key) = ["claim", "backup"].into_iter().find(|key| order.text(&["data", key]).is_empty()) {
            return Ok(Err(format!("ConfigMap \"{}\" lacks the key {key}", order.name())));
        }
        return Ok(Ok(Some(Source::Backup(order))));
    }

    let Some(named) = named else { return Ok(Ok(None)) };
    let [group, kind, name] = ["apiGroup", "kind", "name"].map(|field| named[field].as_str().unwrap_or_default());
    if (group, kind) != ("", "PersistentVolumeClaim") {
        return Ok(Err(format!("a {kind} is not supported as a data source, only a PersistentVolumeClaim")));
    }

    let refuse = |why: &str| Ok(Err(format!("the data source \"{name}\" {why}")));
    let Some(original) = load("persistentvolumeclaims", claim.namespace(), name)? else {
        return refuse("does not exist");
    };

    // Check that the volume is bound to the original claim, because a claim can name any volume, also one with the data
    // of another namespace.
    let volume = load("persistentvolumes", "", original.text(&["spec", "volumeName"]))?;
    let Some(volume) = volume.filter(|volume| volume.text(&["spec", "claimRef", "uid"]) == original.uid()) else {
        return refuse("is not bound");
    };

    match BoundVolume::read(&volume.value).location {
        _ if original.is_terminating() => refuse("is being deleted"),
        _ if volumes::bytes(&claim.value, &REQUEST) < volumes::bytes(&original.value, &REQUEST) => {
            refuse("is larger than this claim")
        }
        Location::Directory { node, .. } if view.cluster.node(&node).is_none() => refuse("has lost its node"),
        Location::Directory { handle, node, .. } => {
            let original = [volume.name(), original.uid()].map(str::to_owned);
            Ok(Ok(Some(Source::Clone { handle, node, original })))
        }
        _ => refuse(&format!("is no volume of {LOCAL_VOLUMES}")),
    }
}
