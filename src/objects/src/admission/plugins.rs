//! The smaller default admission plugins of Kubernetes: default classes, finalizers that protect storage, the expansion
//! of claims, runtime classes, and the taint of a new node.
//!
//! A *claim* is a PersistentVolumeClaim. `Rules` numbers the successive sets of defaults and validation rules, and
//! these plugins run from `Rules::LEVEL_2` on.

use std::collections::HashSet;

use quilt_values::amounts::Amounts;
use quilt_values::field;
use quilt_values::volumes::{self, ATTRIBUTES_PROTECTION, CLAIM_PROTECTION, VOLUME_PROTECTION};
use quilt_values::well_known::{AGENT, TAINT_NOT_READY};
use serde_json::{Value, json};

use super::Resource;
use super::chain::{Host, Part, Request};
use crate::rules::validate::Rules;

const STORAGE_CLASSES: Resource<'_> = Resource::new("storage.k8s.io", "storageclasses");

pub(super) fn mutate<H: Host>(host: &H, request: &Request<'_>, object: &mut Value) -> Result<(), H::Error> {
    if request.settings.rules < Rules::LEVEL_2 {
        return Ok(());
    }

    let Resource { group, plural } = request.kind.into();
    match (group, plural, request.old) {
        ("", "pods", None) => join_runtime_class(host, object)?.map_err(|why| request.forbid(object, &why))?,
        ("", "nodes", None) => taint_new_node(object),
        ("", "persistentvolumeclaims", None) => {
            if volumes::class_name(object).is_none()
                && let Some(class) = volumes::default_class(host.list(STORAGE_CLASSES, "")?)
            {
                field::set(object, &["spec", "storageClassName"], class.name());
            }
            add_once(object, &["metadata", "finalizers"], CLAIM_PROTECTION.into());
            complete_data_sources(object, false);
        }
        ("", "persistentvolumeclaims", Some(old)) if request.part == Part::Main => {
            complete_data_sources(object, field::get(old, &["spec", "dataSource"]).is_some());
        }
        ("", "persistentvolumes", old) => {
            if old.is_none() {
                add_once(object, &["metadata", "finalizers"], VOLUME_PROTECTION.into());
            }
            set_phase_time(request, object);
        }
        ("storage.k8s.io", "volumeattributesclasses", None) => {
            add_once(object, &["metadata", "finalizers"], ATTRIBUTES_PROTECTION.into());
        }
        ("networking.k8s.io", "ingresses", None) => set_ingress_class(host, object)?,
        _ => {}
    }
    Ok(())
}

/// Refuses a larger size for a claim whose class cannot expand volumes.
pub(super) fn check<H: Host>(host: &H, request: &Request<'_>, claim: &Value) -> Result<(), H::Error> {
    let is_checked =
        request.settings.rules >= Rules::LEVEL_2 && Resource::from(request.kind).is("persistentvolumeclaims");
    let size = |claim: &Value| volumes::bytes(claim, &["spec", "resources", "requests", "storage"]);
    let Some(old) = request.old else { return Ok(()) };
    let is_checked_growth = is_checked && size(claim) > size(old);
    if !is_checked_growth {
        return Ok(());
    }

    let name = volumes::class_name(claim).filter(|name| !name.is_empty() && Some(*name) == volumes::class_name(old));
    let class = name.map(|name| host.get(STORAGE_CLASSES, "", name)).transpose()?.flatten();
    if class.is_some_and(|class| field::flag(&class.value, &["allowVolumeExpansion"])) {
        return Ok(());
    }

    let why = "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must \
               support resize";
    Err(request.forbid(claim, why).into())
}

/// Completes a claim's `dataSource` and `dataSourceRef`. This is a mutation and not a default, so that no field manager
/// owns the added field.
fn complete_data_sources(claim: &mut Value, had_source: bool) {
    if let Some(spec) = field::get_mut(claim, &["spec"]) {
        volumes::complete_data_sources(spec, had_source);
    }
}

fn add_once(object: &mut Value, list: &[&str], item: Value) {
    if !field::items(object, list).contains(&item) {
        field::push(object, list, item);
    }
}

