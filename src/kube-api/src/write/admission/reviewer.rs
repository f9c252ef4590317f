//! [`ClusterReviewer`]: runs the admission policies and calls the admission webhooks of a cluster, in upstream's order.
//!
//! Mutating policies run first, then mutating webhooks, one after the other. Those with `reinvocationPolicy: IfNeeded`
//! run once more if a later step has changed the object. After the built-in validation come the validating policies,
//! and then the validating webhooks, several at once.
//!
//! A [`Question`] asks for one of these two phases for one object.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::ControlFlow;
use std::sync::Arc;

use futures::StreamExt;
use futures::future::BoxFuture;
use quilt_objects::admission::Resource;
use quilt_objects::admission::dynamic::{
    AdmissionRequest, Author, Binding, Configuration, Criteria, Failure, Parameters, Policy, Remarks, Webhook,
};
use quilt_objects::admission::review::{Action, Answer, Phase, Question, Reviewer};
use quilt_objects::codec::convert;
use quilt_objects::kinds::registry::registry;
use quilt_objects::kinds::{Kind, split_api_version};
use quilt_objects::rules::cel::policy::{AccessCheck, Decision};
use quilt_proto::{Key, KeyPrefix, Record};
use quilt_raft::{Consistency, ReadError, View};
use quilt_values::status::Status;
use quilt_values::{document, field};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{configured, stored_form};
use crate::access::audit::PendingEvent;
use crate::access::authn::secret::fresh_id;
use crate::access::authz::{self, Attributes};
use crate::access::identity::{self, AUTHENTICATED, Identity, IdentityKind, Scope};
use crate::http::problem::Problem;
use crate::outbound::webhook::{self, Slot, Target};
use crate::store::cluster_kinds::{CustomKind, is_built_in, kinds_of_group, kinds_of_resource};
use crate::store::{self, directory, records};
use crate::write::conversion::Hook;
use crate::write::{ObjectWrite, Writer, object_key};

/// The most objects of one request that are reviewed at the same time.
const QUESTIONS_AT_ONCE: usize = 16;
/// The most validating webhooks that are called at the same time for one object. Each call holds a copy of the object.
const CALLS_AT_ONCE: usize = 16;

/// The most stored bytes that are read to find the parameters of one binding.
const PARAMETER_BYTES_MAX: usize = 16 << 20;
/// The most memory for the parsed parameters of one binding. A parsed object can be far larger than its record, because
/// of defaults and the overhead of small values.
const PARSED_PARAMETER_BYTES_MAX: usize = 64 << 20;

/// Reviews the requests of one author with one version of the cluster's webhooks and policies.
#[derive(Clone)]
pub(super) struct ClusterReviewer {
    writer: Arc<Writer>,
    cluster: Arc<str>,
    configuration: Arc<Configuration>,
    identity: Arc<Identity>,
    author: Arc<Author>,
    audit_event: PendingEvent,
    /// Whether the questions come from a controller. A controller's objects are in their [stored form](stored_form):
    /// without `apiVersion`, `kind` and their encrypted fields.
    is_for_controller: bool,
}

/// Returns the reviewer for the writes of a controller, or `None` if the cluster has no webhooks and no policies.
///
/// To webhooks and policies, the controller appears as the service account `kube-system/{account}`, or as the user
/// `account` if that name begins with `system:`.
///
/// # Errors
/// The webhooks and policies could not be read.
pub fn reviewer_of_controller(
    writer: &Arc<Writer>,
    cluster: &str,
    account: &str,
) -> Result<Option<Arc<dyn Reviewer>>, ReadError> {
    let Some(configuration) = configured::in_force(writer, cluster)? else { return Ok(None) };

    let identity = if account.starts_with("system:") {
        identify_component(cluster, account)
    } else {
        identify_service_account(cluster, "kube-system", account)
    };

    Ok(Some(Arc::new(ClusterReviewer {
        writer: Arc::clone(writer),
        cluster: cluster.into(),
        configuration,
        author: Arc::new(Author { user: user_info(&identity), options: Value::Null }),
        identity: Arc::new(identity),
        audit_event: PendingEvent::default(),
        is_for_controller: true,
    })))
}

