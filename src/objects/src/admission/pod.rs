//! Gives a new Pod what it gets from its cluster: its service account, its priority, and tolerations of unavailable
//! nodes.
//!
//! `Rules` numbers the successive sets of defaults and validation rules. A level applies once every replica of the
//! control plane supports it.

use quilt_values::field_error::{FieldError, Path};
use quilt_values::node_rules::copy_topology_labels;
use quilt_values::status::Status;
use quilt_values::well_known::MIRROR;
use quilt_values::{field, names};
use serde_json::Value;

use super::chain::{Author, Host, Part, Request};
use super::priority::{self, Class};
use super::{Resource, mountable_secrets};
use crate::kinds::Kind;
use crate::rules::hooks::{default_tolerations, join_service_account};
use crate::rules::system_objects::SERVICE_ACCOUNT;
use crate::rules::validate::Rules;

/// Completes a new Pod. For an existing Pod it only checks the Secrets of ephemeral containers, and for other kinds it
/// does nothing.
pub(super) fn complete<H: Host>(host: &H, request: &Request<'_>, pod: &mut Value) -> Result<(), H::Error> {
    if !Resource::from(request.kind).is("pods") {
        return Ok(());
    }

    let settings = request.settings;
    let check_secrets = |account: Option<&Value>, pod: &Value| {
        if settings.rules < Rules::LEVEL_3 {
            return Ok(());
        }
        let refusal =
            account.and_then(|account| mountable_secrets::check(account, &pod["spec"], request.old.is_none()));
        refusal.map_or(Ok(()), |why| Err(request.forbid(pod, &why)))
    };

    if request.old.is_some() {
        if request.part == Part::EphemeralContainers {
            let name = field::text_or_empty(pod, &["spec", "serviceAccountName"]);
            let account = host.get(Resource::new("", "serviceaccounts"), request.namespace, name)?;
            check_secrets(account.as_ref().map(|account| &account.value), pod)?;
        }
        return Ok(());
    }

    let account = service_account(host, request, pod)?;
    check_secrets(account.as_ref(), pod)?;

    let node = field::text_or_empty(pod, &["spec", "nodeName"]);
    if matches!(request.author, Author::Client { .. })
        && !node.is_empty()
        && let Some(node) = host.get(Resource::new("", "nodes"), "", node)?
    {
        copy_topology_labels(pod, |label| field::text(&node.value, &["metadata", "labels", label]));
    }

    if settings.pod_checks {
        let find = |name: &str| {
            let Some(class) = host.get(Resource::new("scheduling.k8s.io", "priorityclasses"), "", name)? else {
                return Ok::<_, H::Error>(None);
            };
            let corrupt = |error| Status::internal(&format!("the stored PriorityClass {name} is corrupt: {error}"));
            Ok(Some(Class::read(name, &class.value).map_err(corrupt)?))
        };
        let default = || Ok(priority::default_of(host.default_classes()?.into_iter()));
        priority::set(pod, find, default)?.map_err(|why| request.forbid(pod, &why))?;
    }

    // A mirror Pod gets no service account token. It only shows a static Pod, which a kubelet runs from its own file,
    // and may not refer to other objects.
    let is_mirror = field::get(pod, &["metadata", "annotations", MIRROR]).is_some();
    let suffix = names::suffix_of(field::text_or_empty(pod, &["metadata", "uid"]));
    if let Some(spec) = field::get_mut(pod, &["spec"]) {
        if let Some(secs) = settings.toleration_secs {
            default_tolerations(spec, secs);
        }
        if settings.service_account_tokens && !is_mirror {
            join_service_account(spec, account.as_ref(), &suffix);
        }
    }

    Ok(())
}

/// Reads the Pod's service account. Refuses the Pod if the account is missing and the settings require it.
///
/// The default account is never required: a controller creates it, maybe later than the first Pod.
fn service_account<H: Host>(host: &H, request: &Request<'_>, pod: &Value) -> Result<Option<Value>, H::Error> {
    let namespace = request.namespace;
    let name = field::text_or_empty(pod, &["spec", "serviceAccountName"]);
    let account = host.get(Resource::new("", "serviceaccounts"), namespace, name)?;
    let is_checked = request.settings.pod_checks && request.settings.service_account_tokens;
    if account.is_some() || name.is_empty() || name == SERVICE_ACCOUNT || !is_checked {
        return Ok(account.map(|account| account.value));
    }

    let why = format!("error looking up service account {namespace}/{name}: serviceaccount \"{name}\" not found");
    Err(request.forbid(pod, &why).into())
}

/// Returns an error if a new Pod has ephemeral containers, which only a running Pod can get.
pub(super) fn validate_new(kind: &Kind, pod: &Value) -> Option<FieldError> {
    (Resource::from(kind).is("pods") && !field::items(pod, &["spec", "ephemeralContainers"]).is_empty())
        .then(|| FieldError::forbidden(&Path::new("spec").child("ephemeralContainers"), "cannot be set on create"))
}