/// Taints a new node as not ready, so that it gets no Pod before its conditions have been evaluated.
///
/// A node that is run by Quilt's own agent instead of a kubelet is skipped: the agent's registration sets its taints.
fn taint_new_node(node: &mut Value) {
    let is_not_ready = |taint: &Value| {
        field::text(taint, &["key"]) == Some(TAINT_NOT_READY) && field::text(taint, &["effect"]) == Some("NoSchedule")
    };
    let is_of_agent = field::get(node, &["metadata", "labels", AGENT]).is_some();
    if !is_of_agent && !field::items(node, &["spec", "taints"]).iter().any(is_not_ready) {
        field::push(node, &["spec", "taints"], json!({"key": TAINT_NOT_READY, "effect": "NoSchedule"}));
    }
}

/// Sets a volume's `lastPhaseTransitionTime` if its phase changes. A time that the client has changed is kept.
fn set_phase_time(request: &Request<'_>, volume: &mut Value) {
    const TIME: [&str; 2] = ["status", "lastPhaseTransitionTime"];
    const PHASE: [&str; 2] = ["status", "phase"];
    let old = request.old.unwrap_or(&Value::Null);
    let time = field::get(volume, &TIME);
    if time.is_some() && time != field::get(old, &TIME) {
        return;
    }

    if field::get(volume, &PHASE) == field::get(old, &PHASE) {
        field::keep(volume, old, &TIME);
    } else {
        field::set(volume, &TIME, request.now.rfc3339());
    }
}

fn set_ingress_class<H: Host>(host: &H, ingress: &mut Value) -> Result<(), H::Error> {
    const CLASS: [&str; 2] = ["spec", "ingressClassName"];
    let annotation = field::get(ingress, &["metadata", "annotations", "kubernetes.io/ingress.class"]);
    if annotation.is_none() && field::get(ingress, &CLASS).is_none() {
        let classes = host.list(Resource::new("networking.k8s.io", "ingressclasses"), "")?;
        if let Some(class) = volumes::newest_marked(classes, &["ingressclass.kubernetes.io/is-default-class"]) {
            field::set(ingress, &CLASS, class.name());
        }
    }
    Ok(())
}

/// Gives a Pod the overhead, node selector and tolerations of its RuntimeClass. The inner error is why the Pod is
/// refused.
fn join_runtime_class<H: Host>(host: &H, pod: &mut Value) -> Result<Result<(), String>, H::Error> {
    const OVERHEAD: [&str; 2] = ["spec", "overhead"];
    const FIXED: [&str; 2] = ["overhead", "podFixed"];
    let class = match field::text(pod, &["spec", "runtimeClassName"]).filter(|name| !name.is_empty()) {
        None => Value::Null,
        Some(name) => match host.get(Resource::new("node.k8s.io", "runtimeclasses"), "", name)? {
            Some(class) => class.value,
            None => return Ok(Err(format!("pod rejected: RuntimeClass {name:?} not found"))),
        },
    };

    let sent = Amounts::read(pod, &OVERHEAD);
    if !sent.is_empty() && sent != Amounts::read(&class, &FIXED) {
        return Ok(Err(if class.get("overhead").is_some() {
            "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead".into()
        } else {
            "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead".into()
        }));
    }
    if let Some(fixed) = field::get(&class, &FIXED) {
        field::set(pod, &OVERHEAD, fixed.clone());
    }

    for (key, value) in field::map(&class, &["scheduling", "nodeSelector"]).into_iter().flatten() {
        let value = value.as_str().unwrap_or_default();
        if let Some(own) = field::text(pod, &["spec", "nodeSelector", key]).filter(|own| *own != value) {
            let wanted = format!("runtimeClass.scheduling.nodeSelector[{key}] = {value}");
            return Ok(Err(format!("conflict: {wanted}; pod.spec.nodeSelector[{key}] = {own}")));
        }
        field::set(pod, &["spec", "nodeSelector", key], value);
    }

    let mut known: HashSet<&Value> = field::items(pod, &["spec", "tolerations"]).iter().collect();
    let tolerations = field::items(&class, &["scheduling", "tolerations"]).iter();
    let missing: Vec<Value> = tolerations.filter(|toleration| known.insert(toleration)).cloned().collect();
    for toleration in missing {
        field::push(pod, &["spec", "tolerations"], toleration);
    }

    Ok(Ok(()))
}
