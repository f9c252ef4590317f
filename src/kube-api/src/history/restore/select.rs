//! Selects the objects of a restore or an export: those in the request's [`Scope`] that the caller may read, and the
//! objects that they need.
//!
//! The *source* is the earlier state that the objects come from, and the *target* is the cluster that they are written
//! to. A *definition* is a CustomResourceDefinition, and a *claim* is a PersistentVolumeClaim.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use quilt_proto::{Key, Revision};
use quilt_raft::View;
use quilt_shares::allowance;
use quilt_values::field;
use serde_json::Value;

use super::rules::{self, NAMESPACES, NODES, OWNERS, PODS, Resource, namespace_of, resource_of};
use super::sets;
use super::slot::{ObjectsSize, RestoreSlot};
use super::source::ObjectSource;
use crate::access::Authorized;
use crate::access::author::Author;
use crate::access::authz::{self, Attributes, Authorizer};
use crate::access::earlier_namespace::choose_scope;
use crate::http::problem::Problem;
use crate::store::Head;
use crate::write::metadata;

/// The objects that a request asks for. A field that is `None` does not narrow the scope.
#[derive(Default)]
pub(super) struct Scope {
    /// The API group and the plural name of the resource.
    pub(super) resource: Option<(String, String)>,
    pub(super) namespace: Option<String>,
    pub(super) name: Option<String>,
    /// Unless this is empty, only these objects are written. They are named as in messages, such as `deployments.apps
    /// shop/web`.
    pub(super) only: BTreeSet<String>,
}

impl Scope {
    /// Returns the keys of `source` that are in the scope. Keys of other kinds and namespaces are not read.
    fn keys(&self, source: &ObjectSource) -> Result<Vec<Key>, Problem> {
        let is_selected = |resource: Resource<'_>| {
            let is_named = |(group, plural): &(String, String)| resource == (group.as_str(), plural.as_str());
            self.resource.as_ref().map_or_else(|| rules::is_restored(resource), is_named)
        };

        let mut keys = source.keys(self.namespace.as_deref(), is_selected)?;
        keys.retain(|key| self.contains(key));
        Ok(keys)
    }

    pub(super) fn is_among_only(&self, key: &Key) -> bool {
        self.only.is_empty() || self.only.contains(&rules::describe(key))
    }

    pub(super) fn contains(&self, key: &Key) -> bool {
        self.resource.as_ref().is_none_or(|(group, plural)| resource_of(key) == (group.as_str(), plural.as_str()))
            && self.namespace.as_ref().is_none_or(|namespace| namespace == namespace_of(key))
            && self.name.as_ref().is_none_or(|name| name == key.parts().name)
    }

    /// Whether the request asks for this object by its name.
    pub(super) fn names(&self, key: &Key) -> bool {
        self.name.is_some() && self.contains(key)
    }

    /// Whether the caller knows the name of this object, so that `get` is enough to read it.
    pub(super) fn knows(&self, key: &Key) -> bool {
        self.names(key) || resource_of(key) == NAMESPACES
    }

    /// Returns the permission that a caller needs to learn anything about the scope.
    pub(super) fn permission(&self) -> Attributes {
        let (group, resource) = self.resource.clone().unwrap_or_else(|| (String::new(), NAMESPACES.1.to_owned()));
        let mut namespace = self.namespace.clone();
        let mut name = self.name.clone();

        if (group.as_str(), resource.as_str()) == NAMESPACES {
            name = name.or_else(|| namespace.take());
            namespace.clone_from(&name);
        }

        let verb = if name.is_some() { "get" } else { "list" }.to_owned();
        let namespace = namespace.unwrap_or_default();
        let name = name.unwrap_or_default();
        Attributes { verb, group, resource, namespace, name, ..Attributes::default() }
    }
}

/// Decides what the caller may read. Earlier versions of objects are read with the permissions that the caller has now.
#[derive(Clone, Copy)]
pub(super) struct CallerAccess<'a> {
    pub(super) authorizer: &'a Authorizer,
    pub(super) view: &'a View,
    pub(super) authorized: &'a Authorized,
    pub(super) slot: &'a RestoreSlot,
}

