//! [`admit`]: the admission chain. Every object that a client writes, through the Kubernetes API or the Quilt API, or
//! that a controller creates, passes through it.
//!
//! Its steps run in this order: default, mutate, validate, check, allocate and charge the quotas.
//!
//! The [`Host`] gives the chain access to the cluster's state. The *reviewer* runs the cluster's admission webhooks and
//! policies.
//!
//! The control plane computes (*plans*) a write again if it has to wait for the reviewer, so the chain may run several
//! times for one request.
//!
//! `Rules` numbers the successive sets of defaults and validation rules, and `LEVEL_1` is the oldest. A level applies
//! once every replica of the control plane supports it.

use std::borrow::Cow;

use quilt_shares::allowance;
use quilt_values::field;
use quilt_values::field_error::{FieldError, Path};
use quilt_values::status::Status;
use quilt_values::stored::StoredObject;
use quilt_values::timestamp::Timestamp;
use serde_json::Value;

use super::pod_security::{self, Level, Policy};
use super::priority::Class;
use super::quota::{self, Effect};
use super::review::{Phase, Reviews, Unanswered};
use super::unowned::Unowned;
use super::warning::Topic;
use super::{Resource, limits, plugins, pod, usage};
use crate::apply;
use crate::codec::go_form;
use crate::kinds::Kind;
use crate::rules::hooks;
use crate::rules::validate::{self, Rules};

const CERTIFICATE: [&str; 2] = ["status", "certificate"];

/// Completes `object` and decides whether it may be written. Returns the quotas that are charged for it: the transaction
/// that writes the object has to write them too.
///
/// # Errors
/// The object is refused, the state could not be read, or a reviewer has [not answered yet](Unanswered).
pub fn admit<H: Host>(host: &mut H, request: &Request<'_>, object: &mut Value) -> Result<Vec<StoredObject>, H::Error> {
    // Default.
    allowance::charge().map_err(Status::from)?;
    if request.settings.rules >= Rules::LEVEL_2
        && let Some(warning) = validate::drop_repeated_owners(object)
    {
        host.warn(Topic::Other, warning);
    }

    let is_sent = request.old.is_none() && request.author.is_unchecked(request.part);
    let unowned = if is_sent { Unowned::find(request.kind, object) } else { Unowned::default() };
    let old = set_defaults(request, object)?;
    let old = old.as_ref();
    allowance::charge().map_err(Status::from)?;
    unowned.hide(object, |object| host.record_owners(object));

    // Mutate.
    allowance::charge().map_err(Status::from)?;
    let ranges = limit_ranges(host, request, object)?;
    let mut is_mutated = mutate(host, request, &ranges, object)?;
    if mutate_by_reviewer(host, request, object)? {
        // The reviewer may have added a container, which needs the same built-in mutations as the others.
        mutate(host, request, &ranges, object)?;
        is_mutated = true;
    }

    if request.part == Part::Main {
        (hooks::for_kind(request.kind).finish)(object, old);
    }

    // Validate.
    if is_mutated || request.author.is_unchecked(request.part) {
        let is_client = request.author.is_unchecked(request.part);
        // Apply only the oldest rules to a controller's object, because its template may have been stored before the
        // newer rules existed.
        let rules = if is_client { request.settings.rules } else { Rules::LEVEL_1 };
        let findings = validate(request.kind, request.part, old, object, rules)?;
        if is_client {
            findings.warnings.into_iter().for_each(|warning| host.warn(Topic::Other, warning));
            findings.without_effect.into_iter().for_each(|warning| host.warn(Topic::NoEffect, warning));
        }
    }

    // Check.
    allowance::charge().map_err(Status::from)?;
    let certificate = field::get(object, &CERTIFICATE).cloned();
    host.check(object)?;
    super::resize::check_node(host, request, object)?;
    check_limits(request, &ranges, object)?;
    pod_security::check(host, request, object)?;
    plugins::check(host, request, object)?;
    ask_reviewer(host, Phase::Check, request, &before_signing(object, certificate))?;

    // If the update only adds defaults that the stored object lacks, restore the stored object, so that nothing is
    // written.
    if let (Some(stored), Some(old)) = (request.old, old) {
        apply::keep_times(old, object);
        if object == old && object != stored {
            object.clone_from(stored);
        }
    }

    // Allocate, and charge the quotas.
    match host.allocate(object)? {
        Outcome::Stored => charge_quotas(host, request, object),
        Outcome::Unchanged | Outcome::Removed => Ok(Vec::new()),
    }
}

