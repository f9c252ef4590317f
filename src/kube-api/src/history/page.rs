//! Reads one page of a cluster's history, from the newest change backwards.
//!
//! A query for one object follows that object's versions. Any other query scans the *rows* of the history, one for each
//! change, and filters them by key and user, so that only the objects that may be shown are parsed. The *floor* is the
//! oldest revision that the history still has.

use std::collections::BTreeMap;
use std::sync::Arc;

use quilt_api_types::history::{Action, History, HistoryQuery, ObjectChange};
use quilt_api_types::manifests::FieldChange;
use quilt_objects::kinds::Kind;
use quilt_objects::kinds::registry::registry;
use quilt_proto::state::{Change, ChangeKind};
use quilt_proto::{Key, Record, Revision};
use quilt_raft::{HistoryRows, ReadError, View};
use quilt_shares::allowance;
use quilt_values::document::parsed_bytes;
use quilt_values::well_known::INTERNAL_GROUP;
use quilt_values::{field, stored_json};
use serde::Deserialize;
use serde_json::{Value, json};

use super::kinds::{find_former_kind, find_kind};
use super::point::{above_floor, find_revision, format_time, oldest_time_ms};
use super::unparsed::{CommonParts, LARGE_BYTES, read_outline, report_corruption};
use crate::access::Authorized;
use crate::access::author::Author;
use crate::access::authz::{self, Attributes};
use crate::access::earlier_namespace::choose_scope;
use crate::history::restore::{is_restorable, namespace_of, qualify};
use crate::http::problem::Problem;
use crate::kubernetes::cluster_request::ClusterRequest;
use crate::store::{self, cluster_kinds, records};
use crate::write::field_changes::{between_masking, mark_omission};

const CHANGES_DEFAULT: usize = 100;
/// The range of revisions that one read covers. All clusters share one sequence of revisions, so a read may find few
/// changes.
const REVISIONS_PER_READ: u64 = 2_048;
/// A page ends after this much work. The unit of work is the time to parse one byte of an ordinary object.
pub(super) const WORK_MAX: usize = 16 << 20;
/// The fixed work of looking at one row of the history, and of reading one range of revisions.
const WORK_OF_ROW: usize = 128;
const WORK_OF_READ: usize = 2_048;
/// One unit of work equals this many bytes of a record that is only read, or this many bytes of memory for parsed
/// values.
const READ_BYTES_PER_WORK: usize = 4;
const PARSED_BYTES_PER_WORK: usize = 16;
/// Two versions of an object are not compared if they take more memory than this without the parts that they have in
/// common.
const COMPARED_BYTES_MAX: usize = 64 << 20;

/// The user that is shown for a change that no user has made, such as the deletion of an expired object.
const CONTROL_PLANE: &str = "system:control-plane";
/// Programs write these resources all the time, so their changes are shown only if the query names them.
pub(super) const NOISY: [(&str, &str); 2] = [("", "events"), ("coordination.k8s.io", "leases")];

pub(super) async fn read(
    request: &ClusterRequest,
    view: &View,
    authorized: &Authorized,
    query: &HistoryQuery,
) -> Result<History, Problem> {
    let cluster = request.cluster.id.as_str();
    let mut reader = ChangeReader::new(request, view, authorized, query)?;

    let now_ms = request.api.replica.wall_ms();
    let since = find_revision(view, cluster, query.since.as_deref().unwrap_or("0"), now_ms)?;
    let is_cut = since.is_none() && view.floor(cluster) > Revision::ZERO;
    let mut page = History {
        revision: view.revision().get(),
        oldest_revision: view.floor(cluster).get(),
        begins_at: if is_cut { oldest_time_ms(view, cluster)?.map(format_time) } else { None },
        ..History::default()
    };

    let since = since.unwrap_or(Revision::ZERO);
    let mut upto = previous(query.before.unwrap_or(u64::MAX).into()).min(view.revision());
    while reader.may_read_objects && upto > since.max(view.floor(cluster)) {
        let (rows, rest) = above_floor(view, cluster, |floor| reader.read_rows(since.max(floor), upto))?;
        for (revision, change) in rows.into_iter().rev() {
            if page.changes.len() >= query.limit.unwrap_or(CHANGES_DEFAULT) || reader.is_exhausted() {
                return Ok(History { next: Some(revision.get() + 1), ..page });
            }

            match reader.describe(revision, &change) {
                Ok(Some(shown)) => page.changes.push(shown),
                Ok(None) => {}
                // This change and all older ones have just been compacted away, so end the page here.
                Err(_) if revision <= view.floor(cluster) && allowance::charge().is_ok() => return Ok(page),
                Err(problem) => return Err(problem),
            }
        }

        upto = rest;
        reader.work += WORK_OF_READ;
        tokio::task::yield_now().await;
    }

    Ok(page)
}

