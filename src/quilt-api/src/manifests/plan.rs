//! *Plans* a manifest, a text with Kubernetes objects: computes one transaction for all of its objects. A diff shows
//! the plan, an apply commits it.
//!
//! Every object is planned like a single server-side apply, on a view of the state that includes the objects planned
//! before it. So it sees namespaces, CustomResourceDefinitions (*definitions*) and allocated addresses of the same
//! manifest.
//!
//! An *application* is the named set of objects that were applied from one manifest. *Pruning* deletes those that the
//! manifest no longer has. The *report* of a plan lists its changes, warnings and errors.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use quilt_api_types::manifests::{ADOPTED, Action};
use quilt_api_types::service::ErrorDetails;
use quilt_kube_api::Api;
use quilt_kube_api::access::Authorized;
use quilt_kube_api::access::authz::{self, Attributes};
use quilt_kube_api::http::problem::{Code, Problem};
use quilt_kube_api::http::query::DryRun;
use quilt_kube_api::outbound::webhook;
use quilt_kube_api::store::cluster_kinds::{self, CustomKind, kinds_of_group};
use quilt_kube_api::store::commit::{Change, Compares, WritePlan, op_bytes};
use quilt_kube_api::store::{NAMESPACES, StoredObject, records};
use quilt_kube_api::write::admission::Part;
use quilt_kube_api::write::conversion::Hook;
use quilt_kube_api::write::delete::{self, DeleteOptions};
use quilt_kube_api::write::field_changes::{changes, only_renames_string_data};
use quilt_kube_api::write::field_manager::FieldManager;
use quilt_kube_api::write::{Attempts, ObjectWrite, apply, definitions, metadata, object_key};
use quilt_objects::admission::warning::Topic;
use quilt_objects::apply::Force;
use quilt_objects::kinds::{Kind, split_api_version};
use quilt_proto::{Compare, Key, Op};
use quilt_raft::{TXN_BYTES_MAX, TXN_COMPARES_MAX, TXN_OPS_MAX, View};
use quilt_shares::allowance;
use quilt_values::field;
use quilt_values::manifest::Document;
use quilt_values::status::Reason;
use quilt_values::well_known::APPLICATION;
use serde_json::Value;

use super::document::{built_in, decode, effects, missing_name, missing_type, rank, subject, unknown_kind};
use super::held::{self, Worth};
use super::issue::{Issue, Subject};
use super::report::{REPORT_BYTES_MAX, Report};
use super::stored;
use crate::response::refuse;

const MANAGER: FieldManager<'_> = FieldManager { name: stored::MANAGER, subresource: "" };

/// The maximum size of the transaction. It leaves room for two copies of the report: one is stored for later reading,
/// and one as the reply to a repetition of the request with the same `Idempotency-Key`.
const BYTES_MAX: usize = TXN_BYTES_MAX - 2 * REPORT_BYTES_MAX;
// These two limits leave room for the operations and preconditions that the caller adds to the transaction.
const OPS_MAX: usize = TXN_OPS_MAX - 10;
const COMPARES_MAX: usize = TXN_COMPARES_MAX - 20;

/// What a request wants to do with a manifest.
#[derive(Clone, Debug)]
pub(super) struct Settings {
    pub(super) application: String,
    /// The namespace of objects that name none.
    pub(super) namespace: String,
    pub(super) strict: bool,
    pub(super) prune: bool,
    /// Whether webhooks are told that nothing will be stored.
    pub(super) dry_run: bool,
}

/// What a manifest does in one state of its cluster.
pub(super) struct Plan {
    pub(super) report: Report,
    pub(super) compares: Vec<Compare>,
    /// Empty if there are errors.
    pub(super) ops: Vec<Op>,
}

