//! Makes a control plane that serves [only the API](ApiOnly), without controllers, behave like a plain kube-apiserver.
//!
//! The control plane then starts with the same objects as kube-apiserver, and admission follows kube-apiserver's flags
//! and its list of enabled plugins.

use std::time::Duration;

use quilt_objects::admission::Settings;
use quilt_objects::rules::system_objects::{SERVICE_ACCOUNT, cluster_objects};
use quilt_proto::{ClusterId, Key, Op};
use quilt_raft::{Replica, View};
use quilt_values::field;
use quilt_values::field_error::{FieldError, Path};
use serde_json::Value;
use tokio::time::Instant;

use crate::access::authn::Digest;
use crate::access::authn::secret::fresh_id;
use crate::access::limits;
use crate::http::problem::Problem;
use crate::http::query::DryRun;
pub use crate::store::api_only::ApiOnly;
use crate::store::commit::{WritePlan, plan_and_commit};
use crate::store::{CONFIG_MAPS, SERVICE_ACCOUNTS, directory};
use crate::write::bootstrap::{self, BootstrapError, ControlPlane, NAMESPACE_NAMES};
use crate::write::{ObjectWrite, kubeadm};

/// How long Pods tolerate an unavailable node by default in Kubernetes.
const TOLERATION_SECS: u64 = 300;
const ACCOUNT_FIELDS: [[&str; 2]; 2] = [["spec", "serviceAccountName"], ["spec", "serviceAccount"]];
/// The paths at which built-in kinds have the spec of a Pod.
const POD_SPECS: [&[&str]; 4] = [
    &["spec"],
    &["template", "spec"],
    &["spec", "template", "spec"],
    &["spec", "jobTemplate", "spec", "template", "spec"],
];

/// Creates the built-in cluster, `default`, with only the objects that kube-apiserver creates. The control plane's
/// admin key, the credential of its administrator, is random and is discarded. No request limits apply.
///
/// # Errors
/// See [`BootstrapError`].
pub async fn bootstrap(replica: &Replica, service_cidr: &str, deadline: Duration) -> Result<(), BootstrapError> {
    let first = ControlPlane {
        admin_key: Digest::from_plain(&fresh_id()),
        tenant_key: None,
        pod_cidr: directory::POD_CIDR.into(),
        service_cidr: service_cidr.into(),
        serving_ca_pem: String::new(),
        limits: limits::Settings::default(),
    };
    bootstrap::control_plane(replica, &first, deadline).await?;

    let until = Instant::now() + deadline;
    plan_and_commit(replica, until, DryRun::Off, plan_removal, || BootstrapError::Deadline).await.map(drop)
}

/// Plans the removal of those initial objects that, in Kubernetes, come from controllers, kubeadm or provisioners.
fn plan_removal(view: &View) -> Result<WritePlan<()>, BootstrapError> {
    let id = ClusterId::built_in().0;
    let Some(entry) = directory::find(view, &id)? else { return Ok(WritePlan::Unchanged(())) };

    let accounts = NAMESPACE_NAMES.map(|namespace| SERVICE_ACCOUNTS.key(&id, namespace, SERVICE_ACCOUNT));
    let maps = kubeadm::initial(&entry.cluster, "").map(|((within, name), _)| CONFIG_MAPS.key(&id, within, name));
    let classes = cluster_objects().iter().filter(|object| object.resource == "storageclasses");
    let classes = classes.map(|class| Key::new(&id, class.group, class.resource, "", class.name).ok());

    let ops = accounts.into_iter().chain(maps).chain(classes).flatten().map(|key| Op::delete(&key)).collect();
    Ok(WritePlan::commit(Vec::new(), ops, ()))
}

/// Turns off the steps of admission in `settings` whose plugins are disabled.
pub(super) fn adjust(write: &ObjectWrite<'_>, settings: Settings) -> Settings {
    let Some(flags) = &write.store().api_only else { return settings };
    Settings {
        pod_checks: flags.runs("Priority"),
        service_account_tokens: flags.runs("ServiceAccount"),
        toleration_secs: flags.runs("DefaultTolerationSeconds").then_some(TOLERATION_SECS),
        pod_security_floor: if flags.runs("PodSecurity") { settings.pod_security_floor } else { None },
        ..settings
    }
}

fn is_pod(write: &ObjectWrite<'_>) -> bool {
    write.kind.group.is_empty() && write.kind.plural == "pods"
}

/// Whether the object is a Pod that names no service account and must not get one. In Kubernetes, only the plugin
/// `ServiceAccount` sets the default account.
pub(super) fn stays_without_account(write: &ObjectWrite<'_>, object: &Value) -> bool {
    write.store().api_only.as_ref().is_some_and(|flags| !flags.runs("ServiceAccount"))
        && is_pod(write)
        && ACCOUNT_FIELDS.iter().all(|field| field::text_or_empty(object, field).is_empty())
}

pub(super) fn remove_default_account(pod: &mut Value) {
    for field in ACCOUNT_FIELDS {
        if field::text(pod, &field) == Some(SERVICE_ACCOUNT) {
            field::remove(pod, &field);
        }
    }
}

/// Makes two checks of kube-apiserver that the control plane otherwise omits. Refuses a new Pod whose service account
/// does not exist, even if that is the default account. Refuses privileged containers without `--allow-privileged`.
pub(super) fn check(write: &ObjectWrite<'_>, view: &View, is_new: bool, object: &Value) -> Result<(), Problem> {
    let Some(flags) = &write.store().api_only else { return Ok(()) };
    if write.kind.custom.is_some() {
        return Ok(());
    }

    let namespace = write.namespace;
    let name = field::text_or_empty(object, &["metadata", "name"]);
    let account = field::text_or_empty(object, &["spec", "serviceAccountName"]);
    if is_new
        && is_pod(write)
        && flags.runs("ServiceAccount")
        && SERVICE_ACCOUNTS.get(view, &write.cluster.id, namespace, account)?.is_none()
    {
        let why =
            format!("error looking up service account {namespace}/{account}: serviceaccount \"{account}\" not found");
        return Err(Problem::forbidden(write.kind, name, &why));
    }

    let errors = if flags.allow_privileged { Vec::new() } else { privileged_containers(object) };
    if errors.is_empty() { Ok(()) } else { Err(Problem::invalid(write.kind, name, &errors)) }
}

fn privileged_containers(object: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for at in POD_SPECS {
        let Some(spec) = field::get(object, at) else { continue };
        for list in ["containers", "initContainers", "ephemeralContainers"] {
            for (index, container) in field::items(spec, &[list]).iter().enumerate() {
                if field::flag(container, &["securityContext", "privileged"]) {
                    let field = Path::new(&at.join(".")).child(list).index(index).child("securityContext.privileged");
                    errors.push(FieldError::forbidden(&field, "disallowed by cluster policy"));
                }
            }
        }
    }
    errors
}
