//! The CEL variable `authorizer` of admission policies: a chain of calls describes a request, and `check` asks whether
//! it would be allowed.

use quilt_values::field;
use serde_json::Value;

use super::evaluation::{Evaluation, Outcome};
use super::functions::Call;
use super::meter::Failure;
use super::special::Special;
use super::value::Val;

/// The cost of `check`, as in Kubernetes. The cost limit of one expression allows two checks.
const CHECK_COST: u64 = 350_000;

/// The request that an expression asks the authorizer about.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessCheck {
    /// The namespace and name of the service account to check; `None` for the user whose request is in admission.
    pub service_account: Option<(String, String)>,
    /// The URL path of a request that is not about a resource.
    pub path: Option<String>,
    pub group: String,
    pub resource: String,
    pub subresource: String,
    pub namespace: String,
    pub name: String,
    pub verb: String,
    pub field_selector: String,
    pub label_selector: String,
}

/// The authorizer's answer to an [`AccessCheck`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    pub is_allowed: bool,
    pub reason: String,
    pub error: Option<String>,
}

impl AccessCheck {
    /// Returns a check of the resource that an `AdmissionRequest` is about.
    pub(super) fn from_request(request: &Value) -> Self {
        let text = |path: &[&str]| field::text_or_empty(request, path).to_owned();
        Self {
            group: text(&["resource", "group"]),
            resource: text(&["resource", "resource"]),
            subresource: text(&["subResource"]),
            namespace: text(&["namespace"]),
            name: text(&["name"]),
            ..Self::default()
        }
    }

    pub(super) fn call<'a>(&self, evaluation: &mut Evaluation<'a>, call: Call, arguments: &[Val<'a>]) -> Outcome<'a> {
        let text =
            |number: usize| arguments.get(number).and_then(Val::text).map(str::to_owned).ok_or(Failure::NoOverload);
        evaluation.meter.charge(if call == Call::Check { CHECK_COST } else { 1 })?;

        // Each call copies the fields that the earlier calls have set, and is charged for that memory.
        let account = self.service_account.iter().flat_map(|(namespace, name)| [namespace, name]);
        let others = [
            &self.group,
            &self.resource,
            &self.subresource,
            &self.namespace,
            &self.name,
            &self.field_selector,
            &self.label_selector,
        ];
        let bytes = account.chain(&self.path).chain(others).map(String::len).chain(arguments.iter().map(Val::size));
        evaluation.meter.allocate(size_of::<Self>() + bytes.sum::<usize>())?;

        let mut next = self.clone();
        let first = text(0)?;
        match call {
            Call::ServiceAccount => next.service_account = Some((first, text(1)?)),
            Call::Path if first.trim().is_empty() => return Err(Failure::text("path must not be empty")),
            Call::Resource if first.trim().is_empty() => return Err(Failure::text("resource must not be empty")),
            Call::Path => next.path = Some(first),
            Call::Group => next.group = first,
            Call::Resource => next.resource = first,
            Call::Subresource => next.subresource = first,
            Call::Namespace => next.namespace = first,
            Call::Name => next.name = first,
            Call::FieldSelector => next.field_selector = first,
            Call::LabelSelector => next.label_selector = first,
            Call::Check => {
                next.verb = first;
                let authorize = evaluation.authorize.ok_or(Failure::NoOverload)?;
                return Ok(Special::Decision(authorize(&next)).into());
            }
            _ => return Err(Failure::NoOverload),
        }

        Ok(Special::AccessCheck(Box::new(next)).into())
    }
}

impl Decision {
    pub(super) fn call<'a>(&self, call: Call) -> Outcome<'a> {
        Ok(match call {
            Call::Allowed => Val::Bool(self.is_allowed),
            Call::Errored => Val::Bool(self.error.is_some()),
            Call::Reason => Val::OwnedText(self.reason.as_str().into()),
            Call::Error => Val::OwnedText(self.error.as_deref().unwrap_or_default().into()),
            _ => return Err(Failure::NoOverload),
        })
    }
}