/// One write of one object.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    pub cluster: &'a str,
    pub kind: &'a Kind,
    /// Empty for cluster-scoped kinds.
    pub namespace: &'a str,
    pub part: Part,
    /// The stored object; `None` for a new one.
    pub old: Option<&'a Value>,
    pub author: Author<'a>,
    pub is_dry_run: bool,
    pub now: Timestamp,
    pub settings: Settings,
    pub reviews: &'a Reviews,
}

impl Request<'_> {
    pub(super) fn forbid(&self, object: &Value, why: &str) -> Status {
        Status::forbidden(self.kind.into(), field::text_or_empty(object, &["metadata", "name"]), why)
    }
}

/// Which part of an object a write may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// Everything but the status.
    Main,
    /// The status, and the metadata that the kind updates with it.
    Status,
    /// Like `Status`, for the subresource `approval`, which holds the conditions that approve or deny a
    /// CertificateSigningRequest.
    Approval,
    /// The subresource of Pods for the containers that users add to a running Pod.
    EphemeralContainers,
    /// The subresource of Pods for the CPU and memory of their containers.
    Resize,
    /// Metadata, spec and status at once. Only the control plane writes all of them together, for example to store what
    /// the agent on a node reports.
    Whole,
    /// The fields that the handler of another subresource has changed. That handler has already validated them.
    Subresource,
}

#[derive(Clone, Copy, Debug)]
pub enum Author<'a> {
    Client {
        user: &'a str,
        groups: &'a [String],
    },
    /// A controller, which makes whole objects, with their status, from templates that were validated when they were
    /// stored.
    Controller,
}

impl Author<'_> {
    /// Whether what this author writes to `part` has not been validated before.
    fn is_unchecked(self, part: Part) -> bool {
        matches!(self, Self::Client { .. }) && part != Part::Subresource
    }
}

/// The settings of admission. The caller derives them from the cluster's stored configuration, and from the features
/// that every replica supports.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// Whether a new Pod gets the priority of its PriorityClass, and is refused if that class is missing.
    ///
    /// Together with `service_account_tokens`, this also refuses a Pod whose service account is missing.
    pub pod_checks: bool,
    /// A new Pod gets a token of its service account.
    pub service_account_tokens: bool,
    /// The seconds for which a new Pod tolerates an unavailable node.
    pub toleration_secs: Option<u64>,
    /// The lowest Pod Security level that is enforced in every namespace. `None` turns Pod Security admission off,
    /// whatever the labels of a namespace say.
    pub pod_security_floor: Option<Level>,
    /// Which defaults and validation apply.
    pub rules: Rules,
}

/// What becomes of an admitted object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Stored,
    /// The object equals the stored one.
    Unchanged,
    /// The object was being deleted, and the update has removed the last obstacle to that, such as a finalizer.
    Removed,
}

/// The caller of the chain. It provides the cluster's state, and the steps that need more than objects.
pub trait Host {
    type Error: From<Status> + From<Unanswered>;