/// Plans all objects of a manifest, and the pruning.
///
/// # Errors
/// The request failed, or the transaction would be too large. What is wrong with an object is in the report.
pub(super) fn plan(
    api: &Arc<Api>,
    authorized: &Authorized,
    view: &View,
    settings: &Settings,
    documents: &[Document],
    attempts: &Attempts,
) -> Result<Plan, Problem> {
    let mut planner = Planner {
        api,
        authorized,
        settings,
        attempts,
        view: view.clone(),
        compares: Compares::default(),
        ops: Vec::new(),
        bytes: 0,
        kinds: HashMap::new(),
        lines: BTreeMap::new(),
        missing_namespaces: BTreeSet::new(),
        report: Report::default(),
    };

    // Namespaces and CustomResourceDefinitions, which have the ranks 0 and 1, are planned before all else.
    let kind = |document: &Document| field::text_or_empty(&document.parsed.value, &["kind"]).to_owned();
    let mut order: Vec<(usize, usize)> =
        documents.iter().enumerate().map(|(index, document)| (rank(&kind(document)), index)).collect();
    order.sort_unstable();
    let (definitions, others) = order.split_at(order.partition_point(|(rank, _)| *rank < 2));
    for (_, index) in definitions {
        if let Some(target) = planner.locate(*index, &documents[*index])? {
            planner.apply(&target)?;
        }
    }

    // Clear the cache of kinds, because only now does the view have the kinds that the manifest itself defines.
    planner.kinds.clear();
    let mut targets = Vec::new();
    for (_, index) in others {
        if let Some(target) = planner.locate(*index, &documents[*index])? {
            targets.push(target);
        }
    }

    if settings.prune {
        // Pruning comes first, so that new objects can take the addresses and ports of the objects that they replace.
        planner.prune(&targets)?;
    }

    for target in &targets {
        match planner.apply(target) {
            // Planning this object needs the answer of a webhook that has not been called yet. Go on with the other
            // objects, to learn which webhook calls they need too. The manifest is planned again with the answers.
            Err(_) if attempts.require_complete().is_err() => {}
            // The object needs the conversion webhook of a definition that this manifest creates or changes. A webhook
            // is called only once its definition is stored, so the object cannot be converted yet. Report that as an
            // error of the object.
            Err(problem) if problem.status().reason == Some(Reason::WebhookFailed) => {
                let message = "its version needs the webhook of a definition that this manifest creates or changes";
                let issue = target.subject.issue("NOT_CONVERTED", "apiVersion", message);
                planner.report.errors.push(issue.hint("apply the CustomResourceDefinition first, without this object"));
            }
            applied => applied?,
        }
    }

    allowance::charge()?;
    attempts.require_complete()?;
    Ok(planner.finish())
}

/// An object of the manifest, with the key under which it is stored.
struct LocatedObject<'d> {
    /// Its position in the manifest.
    index: usize,
    document: &'d Document,
    subject: Subject,
    key: Key,
}

/// An object to prune, its kind, and the preconditions under which the client may delete it.
type Surplus = (StoredObject, Arc<Kind>, Vec<Compare>);

fn stored_subject(kind: &Kind, object: &StoredObject) -> Subject {
    Subject { line: 0, kind: kind.kind.to_string(), namespace: object.namespace().into(), name: object.name().into() }
}

/// Builds the transaction and the report, one object at a time.
struct Planner<'a> {
    api: &'a Arc<Api>,
    authorized: &'a Authorized,
    settings: &'a Settings,
    attempts: &'a Attempts,
    /// The state after everything that is planned so far.
    view: View,
    compares: Compares,
    ops: Vec<Op>,
    bytes: usize,
    /// A cache of the custom kinds of each API group.
    kinds: HashMap<String, Vec<CustomKind>>,
    /// The line of each object of the manifest.
    lines: BTreeMap<Key, usize>,
    /// The missing namespaces that are reported already.
    missing_namespaces: BTreeSet<String>,
    report: Report,
}