impl CallerAccess<'_> {
    pub(super) fn may(&self, attributes: &Attributes) -> Result<bool, Problem> {
        let Authorized { identity, cluster } = self.authorized;
        Ok(authz::allows(self.authorizer, self.view, cluster, identity, attributes)?.is_some())
    }

    /// Whether the caller may read an object as it was `at` a revision. `get` is enough if the caller knows its name.
    pub(super) fn may_read(&self, key: &Key, is_known: bool, at: Option<Revision>) -> Result<bool, Problem> {
        let parts = key.parts();
        let own = namespace_of(key);
        let attributes = |verb: &str, namespace: &str, name: &str| Attributes {
            verb: verb.into(),
            group: parts.group.into(),
            resource: parts.resource.into(),
            namespace: namespace.into(),
            name: name.into(),
            ..Attributes::default()
        };
        let may_read_in = |scope: &str| {
            let may_list = self.may(&attributes("list", if parts.namespace.is_empty() { "" } else { scope }, ""))?;
            Ok::<_, Problem>(may_list || (is_known && self.may(&attributes("get", scope, parts.name))?))
        };

        // A role in a namespace gives no access to an earlier namespace of the same name. Checking whether the object
        // was in such an earlier namespace needs a read of the Namespace, so it comes last.
        allowance::charge_step()?;
        if may_read_in("")? {
            return Ok(true);
        }
        if !may_read_in(own)? {
            return Ok(false);
        }

        let Some(at) = at else { return Ok(true) };
        Ok(choose_scope(self.view, &self.authorized.cluster.id, own, at)? == own)
    }
}

/// Whether an object is absent or being deleted.
pub(super) fn is_gone(view: &View, key: &Key) -> Result<bool, Problem> {
    let head = view.get(key)?.map(|record| Head::read(key, &record)).transpose()?;
    Ok(head.is_none_or(|head| head.deletion_timestamp.is_some()))
}

/// Where to find the content of a selected object. A parsed object takes many times the memory of its text, so it is
/// not kept, but parsed again when it is needed.
pub(super) enum ObjectContent {
    /// The object is in the source.
    InSource,
    /// The object is the version that was stored at this revision.
    At(Revision),
    /// The object was merged from several versions, to undo some of its writes and keep the later ones.
    Merged(Value),
}

impl ObjectContent {
    pub(super) fn read_object(&self, source: &ObjectSource, key: &Key) -> Result<Cow<'_, Value>, Problem> {
        let found = match self {
            Self::InSource => source.get(key)?,
            Self::At(revision) => source.at(*revision)?.get(key)?,
            Self::Merged(object) => return Ok(Cow::Borrowed(object)),
        };
        found.map(|(object, _)| Cow::Owned(object)).ok_or_else(|| Problem::internal("a selected object is missing"))
    }

    pub(super) fn into_object(self, source: &ObjectSource, key: &Key) -> Result<Value, Problem> {
        match self {
            Self::Merged(object) => Ok(object),
            stored => stored.read_object(source, key).map(Cow::into_owned),
        }
    }
}

/// The objects that a selected object depends on, besides its Namespace and its definition.
pub(super) struct Dependencies {
    /// The objects that have to be written before it.
    earlier: Vec<Key>,
    /// The volume of a claim.
    volume: Option<Key>,
    /// See [`follows_at_once`].
    follows_at_once: bool,
}

impl Dependencies {
    pub(super) fn new(source: &ObjectSource, key: &Key, object: &Value) -> Self {
        let owners = field::items(object, &OWNERS).iter().filter_map(|owner| source.owner_key(key, owner));
        Self {
            earlier: owners.chain(rules::prerequisite(key, object)).collect(),
            volume: rules::volume_of(key, object),
            follows_at_once: follows_at_once(key, object),
        }
    }
}

pub(super) struct Selected {
    pub(super) content: ObjectContent,
    pub(super) needs: Dependencies,
}

pub(super) struct Selection<'a> {
    pub(super) source: &'a ObjectSource,
    scope: &'a Scope,
    /// `None` if no permissions are checked.
    reader: Option<CallerAccess<'a>>,
    pub(super) objects: BTreeMap<Key, Selected>,
    /// For each Namespace or definition that has been looked up, whether it is being deleted in the source.
    ending: HashMap<Key, bool>,
    /// The resources that were left out because the caller may not list them.
    pub(super) unreadable: BTreeSet<String>,
    size: ObjectsSize,
}