    /// Returns an object of the cluster. `namespace` is empty for cluster-scoped kinds.
    ///
    /// # Errors
    /// The state could not be read.
    fn get(&self, resource: Resource<'_>, namespace: &str, name: &str) -> Result<Option<StoredObject>, Self::Error>;

    /// Returns the objects of a namespace, as the transaction has changed them so far.
    ///
    /// # Errors
    /// The state could not be read.
    fn list(&self, resource: Resource<'_>, namespace: &str) -> Result<Vec<StoredObject>, Self::Error>;

    /// Returns at most `count` objects of a namespace, and their total number.
    ///
    /// # Errors
    /// The state could not be read.
    fn list_first(
        &self,
        resource: Resource<'_>,
        namespace: &str,
        count: usize,
    ) -> Result<(Vec<StoredObject>, usize), Self::Error> {
        let mut objects = self.list(resource, namespace)?;
        let total = objects.len();
        objects.truncate(count);
        Ok((objects, total))
    }

    /// Returns the Pod Security policy that the labels of a namespace set.
    ///
    /// # Errors
    /// The state could not be read.
    fn pod_security_policy(&self, namespace: &str) -> Result<Policy, Self::Error>;

    /// The priority classes that are marked as default.
    ///
    /// # Errors
    /// The state could not be read.
    fn default_classes(&self) -> Result<Vec<Class>, Self::Error>;

    /// Records who owns the fields that the author has set.
    fn record_owners(&self, _object: &mut Value) {}

    /// Sends the author a warning, which does not stop the write.
    fn warn(&self, _topic: Topic, _warning: String) {}

    /// Adds an annotation to the request's event in the audit log.
    fn annotate(&self, _key: &'static str, _value: &str) {}

    /// Runs the checks that depend on the author's identity.
    ///
    /// # Errors
    /// The author may not write this.
    fn check(&mut self, _object: &mut Value) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Gives the object what it needs from the cluster's pools, such as addresses, and releases what it no longer needs.
    ///
    /// # Errors
    /// A pool cannot provide what the object needs.
    fn allocate(&mut self, _object: &mut Value) -> Result<Outcome, Self::Error> {
        Ok(Outcome::Stored)
    }
}

/// Runs the steps for a new object that need no cluster: defaults and validation.
///
/// # Errors
/// The object is invalid.
pub fn check_alone(kind: &Kind, object: &mut Value) -> Result<(), Status> {
    complete_new(kind, object, Rules::LEVEL_1)?;
    (hooks::for_kind(kind).finish)(object, None);
    validate(kind, Part::Main, None, object, Rules::LEVEL_1).map(drop)
}

fn complete(kind: &Kind, object: &mut Value, rules: Rules) {
    hooks::pod::complete_volumes(kind, object, rules);
    if rules < Rules::LEVEL_2 {
        return hooks::complete(kind, object);
    }

    // Add the empty structs that Go would always write first, because defaults go only into structs that exist.
    go_form::fill(kind, object);
    hooks::complete(kind, object);
    validate::set_defaults(kind, object, rules);
    go_form::fill(kind, object);
}

fn complete_new(kind: &Kind, object: &mut Value, rules: Rules) -> Result<(), Status> {
    if kind.custom.as_ref().is_some_and(|version| version.is_terminating) {
        let name = field::text_or_empty(object, &["metadata", "name"]);
        let why = "create not allowed while custom resource definition is terminating";
        return Err(Status::forbidden(kind.into(), name, why));
    }

    complete(kind, object, rules);
    if rules < Rules::LEVEL_2 {
        hooks::prepare_for_create(kind, object);
    } else {
        hooks::derived::prepare_for_create(kind, object);
        go_form::fill(kind, object);
    }
    Ok(())
}

/// Sets the defaults of `object`, and restores the fields that the request may not change. Returns the stored object,
/// if any, with the same defaults.
fn set_defaults(request: &Request<'_>, object: &mut Value) -> Result<Option<Value>, Status> {
    let Request { kind, part, settings: Settings { rules, .. }, .. } = *request;
    let is_controller = matches!(request.author, Author::Controller);
    let Some(stored) = request.old else {
        if is_controller {
            // If the object contains a Pod template, apply only the oldest defaults, because that template has to stay
            // equal to the template of the object's owner, such as a ReplicaSet's Deployment.
            complete(kind, object, if go_form::template_path(kind).is_some() { Rules::LEVEL_1 } else { rules });
            if rules >= Rules::LEVEL_2 {
                hooks::derived::complete_pod(kind, object);
            }
        } else {
            complete_new(kind, object, rules)?;
        }
        return Ok(None);
    };

    let mut old = stored.clone();
    if request.author.is_unchecked(part) {
        if part == Part::Main && rules >= Rules::LEVEL_3 {
            refuse_deletion(kind, object, stored)?;
        }

        // Give the old object its defaults too, because it may have been stored before a default was introduced.
        // Otherwise it would seem that the client sets the field now, and many fields are immutable.
        complete(kind, &mut old, rules);
        if object != stored {
            complete(kind, object, rules);
        } else if *object != old {
            object.clone_from(&old);
        }

        if rules >= Rules::LEVEL_2 {
            go_form::keep_template(kind, object, &mut old, stored);
        }

        let status = if part == Part::Whole { field::get(object, &["status"]).cloned() } else { None };
        let prepared = match part {
            Part::EphemeralContainers => hooks::UpdatedPart::EphemeralContainers,
            Part::Resize => hooks::UpdatedPart::Resize,
            Part::Status | Part::Approval => hooks::UpdatedPart::Status,
            Part::Main | Part::Whole | Part::Subresource => hooks::UpdatedPart::Main,
        };

        if rules >= Rules::LEVEL_2 {
            hooks::derived::complete_update(kind, object, &old, prepared);
        }
        hooks::prepare_for_update(kind, object, &old, prepared);
        if let Some(status) = status {
            field::set(object, &["status"], status);
        }
    }

    field::keep(object, &old, &["metadata", "resourceVersion"]);
    Ok(Some(old))
}

/// Refuses an update that sets `deletionTimestamp` or `deletionGracePeriodSeconds`, which only a deletion may set.
fn refuse_deletion(kind: &Kind, new: &Value, old: &Value) -> Result<(), Status> {
    let fields = ["deletionTimestamp", "deletionGracePeriodSeconds"].into_iter();
    let set = fields.filter(|name| field::get(old, &["metadata", name]).is_none());
    let refuse = |name| {
        let value = field::get(new, &["metadata", name])?;
        Some(FieldError::invalid(&Path::new("metadata").child(name), value, validate::IMMUTABLE))
    };
    let errors: Vec<FieldError> = set.filter_map(refuse).collect();

    let name = field::text_or_empty(old, &["metadata", "name"]);
    if errors.is_empty() { Ok(()) } else { Err(Status::invalid(kind.into(), name, &errors)) }
}

/// Returns the LimitRanges that apply to this write.
fn limit_ranges<H: Host>(host: &H, request: &Request<'_>, object: &Value) -> Result<Vec<StoredObject>, H::Error> {
    let resource = Resource::from(request.kind);
    let is_affected = match request.old {
        None => limits::apply_to(resource),
        Some(_) if request.part == Part::Resize => true,
        Some(old) => limits::apply_to_changes(resource) && field::get(old, &["spec"]) != field::get(object, &["spec"]),
    };
    if is_affected { host.list(Resource::new("", "limitranges"), request.namespace) } else { Ok(Vec::new()) }
}

/// Runs the built-in mutations, and returns whether a limit range has changed the object. The mutations run again if a
/// reviewer changes the object.
fn mutate<H: Host>(
    host: &H,
    request: &Request<'_>,
    ranges: &[StoredObject],
    object: &mut Value,
) -> Result<bool, H::Error> {
    let is_limited = request.old.is_none() && limits::set_defaults(ranges.iter().map(|range| &range.value), object);
    pod::complete(host, request, object)?;
    plugins::mutate(host, request, object)?;
    Ok(is_limited)
}

/// Returns a CertificateSigningRequest as the reviewer should see it: with its earlier `certificate`.
///
/// `Host::check` signs an approved request at once, while Kubernetes signs in a later write. The certificate differs
/// each time the write is planned, so the reviewer would have to be asked again each time.
fn before_signing(object: &Value, certificate: Option<Value>) -> Cow<'_, Value> {
    if field::get(object, &CERTIFICATE) == certificate.as_ref() {
        return Cow::Borrowed(object);
    }
    let mut unsigned = object.clone();
    field::set_or_remove(&mut unsigned, &CERTIFICATE, certificate);
    Cow::Owned(unsigned)
}

fn ask_reviewer<H: Host>(
    host: &H,
    phase: Phase,
    request: &Request<'_>,
    object: &Value,
) -> Result<Option<Value>, H::Error> {
    let reviews = request.reviews;
    if !reviews.are_on() {
        return Ok(None);
    }

    let namespace = || {
        let found = host.get(Resource::new("", "namespaces"), "", request.namespace);
        found.map(|found| found.map(|stored| stored.value))
    };
    reviews.ask(phase, &reviews.subject(request, object), object, namespace, |warning| host.warn(Topic::Other, warning))
}

/// Applies the reviewer's mutations, and returns whether there were any. They cannot change the object's identity, or
/// more than the author may change.
fn mutate_by_reviewer<H: Host>(host: &H, request: &Request<'_>, object: &mut Value) -> Result<bool, H::Error> {
    let Some(mut changed) = ask_reviewer(host, Phase::Mutate, request, object)? else { return Ok(false) };

    for field in hooks::OWN_METADATA {
        field::keep(&mut changed, object, &["metadata", field]);
    }
    if matches!(request.author, Author::Controller) {
        keep_reserved_keys(&mut changed, object);
    }

    *object = changed;
    set_defaults(request, object)?;

    // Compute the new Pod's status again, because its QoS class and its condition for scheduling gates follow from the
    // spec, which the reviewer may have changed.
    if matches!(request.author, Author::Controller) && request.old.is_none() && Resource::from(request.kind).is("pods")
    {
        let status = hooks::initial_pod_status(object);
        field::set(object, &["status"], status);
    }
    Ok(true)
}

/// Restores the labels and annotations with the reserved prefix `quilt.sh/`, by which a controller finds its Pods.
/// Without them the controller would replace each Pod at once.
fn keep_reserved_keys(changed: &mut Value, own: &Value) {
    for part in ["labels", "annotations"] {
        let entries = field::map(own, &["metadata", part]).into_iter().flatten();
        for (key, value) in entries.filter(|(key, _)| key.starts_with(quilt_values::well_known::PREFIX)) {
            field::set(changed, &["metadata", part, key], value.clone());
        }
    }
}

/// Validates `object` by the rules of its kind, and returns the warnings if it is valid.
fn validate(
    kind: &Kind,
    part: Part,
    old: Option<&Value>,
    object: &Value,
    rules: Rules,
) -> Result<validate::Findings, Status> {
    if quilt_values::document::has_reserved_key(object) {
        return Err(Status::bad_request(quilt_values::document::describe_reserved_key()));
    }

    let strip = |object| {
        if kind.custom.is_some() {
            Cow::Borrowed(object)
        } else {
            Cow::Owned(go_form::without_empty_structs(kind, object))
        }
    };
    let stripped = strip(object);
    let old = old.map(|old| if old == object { Cow::Borrowed(&*stripped) } else { strip(old) });
    let object = &*stripped;
    let old = old.as_deref();

    let mut findings = match (old, part) {
        (Some(old), Part::Status | Part::Approval) => validate::check_status(kind, object, old, rules),
        (Some(old), Part::Resize) => validate::pod::resize::check(kind, object, old, rules),
        _ => validate::check(kind, object, old, rules),
    };
    if old.is_none()
        && let Some(error) = pod::validate_new(kind, object)
    {
        findings.errors.push(error);
    }

    if findings.errors.is_empty() {
        return Ok(findings);
    }

    // Name the group under which the kind is stored, because Kubernetes treats core Events and those of `events.k8s.io`
    // as one kind.
    let resource = quilt_values::status::Resource { group: &kind.storage_group, ..kind.into() };
    Err(Status::invalid(resource, field::text_or_empty(object, &["metadata", "name"]), &findings.errors))
}

fn check_limits(request: &Request<'_>, ranges: &[StoredObject], object: &Value) -> Result<(), Status> {
    let checked = ranges.iter().try_for_each(|range| limits::check(&range.value, request.kind.into(), object));
    checked.map_err(|why| request.forbid(object, &why))
}

/// Charges all quotas of the namespace, or none.
fn charge_quotas<H: Host>(host: &H, request: &Request<'_>, object: &Value) -> Result<Vec<StoredObject>, H::Error> {
    let resource = Resource::from(request.kind);
    let can_grow = request.old.is_none() || request.part == Part::Resize || usage::can_grow(resource);

    let mut charged = Vec::new();
    if request.kind.is_namespaced() && !resource.is_exempt() && can_grow {
        for mut quota in host.list(Resource::new("", "resourcequotas"), request.namespace)? {
            let effect = quota::charge(&mut quota.value, resource, request.old, object, request.now);
            let effect = effect.map_err(|why| request.forbid(object, &why))?;
            if effect == Effect::Write {
                charged.push(quota);
            }
        }
    }

    Ok(charged)
}

#[cfg(test)]
mod tests;