/// Returns the identity of a part of Kubernetes that has no service account, such as the scheduler.
fn identify_component(cluster: &str, user: &str) -> Identity {
    let mut groups = vec![AUTHENTICATED.to_owned()];
    if user == "system:apiserver" {
        groups.push(identity::MASTERS.to_owned());
    }

    Identity {
        user: user.to_owned(),
        groups,
        scope: Scope::Cluster(cluster.to_owned()),
        kind: IdentityKind::User,
        ..Identity::control_plane()
    }
}

fn identify_service_account(cluster: &str, namespace: &str, name: &str) -> Identity {
    Identity {
        user: identity::service_account_user(namespace, name),
        groups: [identity::service_account_groups(namespace), vec![AUTHENTICATED.to_owned()]].concat(),
        scope: Scope::Cluster(cluster.to_owned()),
        kind: IdentityKind::ServiceAccount,
        ..Identity::control_plane()
    }
}

/// Returns the `userInfo` of an AdmissionReview.
fn user_info(identity: &Identity) -> Value {
    let Identity { user, uid, groups, extra, .. } = identity;

    let mut info = json!({"username": user, "groups": groups});
    if !uid.is_empty() {
        field::set(&mut info, &["uid"], json!(uid));
    }
    if !extra.is_empty() {
        field::set(&mut info, &["extra"], json!(extra));
    }
    info
}

impl fmt::Debug for ClusterReviewer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the webhooks and policies of cluster {}", self.cluster)
    }
}

impl Reviewer for ClusterReviewer {
    fn wants(&self, phase: Phase, action: Action<'_>) -> bool {
        self.configuration.may_match(phase, action)
    }

    fn review<'a>(&'a self, questions: &'a [Question]) -> BoxFuture<'a, Vec<Answer>> {
        let answers: Vec<_> = questions.iter().map(|question| self.answer_on_worker(question.clone())).collect();
        Box::pin(futures::stream::iter(answers).buffered(QUESTIONS_AT_ONCE).collect::<Vec<Answer>>())
    }

    fn find_custom_kinds(&self, resource: Resource<'_>) -> Result<Vec<Arc<Kind>>, Status> {
        let store = &self.writer.store;
        let view = store.replica.own_view();
        kinds_of_resource(store, &view, &self.cluster, resource.group, resource.plural).map_err(status_of)
    }
}

/// One step of the mutating phase.
#[derive(Clone, Copy)]
enum Mutator<'a> {
    Policy(&'a Policy, &'a Binding),
    Webhook(usize, &'a Webhook),
}

impl fmt::Display for Mutator<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Policy(policy, _) => write!(f, "MutatingAdmissionPolicy {:?}", policy.name),
            Self::Webhook(_, webhook) => write!(f, "admission webhook {:?}", webhook.name),
        }
    }
}

impl ClusterReviewer {
    pub(super) fn for_client(write: &ObjectWrite<'_>, configuration: Arc<Configuration>, options: Value) -> Self {
        Self {
            writer: Arc::clone(write.attempts.writer()),
            cluster: write.cluster.id.as_str().into(),
            configuration,
            identity: Arc::new(write.identity.clone()),
            author: Arc::new(Author { user: user_info(write.identity), options }),
            audit_event: write.attempts.audit_event().clone(),
            is_for_controller: false,
        }
    }