impl<'a> Selection<'a> {
    pub(super) fn new(source: &'a ObjectSource, scope: &'a Scope, reader: Option<CallerAccess<'a>>) -> Self {
        let objects = BTreeMap::new();
        let ending = HashMap::new();
        let unreadable = BTreeSet::new();
        Self { source, scope, reader, objects, ending, unreadable, size: ObjectsSize::default() }
    }

    /// Selects the objects in `scope`, and the objects that they need and `target` lacks.
    pub(super) fn read(
        source: &'a ObjectSource,
        scope: &'a Scope,
        reader: Option<CallerAccess<'a>>,
        target: Option<&View>,
    ) -> Result<Self, Problem> {
        let mut selection = Self::new(source, scope, reader);

        for key in scope.keys(source)? {
            selection.add(&key)?;
        }
        if let Some(target) = target
            && scope.resource.is_some()
        {
            selection.add_dependents(target)?;
            selection.add_scaled_claims(target)?;
        }

        selection.add_needed(target, |_| true)?;
        selection.objects.retain(|key, _| scope.is_among_only(key));
        Ok(selection)
    }

    /// Adds the Namespaces, definitions and volumes of the selected objects that `target` lacks, as far as `is_wanted`
    /// accepts them.
    pub(super) fn add_needed(
        &mut self,
        target: Option<&View>,
        is_wanted: impl Fn(&Key) -> bool,
    ) -> Result<(), Problem> {
        for key in self.needed().iter().filter(|key| is_wanted(key)) {
            let exists = match target {
                Some(target) => target.revision_of(key)?.is_some(),
                None => false,
            };
            if !exists {
                self.add(key)?;
            }
        }
        Ok(())
    }

    /// Returns the keys of the Namespaces, definitions and volumes of the selected objects.
    fn needed(&self) -> BTreeSet<Key> {
        self.objects.iter().flat_map(|(key, object)| rules::parents(key).chain(object.needs.volume.clone())).collect()
    }

    /// Adds an object of the source, if it can be restored and the caller may read it. Returns whether it is new in the
    /// selection.
    fn add(&mut self, key: &Key) -> Result<bool, Problem> {
        if self.objects.contains_key(key) || !self.authorize(self.source, key)? {
            return Ok(false);
        }
        if !self.scope.names(key) && self.has_ending_parent(key)? {
            return Ok(false);
        }

        let Some(object) = self.load(self.source, key)? else { return Ok(false) };
        let needs = Dependencies::new(self.source, key, &object);
        self.objects.insert(key.clone(), Selected { content: ObjectContent::InSource, needs });
        Ok(true)
    }

    /// Returns whether the caller may read an object. If not, notes its resource as unreadable.
    fn authorize(&mut self, from: &ObjectSource, key: &Key) -> Result<bool, Problem> {
        if self.may_read(from, key)? {
            return Ok(true);
        }

        let resource = rules::qualify(resource_of(key));
        if !self.unreadable.contains(&resource) && from.contains(key)? {
            self.unreadable.insert(resource);
        }
        Ok(false)
    }

    fn load(&mut self, from: &ObjectSource, key: &Key) -> Result<Option<Value>, Problem> {
        let Some((object, size)) = from.restorable(key)? else { return Ok(None) };
        self.count_size(size)?;
        Ok(Some(object))
    }

    pub(super) fn count_size(&mut self, size: ObjectsSize) -> Result<(), Problem> {
        self.size.add(size)?;
        self.reader.map_or(Ok(()), |reader| reader.slot.cover(self.size))
    }

    pub(super) fn may_read(&self, from: &ObjectSource, key: &Key) -> Result<bool, Problem> {
        self.reader.map_or(Ok(true), |reader| reader.may_read(key, self.scope.knows(key), from.revision()))
    }