impl Planner<'_> {
    /// Finds the kind, the namespace and the key of an object. If that is impossible, reports why and returns `None`.
    fn locate<'d>(&mut self, index: usize, document: &'d Document) -> Result<Option<LocatedObject<'d>>, Problem> {
        let object = &document.parsed.value;
        let mut subject = subject(document);
        let cluster = &self.authorized.cluster.id;
        let api_version = field::text_or_empty(object, &["apiVersion"]);

        if let Some(issue) = missing_type(&subject, api_version) {
            self.report.errors.push(issue);
            return Ok(None);
        }
        let Some((kind, _)) = self.kind(api_version, &subject.kind)? else {
            self.report.errors.push(unknown_kind(&subject, api_version));
            return Ok(None);
        };
        if let Some(issue) = missing_name(&subject, object) {
            self.report.errors.push(issue);
            return Ok(None);
        }

        if kind.is_namespaced() && subject.namespace.is_empty() {
            subject.namespace.clone_from(&self.settings.namespace);
        }
        if !kind.is_namespaced() && !subject.namespace.is_empty() {
            let message = "objects of this kind belong to no namespace: it is ignored";
            self.report.warnings.push(subject.issue("NAMESPACE_IGNORED", "metadata.namespace", message));
            subject.namespace.clear();
        }

        let key = match object_key(cluster, &kind, &subject.namespace, &subject.name) {
            Ok(key) => key,
            Err(problem) => {
                self.report.errors.extend(subject.refused(problem)?);
                return Ok(None);
            }
        };

        if let Some(line) = self.lines.insert(key.clone(), document.line) {
            let message = format!("the manifest has this object twice, also on line {line}");
            self.report.errors.push(subject.issue("DUPLICATE_OBJECT", "metadata.name", &message));
            return Ok(None);
        }

        Ok(Some(LocatedObject { index, document, subject, key }))
    }

    /// Finds a kind that the cluster serves, with its definition if it is a custom kind.
    fn kind(&mut self, api_version: &str, name: &str) -> Result<Option<CustomKind>, Problem> {
        if let Some(kind) = built_in(api_version, name) {
            return Ok(Some((kind, None)));
        }

        let (group, version) = split_api_version(api_version);
        if cluster_kinds::is_built_in(group, version) {
            return Ok(None);
        }

        if !self.kinds.contains_key(group) {
            let kinds = kinds_of_group(&self.api.store, &self.view, &self.authorized.cluster.id, group)?;
            self.kinds.insert(group.to_owned(), kinds);
        }

        let mut kinds = self.kinds.get(group).into_iter().flatten();
        let found = kinds.find(|(kind, _)| kind.version == version && kind.kind == name);
        let Some((kind, definition)) = found.cloned() else { return Ok(None) };

        let cluster = &self.authorized.cluster.id;
        let hook = definition.as_ref().and_then(|of| Hook::new(&self.api.writer, cluster, &kind, of, webhook::TIMEOUT));
        Ok(Some((hook.map_or(kind, |hook| self.attempts.converted_kind(hook, true)), definition)))
    }

    fn write<'w>(&'w self, kind: &'w Kind, namespace: &'w str, name: &'w str) -> ObjectWrite<'w> {
        ObjectWrite {
            writer: &self.api.writer,
            attempts: self.attempts,
            identity: &self.authorized.identity,
            cluster: &self.authorized.cluster,
            kind,
            namespace,
            name,
            field_manager: Some(MANAGER),
            dry_run: if self.settings.dry_run { DryRun::All } else { DryRun::Off },
        }
    }

    /// Checks that RBAC allows the client this verb on an object. Returns the preconditions of that decision.
    fn authorize(&self, verb: &str, kind: &Kind, namespace: &str, name: &str) -> Result<Vec<Compare>, Problem> {
        let Authorized { identity, cluster } = self.authorized;
        let attributes = Attributes::object(verb, kind, namespace, name);
        Ok(authz::check(&self.api.writer.authorizer, &self.view, cluster, identity, &attributes)?.compares)
    }

    /// Plans one object.
    fn apply(&mut self, target: &LocatedObject<'_>) -> Result<(), Problem> {
        allowance::charge()?;
        let LocatedObject { index, document, subject, key } = target;
        let api_version = field::text_or_empty(&document.parsed.value, &["apiVersion"]);

        // Look the kind up again, because pruning may have deleted its definition since `locate`.
        let Some((kind, definition)) = self.kind(api_version, &subject.kind)? else {
            self.report.errors.push(unknown_kind(subject, api_version));
            return Ok(());
        };

        let (mut wanted, mut warnings) = match decode(&kind, subject, document) {
            Ok(decoded) => decoded,
            Err(issue) => {
                self.report.errors.push(issue);
                return Ok(());
            }
        };

        field::set(&mut wanted, &["metadata", "labels", APPLICATION], self.settings.application.as_str());
        if kind.is_namespaced() {
            field::set(&mut wanted, &["metadata", "namespace"], subject.namespace.as_str());
            if !self.has_namespace(subject)? {
                return Ok(());
            }
        }

        let record = self.view.get(key)?;
        let verb = if record.is_some() { "patch" } else { "create" };
        let allowed = match self.authorize(verb, &kind, &subject.namespace, &subject.name) {
            Ok(allowed) => allowed,
            Err(problem) => {
                self.report.errors.extend(subject.refused(problem)?);
                return Ok(());
            }
        };

        let old = record.map(|record| records::parse(&self.api.options.root_key, &kind, &record)).transpose()?;
        if let Some(old) = &old {
            match self.check_ownership(subject, old) {
                Ok(found) => warnings.extend(found),
                Err(issue) => {
                    self.report.errors.push(issue);
                    return Ok(());
                }
            }
        }

        let write = self.write(&kind, &subject.namespace, &subject.name);
        let planned = match apply::plan(&write, &self.view, Part::Main, &wanted, Force::Supersede) {
            Ok((planned, _)) => planned,
            Err(problem) => {
                self.report.errors.extend(subject.refused(problem)?);
                return Ok(());
            }
        };

        warnings.extend(self.take_admission_warnings(subject));

        let mut change = match planned {
            WritePlan::Commit(change)
                if !old.as_ref().is_some_and(|old| only_renames_string_data(&kind, old, &change.answer)) =>
            {
                change
            }
            WritePlan::Commit(Change { answer: object, .. }) | WritePlan::Unchanged(object) => {
                // The object needs no change. Require only that it still exists, and not its exact revision: a change
                // meanwhile counts as made right after the apply. During a rollout, controllers write the status of a
                // Deployment all the time, so a precondition on the revision would fail again and again.
                Change { compares: vec![Compare::exists(key)], ops: Vec::new(), answer: object }
            }
        };

        if kind.group == cluster_kinds::GROUP && kind.plural == cluster_kinds::RESOURCE {
            self.establish_definition(&kind, key, &mut change)?;
        }

        warnings.extend(effects(&kind, subject, &change.answer));
        let (action, changes) = match &old {
            None => (Action::Create, Vec::new()),
            Some(_) if change.ops.is_empty() => (Action::Unchanged, Vec::new()),
            Some(old) => (Action::Update, changes(&kind, old, &change.answer, &wanted)),
        };

        self.report.warnings.extend(warnings);
        self.report.add(*index, action, api_version, subject, changes);

        let unchanged = definition.iter().map(cluster_kinds::DefinitionVersion::unchanged);
        change.compares.extend(unchanged.chain(allowed));
        self.add_to_transaction(change.compares, change.ops)
    }

    /// Takes the warnings that admission has collected for the object that was planned last.
    fn take_admission_warnings(&self, subject: &Subject) -> Vec<Issue> {
        let warnings = self.attempts.take_warnings_with_topics();
        let issues = warnings.iter().map(|warning| {
            let code = match warning.topic {
                Topic::NoEffect => "NO_EFFECT",
                Topic::PodSecurity => "POD_SECURITY",
                Topic::Other => "ADMISSION",
            };
            subject.issue(code, "", &warning.text)
        });
        issues.collect()
    }

    /// Establishes a CustomResourceDefinition in the same transaction, so that later objects of the manifest can have
    /// its kind.
    fn establish_definition(&self, kind: &Kind, key: &Key, change: &mut Change<Value>) -> Result<(), Problem> {
        let is_changed =
            definitions::establish(&self.api.store, &self.view, &self.authorized.cluster.id, &mut change.answer)?;
        if !is_changed {
            return Ok(());
        }

        let put = records::put(&self.api.store, kind, key, &change.answer)?;
        match change.ops.first_mut() {
            Some(first) => *first = put,
            None => change.ops.push(put),
        }
        Ok(())
    }

    /// Whether the namespace of an object exists. Each missing one is reported once.
    fn has_namespace(&mut self, subject: &Subject) -> Result<bool, Problem> {
        let namespace = &subject.namespace;
        if self.missing_namespaces.contains(namespace) {
            return Ok(false);
        }

        let key = NAMESPACES.key(&self.authorized.cluster.id, "", namespace);
        if key.map(|key| self.view.revision_of(&key)).transpose()?.flatten().is_some() {
            return Ok(true);
        }

        let issue = subject.issue("NAMESPACE_NOT_FOUND", "metadata.namespace", "its namespace does not exist");
        self.report.errors.push(issue.hint("create the namespace, or add it to the manifest"));
        self.missing_namespaces.insert(namespace.clone());
        Ok(false)
    }

    /// Checks whether the application may change an existing object. Returns warnings.
    fn check_ownership(&self, subject: &Subject, old: &Value) -> Result<Vec<Issue>, Issue> {
        let mut warnings = Vec::new();
        match stored::application(old) {
            Some(owner) if owner == self.settings.application => {}
            Some(owner) => {
                let message = format!("it belongs to application {owner}");
                let hint = format!("apply it as part of that application, or remove its label {APPLICATION} first");
                let field = format!("metadata.labels[{APPLICATION}]");
                return Err(subject.issue("OWNED_BY_OTHER_APPLICATION", &field, &message).hint(&hint));
            }
            None => {
                let message = "it exists already, and now becomes part of the application";
                warnings.push(subject.issue(ADOPTED, "", message));
            }
        }

        if metadata::is_deleting(old) {
            warnings.push(subject.issue("BEING_DELETED", "", "it is being deleted, and will be gone soon"));
        }
        Ok(warnings)
    }

    /// Deletes the objects of the application that are not in the manifest. `targets` are the manifest's objects that
    /// are not planned yet.
    fn prune(&mut self, targets: &[LocatedObject<'_>]) -> Result<(), Problem> {
        let surplus = self.surplus()?;
        if surplus.is_empty() {
            return Ok(());
        }

        let mut members = held::members(self.api, &self.view, &self.authorized.cluster.id)?;
        for LocatedObject { key, document, .. } in targets {
            let owners = field::items(&document.parsed.value, &["metadata", "ownerReferences"]).iter();
            let member = members.entry(key.clone()).or_default();
            member.worth = Worth::Applied;
            member.owners.extend(owners.filter_map(|owner| field::text(owner, &["uid"])).map(str::to_owned));
        }

        let held = held::held(&members, surplus.iter().map(|(object, ..)| &object.key).collect())?;
        for (object, kind, allowed) in &surplus {
            let subject = stored_subject(kind, object);
            let write = self.write(kind, object.namespace(), object.name());
            match delete::plan(&write, &self.view, &DeleteOptions::background(object.uid())) {
                Ok(WritePlan::Commit(Change { compares, ops, .. })) => {
                    if let Some(other) = held.get(&object.key) {
                        self.report.warnings.push(held::issue(&subject, other));
                        continue;
                    }
                    self.add_to_transaction([compares, allowed.clone()].concat(), ops)?;
                    self.report.add(usize::MAX, Action::Delete, &kind.api_version(), &subject, Vec::new());
                }
                Ok(WritePlan::Unchanged(_)) => {}
                Err(problem) => self.report_undeletable(&subject, problem)?,
            }
        }

        // The cached kinds are outdated if a definition was pruned.
        self.kinds.clear();
        Ok(())
    }

    /// Finds the objects that earlier manifests of the application had and this one lacks, if the client may delete
    /// them.
    fn surplus(&mut self) -> Result<Vec<Surplus>, Problem> {
        let is_surplus = |object: &StoredObject| {
            stored::application(&object.value) == Some(self.settings.application.as_str())
                && !self.lines.contains_key(&object.key)
        };

        let mut surplus = Vec::new();
        let mut kinds = stored::Kinds::default();
        for object in stored::find(&self.view, &self.authorized.cluster.id, is_surplus)? {
            let loaded = kinds.load(self.api, &self.view, &object.key)?;
            let Some((kind, _)) = loaded.filter(|(_, whole)| stored::is_applied(whole)) else { continue };
            match self.authorize("delete", &kind, object.namespace(), object.name()) {
                Ok(allowed) => surplus.push((object, kind, allowed)),
                Err(problem) => self.report_undeletable(&stored_subject(&kind, &object), problem)?,
            }
        }
        Ok(surplus)
    }

    fn report_undeletable(&mut self, subject: &Subject, problem: Problem) -> Result<(), Problem> {
        // A forbidden deletion is only a warning, because some objects can never be deleted, such as the namespace
        // `default`. An error would fail the whole apply and leave the object in the application, so every later apply
        // with pruning would fail too.
        if problem.code() == 403 {
            let issues = subject.refused(problem)?;
            self.report.warnings.extend(issues.into_iter().map(|issue| Issue { code: "NOT_PRUNED", ..issue }));
        } else {
            self.report.errors.extend(subject.refused(problem)?);
        }
        Ok(())
    }

    /// Adds a change to the transaction.
    fn add_to_transaction(&mut self, compares: Vec<Compare>, ops: Vec<Op>) -> Result<(), Problem> {
        self.compares.add(&self.view, compares);
        self.view.add(&ops)?;
        self.bytes += ops.iter().map(op_bytes).sum::<usize>();
        self.ops.extend(ops);

        if self.bytes <= BYTES_MAX && self.ops.len() <= OPS_MAX && self.compares.count() <= COMPARES_MAX {
            return Ok(());
        }

        let message = format!(
            "the manifest is too large for one transaction: at most {} MiB of objects as they are stored, and {OPS_MAX} changes",
            BYTES_MAX >> 20
        );
        Err(refuse::with(Code::PayloadTooLarge, message)
            .details(ErrorDetails::new("manifest", &["a smaller manifest"]))
            .hint("split the manifest, and use another application for each part if you prune"))
    }

    fn finish(mut self) -> Plan {
        self.report.finish(self.settings.strict);
        let ops = if self.report.errors.is_empty() { self.ops } else { Vec::new() };
        Plan { report: self.report, compares: self.compares.into_list(), ops }
    }
}