    /// Answers a question on a worker thread of the tenant that owns the cluster, because CEL expressions may take
    /// long.
    fn answer_on_worker(&self, question: Question) -> BoxFuture<'static, Answer> {
        let own = self.clone();
        let place = self.writer.store.parsers.place(Some(&*self.cluster), usize::MAX);
        let answer: BoxFuture<'static, Answer> = Box::pin(async move { own.answer(question).await });
        Box::pin(async move {
            place.run(answer).await.unwrap_or_else(|| Answer::from(Err(Status::internal("admission was interrupted"))))
        })
    }

    async fn answer(&self, question: Question) -> Answer {
        if !self.is_for_controller {
            return self.answer_served(question).await;
        }

        let mut answer = match stored_form::complete_question(&self.writer.store, &self.cluster, &question) {
            Ok(served) => self.answer_served(served).await,
            Err(problem) => Answer::from(Err(status_of(problem))),
        };
        let strip = |mutated| stored_form::strip_mutated(&question.kind, &question.object, mutated);
        answer.verdict = answer.verdict.map(|mutated| mutated.and_then(strip));
        answer
    }

    /// Answers a question whose objects are in the form in which the API serves them.
    async fn answer_served(&self, question: Question) -> Answer {
        let phase = question.phase;
        let mut remarks = Remarks::default();
        let verdict = match AdmissionRequest::new(question, Arc::clone(&self.author)) {
            Ok(request) if phase == Phase::Mutate => self.mutate(&request, &mut remarks).await,
            Ok(request) => self.check(&request, &mut remarks).await.map(|()| None),
            Err(status) => Err(status),
        };

        // Several steps may set the same audit annotation. Their distinct values are joined.
        let mut annotations: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (key, value) in remarks.annotations {
            let values = annotations.entry(key).or_default();
            if !values.contains(&value) {
                values.push(value);
            }
        }

        for (key, values) in annotations {
            self.audit_event.annotate_once(key, values.join(", "));
        }

        Answer { verdict, warnings: remarks.warnings, mutators: remarks.mutators }
    }

    /// Runs the mutating phase. Returns the new object, or `None` if no step has changed it.
    async fn mutate(&self, sent: &AdmissionRequest, remarks: &mut Remarks) -> Result<Option<Value>, Status> {
        let mut steps = Vec::new();
        for (policy, binding) in self.configuration.policies(Phase::Mutate, sent.action()) {
            steps.push(Mutator::Policy(policy, binding));
        }
        for (index, webhook) in self.configuration.webhooks(Phase::Mutate, sent.action()) {
            steps.push(Mutator::Webhook(index, webhook));
        }

        let mut request = sent.clone();
        let mut changes = 0_usize;
        // The steps that may be reinvoked, each with the value of `changes` just after the step ran.
        let mut again = Vec::new();
        for step in steps {
            let Some(is_changed) = self.run_mutator(step, 0, &mut request, remarks).await? else { continue };
            changes += usize::from(is_changed);
            let is_reinvoked = match step {
                Mutator::Policy(policy, _) => policy.is_reinvoked,
                Mutator::Webhook(_, webhook) => webhook.is_reinvoked,
            };
            if is_reinvoked {
                again.push((step, changes));
            }
        }

        for (step, seen) in again {
            if seen < changes {
                let is_changed = self.run_mutator(step, 1, &mut request, remarks).await?;
                if is_changed == Some(true) {
                    changes += 1;
                }
            }
        }

        if changes == 0 { Ok(None) } else { request.into_object(&mut remarks.warnings).map(Some) }
    }

    /// Runs one mutating step. Returns whether it has changed the object, or `None` if it does not match the request.
    async fn run_mutator(
        &self,
        step: Mutator<'_>,
        round: usize,
        request: &mut AdmissionRequest,
        remarks: &mut Remarks,
    ) -> Result<Option<bool>, Status> {
        let (matched_version, changed) = match step {
            Mutator::Policy(policy, binding) => {
                let Some((mut matched, parameters)) = self.bind(policy, binding, request).await? else {
                    return Ok(None);
                };
                let before = matched.object.clone();
                for params in &parameters {
                    policy.mutate(binding, &mut matched, params, &|check| self.authorize(check))?;
                }
                let changed = if matched.object == before { None } else { Some(matched.object) };
                (matched.version, changed)
            }
            Mutator::Webhook(index, webhook) => {
                let Some(matched) = self.request_for(webhook, request).await? else { return Ok(None) };
                let outcome = self.call(webhook, &matched, remarks).await;
                (matched.version, webhook.conclude(outcome, (round, index), remarks)?)
            }
        };

        let Some(mut object) = changed else { return Ok(Some(false)) };
        if request.has_own_kind() {
            self.convert(&mut object, &matched_version, &request.version).await?;
        }

        request.object = object;
        remarks.mutators.push(step.to_string());
        Ok(Some(true))
    }

    /// Runs the validating phase.
    async fn check(&self, request: &AdmissionRequest, remarks: &mut Remarks) -> Result<(), Status> {
        // All policies run, for their warnings and annotations. The first denial counts.
        let mut verdict = Ok(());
        for (policy, binding) in self.configuration.policies(Phase::Check, request.action()) {
            match self.bind(policy, binding, request).await {
                Ok(Some((matched, parameters))) => {
                    for params in &parameters {
                        let own = policy.validate(binding, &matched, params, &|check| self.authorize(check), remarks);
                        verdict = verdict.and(own);
                    }
                }
                Ok(None) => {}
                Err(status) => verdict = verdict.and(Err(status)),
            }
        }
        verdict?;

        let webhooks: Vec<_> = self.configuration.webhooks(Phase::Check, request.action()).collect();
        let mut calls = Vec::new();
        // Webhooks that want the same API version share one converted request.
        let mut by_version = BTreeMap::new();
        for (index, webhook) in webhooks {
            if let Some(matched) = self.request_for(webhook, request).await? {
                let shared = by_version.entry(matched.version.api_version()).or_insert_with(|| Arc::new(matched));
                calls.push(self.call_validating_webhook(index, webhook, Arc::clone(shared)));
            }
        }

        let mut verdict = Ok(());
        let mut answers = futures::stream::iter(calls).buffered(CALLS_AT_ONCE);
        while let Some((call_verdict, call_remarks)) = answers.next().await {
            remarks.warnings.extend(call_remarks.warnings);
            remarks.annotations.extend(call_remarks.annotations);
            verdict = verdict.and(call_verdict);
        }

        verdict
    }

    async fn call_validating_webhook(
        &self,
        index: usize,
        webhook: &Webhook,
        request: Arc<AdmissionRequest>,
    ) -> (Result<(), Status>, Remarks) {
        let mut remarks = Remarks::default();
        let outcome = self.call(webhook, &request, &mut remarks).await;
        let verdict = webhook.conclude(outcome, (0, index), &mut remarks).map(drop);
        (verdict, remarks)
    }

    /// Sends an AdmissionReview to a webhook. Returns the object if the webhook has patched it.
    async fn call(
        &self,
        webhook: &Webhook,
        request: &AdmissionRequest,
        remarks: &mut Remarks,
    ) -> Result<Option<Value>, Failure> {
        let uid = fresh_id();
        let until = Instant::now() + webhook.timeout;
        let review = webhook.review(request, &uid)?;

        let target = Target::parse(&webhook.client_config);
        let target = target.map_err(|why| Failure::Call(format!("could not get REST client: {why}")))?;
        let target = target.with_timeout(webhook.timeout);

        let failed = |why: String| Failure::Call(format!("failed to call webhook: {why}"));
        let slot = Slot::wait_for(&self.writer.outbound, &self.cluster, &target, until).await.map_err(failed)?;
        let answer = Box::pin(slot.call(&target, review, until)).await.map_err(failed)?;

        webhook.read_answer(request, &uid, &answer, remarks)
    }

    /// Returns the request in the API version that the webhook wants, or `None` if the webhook does not match it.
    async fn request_for(
        &self,
        webhook: &Webhook,
        request: &AdmissionRequest,
    ) -> Result<Option<AdmissionRequest>, Status> {
        let Some(version) = self.matching_version(&webhook.criteria, request)? else { return Ok(None) };
        let matched = self.in_version(request, version).await?;
        let is_called = webhook.is_called(&matched, &|check| self.authorize(check))?;
        Ok(is_called.then_some(matched))
    }

    /// Returns the request in the API version that the policy wants, and the parameters for each evaluation. Returns
    /// `None` if the policy is not evaluated for this request.
    async fn bind(
        &self,
        policy: &Policy,
        binding: &Binding,
        request: &AdmissionRequest,
    ) -> Result<Option<(AdmissionRequest, Vec<Value>)>, Status> {
        let Some(version) = self.matching_version(&policy.criteria, request)? else { return Ok(None) };
        if self.matching_version(&binding.criteria, request)?.is_none() {
            return Ok(None);
        }

        // A policy without parameters is evaluated once.
        let mut parameters = vec![Value::Null];
        if let Some((api_version, name)) = &policy.param_kind {
            // The read is linearizable, because parameters are often created together with their binding, possibly
            // through another replica.
            let store = &self.writer.store;
            let view = store.replica.read(Consistency::Linearizable, store.deadline).await;
            let view = view.map_err(status_of)?;

            let (group, version) = split_api_version(api_version);
            let kinds = self.kinds(&view, group, version)?;
            let Some(kind) = kinds.iter().find(|(kind, _)| kind.version == version && kind.kind == name.as_str())
            else {
                let why = format!("failed to find resource referenced by paramKind: '{group}/{version}, Kind={name}'");
                return policy.misconfigured(request, None, &why).map(|()| None);
            };

            let found = match binding.parameters(&kind.0, &request.question().namespace) {
                Ok(None) => Ok(parameters),
                Ok(Some(wanted)) => match self.read_parameters(&view, kind, &wanted).await {
                    Ok(found) => binding.require_parameters(found),
                    Err(problem) => Err(problem.to_string()),
                },
                Err(why) => Err(why),
            };

            parameters = match found {
                Ok(found) => found,
                Err(why) => return policy.misconfigured(request, Some(binding), &why).map(|()| None),
            };
        }

        let matched = self.in_version(request, version).await?;
        Ok(Some((matched, parameters)))
    }

    /// Reads the objects that a binding names or selects as its parameters.
    async fn read_parameters(
        &self,
        view: &View,
        param_kind: &CustomKind,
        wanted: &Parameters<'_>,
    ) -> Result<Vec<Value>, Problem> {
        let (kind, definition) = param_kind;

        let mut found: Vec<(Key, Record)> = Vec::new();
        if !wanted.name.is_empty() {
            let key = object_key(&self.cluster, kind, wanted.namespace, wanted.name)?;
            if let Some(record) = view.get(&key)? {
                found.push((key, record));
            }
        } else if let Ok(prefix) =
            KeyPrefix::namespace(&self.cluster, &kind.storage_group, &kind.plural, wanted.namespace)
        {
            let mut bytes = 0;
            store::visit(view, &prefix, |key, record| {
                bytes += record.value.len();
                if wanted.selector.matches_object(&store::parse(key, record)?.value) {
                    found.push((key.clone(), record.clone()));
                }
                Ok(if bytes > PARAMETER_BYTES_MAX { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
            })?;
            if bytes > PARAMETER_BYTES_MAX {
                return Err(Problem::too_large("the collection of parameters", PARAMETER_BYTES_MAX));
            }
        }

        let hook = definition
            .as_ref()
            .and_then(|definition| Hook::new(&self.writer, &self.cluster, kind, definition, webhook::TIMEOUT));
        if let Some(hook) = hook {
            Box::pin(hook.records(&mut found)).await?;
        }

        let mut parsed = Vec::<Value>::new();
        let mut bytes = 0;
        for (_, record) in &found {
            // The parsed size of a parameter is computed only when another follows, so the usual single parameter is
            // never measured.
            bytes += parsed.last().map_or(0, |last| document::parsed_bytes(last.to_string().as_bytes()));
            if bytes > PARSED_PARAMETER_BYTES_MAX {
                return Err(Problem::too_large("the parsed form of the parameters", PARSED_PARAMETER_BYTES_MAX));
            }
            parsed.push(records::parse(&self.writer.store.root_key, kind, record)?);
        }

        Ok(parsed)
    }

    /// Returns the built-in kinds of this group and version, or else the custom kinds of the group.
    fn kinds(&self, view: &View, group: &str, version: &str) -> Result<Vec<CustomKind>, Status> {
        if !is_built_in(group, version) {
            return kinds_of_group(&self.writer.store, view, &self.cluster, group).map_err(status_of);
        }

        let own = registry().kinds().iter().filter(|kind| kind.group == group && kind.version == version);
        Ok(own.map(|kind| (Arc::clone(kind), None)).collect())
    }

    /// Returns all served versions of `kind`.
    fn versions(&self, kind: &Kind) -> Result<Vec<CustomKind>, Status> {
        let is_same = |other: &Kind| other.storage_group == kind.storage_group && other.plural == kind.plural;
        if kind.custom.is_none() {
            let same = registry().kinds().iter().filter(|other| is_same(other));
            return Ok(same.map(|other| (Arc::clone(other), None)).collect());
        }

        let mut all = self.kinds(&self.writer.store.replica.own_view(), &kind.group, &kind.version)?;
        all.retain(|(other, _)| is_same(other));
        Ok(all)
    }

    /// Returns the API version in which the request matches the rules of a webhook, a policy or a binding, if it does.
    fn matching_version(&self, criteria: &Criteria, request: &AdmissionRequest) -> Result<Option<Arc<Kind>>, Status> {
        if !criteria.selects(request) {
            return Ok(None);
        }

        let own = &request.version;
        let versions = if criteria.needs_versions(request) { self.versions(own)? } else { Vec::new() };
        let others: Vec<&Kind> = versions.iter().map(|(kind, _)| &**kind).collect();

        Ok(criteria.version(request, &others).map(|matched| {
            let other = versions.iter().map(|(kind, _)| kind).find(|kind| std::ptr::eq(Arc::as_ptr(kind), matched));
            Arc::clone(other.unwrap_or(own))
        }))
    }

    /// Returns a copy of the request with its objects converted to `version`.
    async fn in_version(&self, request: &AdmissionRequest, version: Arc<Kind>) -> Result<AdmissionRequest, Status> {
        let mut matched = request.clone();
        if request.has_own_kind() {
            self.convert(&mut matched.object, &request.version, &version).await?;
            self.convert(&mut matched.old, &request.version, &version).await?;
        }
        matched.version = version;
        Ok(matched)
    }

    /// Converts an object from one version of its resource to another. A custom resource that is being deleted may
    /// still be in any version, so its own `apiVersion` decides whether it needs conversion.
    async fn convert(&self, object: &mut Value, from: &Kind, to: &Arc<Kind>) -> Result<(), Status> {
        let wanted = to.api_version();
        if field::text(object, &["apiVersion"]).is_none_or(|present| present == wanted) {
            return Ok(());
        }

        if to.has_webhook() {
            let definition = self.versions(to)?.into_iter().find_map(|(_, definition)| definition);
            let hook = definition
                .and_then(|definition| Hook::new(&self.writer, &self.cluster, to, &definition, webhook::TIMEOUT));
            let hook = hook.ok_or_else(|| status_of(Problem::definition_changed()))?;
            let converted = Box::pin(hook.convert(vec![object.take()], &wanted, Instant::now() + webhook::TIMEOUT));
            *object = converted.await.map_err(status_of)?.pop().unwrap_or_default();
        } else if to.custom.is_none() {
            convert::to_stored(from, object).map_err(status_of)?;
        }

        convert::to_served(to, object).map_err(status_of)
    }

    /// Answers a permission check that a CEL expression makes through its variable `authorizer`.
    fn authorize(&self, check: &AccessCheck) -> Decision {
        let account = check.service_account.as_ref();
        let account = account.map(|(namespace, name)| identify_service_account(&self.cluster, namespace, name));
        let identity = account.as_ref().unwrap_or(&self.identity);

        let attributes = match &check.path {
            Some(path) => Attributes::path(&check.verb, path),
            None => Attributes {
                verb: check.verb.clone(),
                group: check.group.clone(),
                resource: check.resource.clone(),
                subresource: check.subresource.clone(),
                namespace: check.namespace.clone(),
                name: check.name.clone(),
                ..Attributes::default()
            },
        };

        let view = self.writer.store.replica.own_view();
        let grant = directory::find(&view, &self.cluster).and_then(|entry| match entry {
            Some(entry) => authz::allows(&self.writer.authorizer, &view, &entry.cluster, identity, &attributes),
            None => Ok(None),
        });

        match grant {
            Ok(Some(grant)) => Decision { is_allowed: true, reason: grant.reason(identity), error: None },
            Ok(None) => Decision { is_allowed: false, reason: String::new(), error: None },
            Err(why) => Decision { is_allowed: false, reason: String::new(), error: Some(why.to_string()) },
        }
    }
}

fn status_of(error: impl Into<Problem>) -> Status {
    error.into().status().clone()
}