/// Whether the caller may read any object of the cluster at all. If not, the caller may see no change either, so the
/// history need not be read.
pub(super) fn may_read_objects(request: &ClusterRequest, view: &View, caller: &Authorized) -> Result<bool, ReadError> {
    authz::may_read_objects(&request.api.writer.authorizer, view, &caller.cluster, &caller.identity)
}

fn previous(revision: Revision) -> Revision {
    Revision::new(revision.get().saturating_sub(1))
}

/// Returns the user who made a change, or `None` for a change from before feature level 2 (a version of the stored
/// format), when no user and no time were recorded.
pub(super) fn name_user(change: &Change) -> Option<String> {
    let user = Author::parse(&change.user).user;
    (change.wall_ms != 0).then(|| if user.is_empty() { CONTROL_PLANE } else { user }.to_owned())
}

/// Selects the changes that a query asks for and its caller may see, describes them, and counts the work.
pub(super) struct ChangeReader<'a> {
    request: &'a ClusterRequest,
    view: &'a View,
    authorized: &'a Authorized,
    query: &'a HistoryQuery,
    kind: Option<Arc<Kind>>,
    /// The namespace that the query selects. `None` for all namespaces, and for a cluster-scoped kind.
    namespace: Option<&'a str>,
    /// Set if the query selects one object.
    key: Option<Key>,
    /// False if the user may see no change at all.
    pub(super) may_read_objects: bool,
    pub(super) compares_large_objects: bool,
    /// The custom kinds that have been looked up, keyed by the revision of their definition.
    custom_kinds: BTreeMap<Revision, DefinedKind>,
    /// The work done so far, in the unit of [`WORK_MAX`].
    pub(super) work: usize,
}

/// The name of a custom kind in one version of its definition, and whether the definition was being deleted.
struct DefinedKind {
    name: String,
    is_deleting: bool,
}

#[derive(Deserialize)]
struct NamedDefinition {
    metadata: store::Head,
    spec: NamedSpec,
}

#[derive(Deserialize)]
struct NamedSpec {
    names: KindName,
}

#[derive(Deserialize)]
struct KindName {
    kind: String,
}

/// An object before and after a change.
struct ChangedObject {
    old: Option<Value>,
    new: Option<Value>,
    /// False if the versions were too large to parse. Both then hold only their metadata and a few other fields.
    is_comparable: bool,
}

impl<'a> ChangeReader<'a> {
    /// Refuses a query for a kind that the user may not list: an empty answer would say that nothing has changed.
    pub(super) fn new(
        request: &'a ClusterRequest,
        view: &'a View,
        authorized: &'a Authorized,
        query: &'a HistoryQuery,
    ) -> Result<Self, Problem> {
        let may_read_objects = may_read_objects(request, view, authorized)?;
        let find = if may_read_objects { find_former_kind } else { find_kind };
        let kind = query.resource.as_deref().map(|typed| find(request, view, typed)).transpose()?;
        let is_namespaced = kind.as_ref().is_none_or(|kind| kind.is_namespaced());
        let namespace = if is_namespaced { query.namespace.as_deref() } else { None };

        let mut key = None;
        if let Some(kind) = &kind {
            let within = namespace.unwrap_or_default();
            let name = query.name.as_deref().unwrap_or_default();
            let Authorized { identity, cluster } = authorized;
            let listing = Attributes::object("list", kind, within, name);
            authz::check(&request.api.writer.authorizer, view, cluster, identity, &listing)
                .inspect_err(|_| request.credentials.audit_event().forbidden())?;
            if !name.is_empty() && is_namespaced == namespace.is_some() {
                key = Some(request.key_of(kind, within, name)?);
            }
        }

        Ok(Self {
            request,
            view,
            authorized,
            query,
            kind,
            namespace,
            key,
            may_read_objects,
            compares_large_objects: true,
            custom_kinds: BTreeMap::new(),
            work: 0,
        })
    }

    /// Whether the work that one page may take is used up.
    const fn is_exhausted(&self) -> bool {
        self.work > WORK_MAX
    }

    /// Reads the newest few rows in the range after `since` and up to `upto`. Also returns the revision at which the
    /// unread part of the range ends.
    fn read_rows(&self, since: Revision, upto: Revision) -> Result<(HistoryRows, Revision), ReadError> {
        if upto <= since {
            return Ok((Vec::new(), since));
        }

        let view = self.view.at(upto)?;
        let cluster = self.request.cluster.id.as_str();
        if let Some(key) = &self.key {
            let last = view.last_change(key)?.filter(|(revision, _)| *revision > since);
            let rest = last.as_ref().map_or(since, |(revision, _)| previous(*revision));
            return Ok((last.into_iter().collect(), rest));
        }

        let mut after = since.max(upto.get().saturating_sub(REVISIONS_PER_READ).into());
        let rows = view.history(cluster, after, usize::MAX)?;
        if rows.is_empty() {
            // The last change of a quiet cluster can be millions of revisions back, so find it by binary search.
            let mut low = since;
            while after.get() > low.get() + REVISIONS_PER_READ {
                let middle = low.get().midpoint(after.get()).into();
                if view.history(cluster, middle, 1)?.is_empty() { after = middle } else { low = middle }
            }
        }

        Ok((rows, after))
    }

