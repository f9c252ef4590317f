//! Dynamic admission: the admission webhooks and CEL policies of a cluster, compiled into a [`Configuration`], and how
//! each decides on a request.
//! Calling webhooks and reading parameters is up to the [reviewer](super::review::Reviewer).

mod conditions;
mod matching;
mod policy;
mod request;
mod webhook;

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;

pub use self::conditions::Authorize;
pub use self::matching::Criteria;
pub use self::policy::{Binding, Parameters, Policy};
pub use self::request::{AdmissionRequest, Author};
pub use self::webhook::{Failure, Webhook};
use quilt_values::field;

use super::review::{Action, Phase};

/// The API group of webhook configurations, policies and bindings.
pub const GROUP: &str = "admissionregistration.k8s.io";

/// What webhooks and policies say about a request, besides their verdict.
#[derive(Debug, Default)]
pub struct Remarks {
    /// The webhooks and policies that have changed the object.
    pub mutators: Vec<String>,
    pub warnings: Vec<String>,
    /// Annotations for the audit log. A key may have several values.
    pub annotations: Vec<(String, String)>,
}

impl Remarks {
    const COUNT_MAX: usize = 256;
    const WARNING_BYTES_MAX: usize = 8 << 10;

    /// Adds a warning, up to a limit: a policy repeats its warnings for each of its bindings and parameters.
    fn warn(&mut self, warning: std::fmt::Arguments<'_>) {
        if self.warnings.len() < Self::COUNT_MAX {
            self.warnings.push(quilt_values::shorten::shortened(&warning, Self::WARNING_BYTES_MAX));
        }
    }

    fn annotate(&mut self, key: String, value: String) {
        if self.annotations.len() < Self::COUNT_MAX {
            self.annotations.push((key, value));
        }
    }
}

/// The compiled objects of [`GROUP`] in one cluster.
#[derive(Clone, Debug, Default)]
pub struct Configuration {
    mutating: Stage,
    validating: Stage,
}

/// The webhooks, policies and bindings of one phase, by the name of their object.
#[derive(Clone, Debug, Default)]
struct Stage {
    webhooks: BTreeMap<String, Arc<[Webhook]>>,
    policies: BTreeMap<String, Arc<Policy>>,
    bindings: BTreeMap<String, Arc<Binding>>,
}

impl Configuration {
    /// Adds, replaces or removes the object `name` of the resource `plural`.
    pub fn put(&mut self, plural: &str, name: &str, object: Option<&Value>) {
        let (phase, stage, resource) = match (plural.strip_prefix("mutating"), plural.strip_prefix("validating")) {
            (Some(resource), _) => (Phase::Mutate, &mut self.mutating, resource),
            (_, Some(resource)) => (Phase::Check, &mut self.validating, resource),
            _ => return,
        };

        let webhooks = |object: &Value| -> Arc<[Webhook]> {
            field::items(object, &["webhooks"]).iter().map(|webhook| Webhook::read(phase, name, webhook)).collect()
        };
        match resource {
            "webhookconfigurations" => replace(&mut stage.webhooks, name, object.map(webhooks)),
            "admissionpolicies" => {
                replace(&mut stage.policies, name, object.map(|object| Arc::new(Policy::read(phase, object))));
            }
            "admissionpolicybindings" => {
                replace(&mut stage.bindings, name, object.map(|object| Arc::new(Binding::read(object))));
            }
            _ => {}
        }
    }

    /// Whether there is no webhook and no binding, so that no request can match.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        [&self.mutating, &self.validating].iter().all(|stage| stage.webhooks.is_empty() && stage.bindings.is_empty())
    }

    /// Whether the rules of a webhook, or of a policy that has a binding, may match requests for `action`.
    #[must_use]
    pub fn may_match(&self, phase: Phase, action: Action<'_>) -> bool {
        self.webhooks(phase, action).next().is_some() || self.bound(phase, action).next().is_some()
    }

    /// Returns the webhooks that may match, in the order of their calls, each with its position among all webhooks. No
    /// webhook sees the objects of [`GROUP`], so that a broken webhook can always be repaired.
    pub fn webhooks<'a>(&'a self, phase: Phase, action: Action<'a>) -> impl Iterator<Item = (usize, &'a Webhook)> {
        let all = self.stage(phase).webhooks.values().flat_map(|webhooks| webhooks.iter()).enumerate();
        all.filter(move |(_, webhook)| action.kind.group != GROUP && webhook.criteria.may_match(action))
    }

    /// Returns the policies that may match, once for each of their bindings, in the order of their names.
    #[must_use]
    pub fn policies<'a>(&'a self, phase: Phase, action: Action<'a>) -> Vec<(&'a Policy, &'a Binding)> {
        let mut bound: Vec<_> = self.bound(phase, action).collect();
        bound.sort_by(|(a, _), (b, _)| a.name.cmp(&b.name));
        bound
    }

    /// Iterates over the bound policies that may match. Policies and bindings themselves are exempt from all policies.
    fn bound<'a>(&'a self, phase: Phase, action: Action<'a>) -> impl Iterator<Item = (&'a Policy, &'a Binding)> {
        let is_exempt = action.kind.group == GROUP && action.kind.plural.contains("admissionpolic");
        let stage = self.stage(phase);

        let all = stage.bindings.values().filter_map(move |one| Some((&**stage.policies.get(&one.policy)?, &**one)));
        all.filter(move |(policy, binding)| {
            !is_exempt && policy.criteria.may_match(action) && binding.criteria.may_match(action)
        })
    }

    const fn stage(&self, phase: Phase) -> &Stage {
        match phase {
            Phase::Mutate => &self.mutating,
            Phase::Check => &self.validating,
        }
    }
}

fn replace<T>(map: &mut BTreeMap<String, T>, name: &str, value: Option<T>) {
    match value {
        Some(value) => map.insert(name.to_owned(), value),
        None => map.remove(name),
    };
}

/// Returns the strings in the list `field`.
fn texts(object: &Value, field: &str) -> Vec<String> {
    field::items(object, &[field]).iter().filter_map(Value::as_str).map(str::to_owned).collect()
}

/// Whether an error of this webhook or policy refuses the request.
fn fails_closed(spec: &Value) -> bool {
    field::text(spec, &["failurePolicy"]) != Some("Ignore")
}

/// Whether this webhook or policy runs once more if a later one changes the object.
fn is_reinvoked(spec: &Value) -> bool {
    field::text(spec, &["reinvocationPolicy"]) == Some("IfNeeded")
}

#[cfg(test)]
mod tests;