    fn has_ending_parent(&mut self, key: &Key) -> Result<bool, Problem> {
        for parent in rules::parents(key) {
            let is_ending = match self.ending.get(&parent) {
                Some(known) => *known,
                None => self.source.get(&parent)?.is_some_and(|(parent, _)| metadata::is_deleting(&parent)),
            };
            self.ending.insert(parent, is_ending);
            if is_ending {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Adds the objects that were deleted together with the selected ones.
    fn add_dependents(&mut self, target: &View) -> Result<(), Problem> {
        let mut open = Vec::new();
        for key in self.objects.keys() {
            // If the scope has `only`, also follow owners that exist. Such a request restores the objects that an
            // earlier request has skipped because their webhook was down, and that request has created the owners
            // again.
            if !self.scope.only.is_empty() || is_gone(target, key)? {
                open.push(key.clone());
            }
        }

        let mut dependents = map_dependents(self.source, &open)?;
        while let Some(owner) = open.pop() {
            for key in dependents.remove(&owner).unwrap_or_default() {
                let is_new = self.add(&key)?;
                if is_new {
                    open.push(key);
                }
            }
        }
        Ok(())
    }

    /// Adds the claims that were deleted when the selected StatefulSets were scaled down or deleted. Otherwise their
    /// Pods would get new, empty claims, or keep the empty ones that they have got since.
    fn add_scaled_claims(&mut self, target: &View) -> Result<(), Problem> {
        let is_wanted = |key: &&Key| resource_of(key) == rules::SETS && !self.source.is_sent();
        for key in Vec::from_iter(self.objects.keys().filter(is_wanted).cloned()) {
            let set = self.source.get(&key)?.filter(|(set, _)| sets::deletes_claims(set));
            let Some((set, _)) = set else { continue };
            for (claim, _) in sets::find_claims(self.source, &key, &set)? {
                let Some((earlier, _)) = self.source.get(&claim)? else { continue };
                if sets::has_lost_volume(target, &claim, &earlier)? {
                    self.add(&claim)?;
                }
            }
        }
        Ok(())
    }

    /// Returns the objects of `target` in the scope that the source lacks, in the order in which they are to be
    /// deleted.
    pub(super) fn surplus(&mut self, target: &ObjectSource) -> Result<Vec<Key>, Problem> {
        let needed = self.needed();
        let mut surplus = Vec::new();
        for key in self.scope.keys(target)? {
            let is_candidate = !self.objects.contains_key(&key)
                && self.scope.is_among_only(&key)
                && !needed.contains(&key)
                && resource_of(&key) != NODES;
            if !is_candidate || !self.authorize(target, &key)? {
                continue;
            }

            let Some(object) = self.load(target, &key)? else { continue };
            // Check the permission in the source too: an object that the caller may not read there is not selected even
            // if the source has it, and must not be taken for one that the source lacks.
            if self.may_read(self.source, &key)? && (self.scope.names(&key) || rules::is_pruned(&key, &object)) {
                surplus.push(key);
            }
        }

        surplus.sort_by_cached_key(|key| std::cmp::Reverse(rules::rank(key)));
        Ok(surplus)
    }

    pub(super) fn notes(&self) -> Vec<String> {
        let kinds: Vec<&str> = self.unreadable.iter().map(String::as_str).collect();
        let note = format!("Left out, because you may not list them: {}.", kinds.join(", "));
        if kinds.is_empty() { Vec::new() } else { vec![note] }
    }

    /// Returns the objects in the order of writing, by a topological sort (Kahn's algorithm): each comes after its
    /// definition, its Namespace and its owners, so that garbage collection never finds an owner missing.
    ///
    /// Among the objects that are ready, those that must [follow at once](follows_at_once) come first, and then the
    /// fixed order of kinds in `rules::rank` decides.
    pub(super) fn into_ordered(self) -> Vec<(Key, ObjectContent)> {
        let mut objects: Vec<(Key, Selected)> = self.objects.into_iter().collect();
        objects.sort_by_cached_key(|(key, _)| rules::rank(key));

        // Build the graph. Objects are identified by their position in `objects`.
        let positions: HashMap<&Key, usize> = objects.iter().map(|(key, _)| key).zip(0..).collect();
        let mut in_degree = vec![0_usize; objects.len()];
        let mut followers = vec![Vec::new(); objects.len()];
        for (at, (key, object)) in objects.iter().enumerate() {
            let earlier = object.needs.earlier.iter().cloned().chain(rules::parents(key));
            for before in earlier.filter_map(|key| positions.get(&key).copied()) {
                in_degree[at] += 1;
                followers[before].push(at);
            }
        }

        let priorities: Vec<_> = objects.iter().map(|(_, object)| !object.needs.follows_at_once).zip(0..).collect();
        let mut ready: BTreeSet<(bool, usize)> =
            priorities.iter().copied().filter(|(_, at)| in_degree[*at] == 0).collect();
        let mut remaining: BTreeMap<usize, (Key, Selected)> = objects.into_iter().enumerate().collect();
        let mut ordered = Vec::new();

        // If objects own each other in a cycle, none is ready, and the first remaining one breaks the cycle.
        while let Some(at) = ready.pop_first().map(|(_, at)| at).or_else(|| remaining.keys().next().copied()) {
            if let Some((key, object)) = remaining.remove(&at) {
                ordered.push((key, object.content));
            }
            for follower in std::mem::take(&mut followers[at]) {
                in_degree[follower] -= 1;
                if in_degree[follower] == 0 {
                    ready.insert(priorities[follower]);
                }
            }
        }

        ordered
    }
}

/// Maps each owner, Namespace and definition to the objects that are deleted with it. Only the namespaces that can be
/// reached from `roots` are read.
pub(super) fn map_dependents(source: &ObjectSource, roots: &[Key]) -> Result<HashMap<Key, Vec<Key>>, Problem> {
    let namespaces: BTreeSet<&str> = roots.iter().map(namespace_of).collect();
    let mut dependents: HashMap<Key, Vec<Key>> = HashMap::new();

    if namespaces.is_empty() {
        return Ok(dependents);
    }

    let only = namespaces.first().copied().filter(|name| namespaces.len() == 1 && !name.is_empty());
    // An owner creates its Pods itself, so Pods matter only if a whole Namespace is among the roots.
    let has_pods = roots.iter().any(|key| resource_of(key) == NAMESPACES);
    let keys = source.keys(only, |resource| rules::is_restored(resource) && (has_pods || resource != PODS))?;

    for key in keys.iter().filter(|key| namespaces.contains("") || namespaces.contains(key.parts().namespace)) {
        let Some((object, _)) = source.restorable(key)? else { continue };
        let owners = field::items(&object, &OWNERS).iter().filter_map(|owner| source.owner_key(key, owner));
        for owner in owners.chain(rules::parents(key)) {
            dependents.entry(owner).or_default().push(key.clone());
        }
    }

    Ok(dependents)
}

/// Lists the objects that are deleted with `root`, claims first. An object whose owners are all deleted too is listed
/// only if it is a claim, or if a person has written it last.
///
/// `dependents` comes from [`map_dependents`], and `surplus` holds the other objects that the restore deletes.
pub(super) fn list_contents(
    source: &ObjectSource,
    view: &View,
    dependents: &HashMap<Key, Vec<Key>>,
    surplus: &HashSet<Key>,
    root: &Key,
) -> Result<Vec<Key>, Problem> {
    let mut reached = BTreeSet::from([root]);
    let mut open = vec![root];
    while let Some(owner) = open.pop() {
        allowance::charge_step()?;
        for key in dependents.get(owner).into_iter().flatten() {
            let is_new = reached.insert(key);
            if is_new {
                open.push(key);
            }
        }
    }

    let is_contained = |key: &Key| rules::parents(key).any(|parent| reached.contains(&parent));
    let is_deleted = |key: &Key| reached.contains(key) || surplus.contains(key) || is_contained(key);

    let mut contents = Vec::new();
    for &key in reached.iter().filter(|key| **key != root && !surplus.contains(key) && !rules::is_default_account(key))
    {
        let Some((object, _)) = source.restorable(key)? else { continue };
        let owners = field::items(&object, &OWNERS);
        let goes_with_owners = !owners.is_empty()
            && owners.iter().filter_map(|owner| source.owner_key(key, owner)).all(|owner| is_deleted(&owner));

        let is_listed = if goes_with_owners {
            resource_of(key) == rules::CLAIMS || was_last_written_by_person(view, key)?
        } else {
            is_contained(key)
        };
        if is_listed {
            contents.push(key.clone());
        }
    }

    contents.sort_by_key(|key| resource_of(key) != rules::CLAIMS);
    Ok(contents)
}

fn was_last_written_by_person(view: &View, key: &Key) -> Result<bool, Problem> {
    let last = view.last_change(key)?;
    Ok(last.is_some_and(|(_, change)| !Author::parse(&change.user).is_automatic()))
}

/// Whether the object has to be in the same transaction as its owner or its Namespace. Otherwise a controller would
/// create another one in its place.
pub(super) fn follows_at_once(key: &Key, object: &Value) -> bool {
    rules::is_default_account(key) || !field::items(object, &OWNERS).is_empty()
}