    /// Whether the query asks for a change, and the user may see it.
    fn selects(&mut self, key: &Key, revision: Revision, change: &Change) -> Result<bool, ReadError> {
        let parts = key.parts();
        let resource = (parts.group, parts.resource);
        let namespace = namespace_of(key);
        let is_wanted = self.namespace.is_none_or(|wanted| wanted == namespace)
            && self.query.name.as_ref().is_none_or(|name| name == parts.name);
        let has_wanted_kind = self.kind.as_ref().map_or_else(
            || parts.group != INTERNAL_GROUP && !NOISY.contains(&resource),
            |kind| resource == (&*kind.storage_group, &*kind.plural),
        );
        if !is_wanted || !has_wanted_kind {
            return Ok(false);
        }

        let is_by_system = change.wall_ms != 0 && Author::parse(&change.user).is_system();
        if !is_by_system || self.query.system || self.query.name.is_some() {
            return self.may_list(key, revision, change);
        }

        // Changes by the control plane, its controllers and nodes are hidden, with one exception: custom resources that
        // were deleted with their definition. Nothing else in their namespace would show that they are gone.
        Ok(change.kind() == ChangeKind::Delete
            && registry().stored(parts.group, parts.resource).is_none()
            && self.may_list(key, revision, change)?
            && self.find_custom_kind(&qualify(resource), previous(revision))?.is_some_and(|kind| kind.is_deleting))
    }

    /// Whether the user may see a change. A role in a namespace gives no access to an earlier namespace of the same
    /// name. So if the user's permission comes only from a role in the namespace, this also checks that the change was
    /// not made in such an earlier namespace.
    fn may_list(&self, key: &Key, revision: Revision, change: &Change) -> Result<bool, ReadError> {
        let parts = key.parts();
        let namespace = namespace_of(key);
        let Authorized { identity, cluster } = self.authorized;
        let may_list_in = |namespace: &str| {
            let listing = Attributes {
                verb: "list".into(),
                group: parts.group.into(),
                resource: parts.resource.into(),
                namespace: namespace.into(),
                name: parts.name.into(),
                ..Attributes::default()
            };
            let grant = authz::allows(&self.request.api.writer.authorizer, self.view, cluster, identity, &listing);
            grant.map(|grant| grant.is_some())
        };

        if may_list_in("")? {
            return Ok(true);
        }
        // A query that names a kind was already authorized in `new`, so only other queries need this check.
        if self.kind.is_none() && !may_list_in(namespace)? {
            return Ok(false);
        }

        // The deletion of a Namespace counts as a change in that namespace, although it is gone at that revision.
        let is_namespace = (parts.group, parts.resource) == ("", "namespaces");
        let at = if is_namespace && change.previous_revision != 0 { previous(revision) } else { revision };
        Ok(choose_scope(self.view, &cluster.id, namespace, at)? == namespace)
    }

    /// Describes a change for the response. Returns `None` if the change is not selected, or has changed no field that
    /// is shown.
    pub(super) fn describe(&mut self, revision: Revision, change: &Change) -> Result<Option<ObjectChange>, Problem> {
        allowance::charge_step()?;
        self.work += WORK_OF_ROW;
        let key = Key::from_bytes(change.key.clone()).map_err(|error| Problem::internal(&error.to_string()))?;
        if !self.selects(&key, revision, change)? {
            return Ok(None);
        }

        let parts = key.parts();
        let resource = qualify((parts.group, parts.resource));
        let built_in = registry().stored(parts.group, parts.resource);
        let kind = match built_in {
            Some(kind) => Some(kind.kind.to_string()),
            None => self.find_custom_kind(&resource, previous(revision))?.map(|kind| kind.name.clone()),
        };
        let Some(kind) = kind else { return Ok(None) };

        let ChangedObject { old, new, is_comparable } = self.read_versions(built_in, &key, revision)?;
        let is_marked = |object: &Value| !object["metadata"]["deletionTimestamp"].is_null();
        let shows_creation = self.query.created;
        let mut compare = |old: &Value, new: &Value| {
            if is_comparable {
                self.compare_versions(built_in, old, new)
            } else {
                Ok(vec![mark_omission("too large to compare")])
            }
        };

        let (action, object, fields) = match (&old, &new) {
            (None, None) => return Ok(None),
            (None, Some(new)) if shows_creation => {
                let named = json!({"metadata": {"name": parts.name, "namespace": new["metadata"]["namespace"]}});
                (Action::Create, new, compare(&named, new)?)
            }
            (None, Some(new)) => (Action::Create, new, Vec::new()),
            (Some(old), None) => (if is_marked(old) { Action::Finalize } else { Action::Delete }, old, Vec::new()),
            (Some(old), Some(new)) if is_marked(new) && !is_marked(old) => (Action::Delete, new, Vec::new()),
            (Some(old), Some(new)) => (Action::Update, new, compare(old, new)?),
        };

        if action == Action::Update && fields.is_empty() {
            return Ok(None);
        }

        let is_known = change.wall_ms != 0;
        Ok(Some(ObjectChange {
            revision: revision.get(),
            undo_revision: revision.get().saturating_sub(change.txn_offset + 1),
            restorable: is_restorable(&key, object),
            time: is_known.then(|| format_time(change.wall_ms)),
            user: name_user(change),
            automatic: is_known && Author::parse(&change.user).is_automatic(),
            was_deleting: old.as_ref().is_some_and(is_marked),
            action,
            api_version: built_in
                .map_or_else(|| field::text_or_empty(object, &["apiVersion"]).to_owned(), Kind::api_version),
            kind,
            resource,
            namespace: parts.namespace.to_owned(),
            name: parts.name.to_owned(),
            fields,
        }))
    }

    /// Returns the custom kind that `resource` named at a revision. `None` means that no CustomResourceDefinition had
    /// that name, so the records stored under `resource` are not Kubernetes objects.
    fn find_custom_kind(&mut self, resource: &str, at: Revision) -> Result<Option<&DefinedKind>, ReadError> {
        let key =
            Key::new(self.request.cluster.id.as_str(), cluster_kinds::GROUP, cluster_kinds::RESOURCE, "", resource);
        let Ok(key) = key else { return Ok(None) };

        let Some(defined) = self.view.at(at)?.revision_of(&key)? else { return Ok(None) };
        if !self.custom_kinds.contains_key(&defined) {
            let Some(record) = self.read_record(&key, at)? else { return Ok(None) };
            let (NamedDefinition { metadata, spec }, _) = store::parse_record(&key, &record)?;
            let kind = DefinedKind { name: spec.names.kind, is_deleting: metadata.deletion_timestamp.is_some() };
            self.custom_kinds.insert(defined, kind);
        }

        Ok(self.custom_kinds.get(&defined))
    }

    fn read_record(&mut self, key: &Key, at: Revision) -> Result<Option<Record>, ReadError> {
        let record = self.view.at(at)?.get(key)?;
        self.work += record.as_ref().map_or(0, Record::count_bytes) / READ_BYTES_PER_WORK;
        Ok(record)
    }

    /// Parses as little of an object as is needed to describe its change at `revision`.
    fn read_versions(
        &mut self,
        built_in: Option<&Kind>,
        key: &Key,
        revision: Revision,
    ) -> Result<ChangedObject, Problem> {
        let mut versions = [self.read_record(key, previous(revision))?, self.read_record(key, revision)?];
        if let [Some(old), Some(new)] = &versions {
            let mut common = CommonParts::new(old)?;
            common.narrow_to(new)?;
            versions = [Some(common.omit_from(old)?), Some(common.omit_from(new)?)];
        }

        let bytes: usize = versions.iter().flatten().map(Record::count_bytes).sum();
        let parsed: usize = versions.iter().flatten().map(|record| parsed_bytes(&record.value)).sum();
        let has_fields = versions[1].is_some() && (versions[0].is_some() || self.query.created);
        let is_affordable = parsed <= COMPARED_BYTES_MAX && self.compares_large_objects;
        let is_comparable = bytes < 2 * LARGE_BYTES || (has_fields && is_affordable);
        if is_comparable {
            self.work += bytes.max(parsed / PARSED_BYTES_PER_WORK);
        }

        let parse = |record: Record| match built_in {
            _ if !is_comparable => read_outline(&record),
            Some(kind) => records::parse(&self.request.api.store.root_key, kind, &record),
            // Custom resources are read as they were stored: their definition may have changed since.
            None => stored_json::parse(&record.value).map_err(report_corruption),
        };
        let [old, new] = versions.map(|record| record.map(parse).transpose());
        Ok(ChangedObject { old: old?, new: new?, is_comparable })
    }

    fn compare_versions(
        &mut self,
        built_in: Option<&Kind>,
        old: &Value,
        new: &Value,
    ) -> Result<Vec<FieldChange>, Problem> {
        let sensitive = built_in.map(records::sensitive).unwrap_or_default();
        let found = between_masking(&sensitive, old, new, self.query.status);
        allowance::charge()?;

        self.work += found.bytes + found.list_work;
        Ok(found.changes)
    }
}
