//! Finds the objects that a request selects and its caller may read.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use quilt_proto::{Key, Revision};
use quilt_raft::View;
use quilt_shares::allowance;
use quilt_values::field;
use serde_json::Value;

use super::rules::{self, NAMESPACES, NODES, OWNERS, PODS, Resource, namespace_of, resource_of};
use super::sets;
use super::slot::{Size, Slot};
use super::source::Source;
use crate::access::Authorized;
use crate::access::author::Author;
use crate::access::authz::{self, Attributes, Authorizer};
use crate::access::earlier_namespace::choose_scope;
use crate::http::problem::Problem;
use crate::store::Head;
use crate::write::metadata;

#[derive(Default)]
pub(super) struct Scope {
    /// Group and plural.
    pub(super) resource: Option<(String, String)>,
    pub(super) namespace: Option<String>,
    pub(super) name: Option<String>,
    /// Unless it is empty, only these objects are written.
    pub(super) only: BTreeSet<String>,
}

impl Scope {
    /// The keys in the scope. Those of other kinds and namespaces are not read.
    fn keys(&self, source: &Source) -> Result<Vec<Key>, Problem> {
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

    /// Whether the request asks for this very object.
    pub(super) fn names(&self, key: &Key) -> bool {
        self.name.is_some() && self.contains(key)
    }

    /// Whether the caller knows the name of this object, so that `get` is enough to read it.
    pub(super) fn knows(&self, key: &Key) -> bool {
        self.names(key) || resource_of(key) == NAMESPACES
    }

    /// What a caller needs to learn anything about it.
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

/// The past is read with the permissions of the present.
#[derive(Clone, Copy)]
pub(super) struct Reader<'a> {
    pub(super) authorizer: &'a Authorizer,
    pub(super) view: &'a View,
    pub(super) authorized: &'a Authorized,
    pub(super) slot: &'a Slot,
}

impl Reader<'_> {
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
            Ok::<_, Problem>(may_list || is_known && self.may(&attributes("get", scope, parts.name))?)
        };

        // The Namespace is read only if the roles leave the answer open.
        allowance::charge_step()?;
        if may_read_in("")? {
            return Ok(true);
        }
        if !may_read_in(own)? {
            return Ok(false);
        }
        Ok(at.map_or(Ok(own), |at| choose_scope(self.view, &self.authorized.cluster.id, own, at))? == own)
    }
}

/// Whether an object is absent or being deleted.
pub(super) fn is_gone(view: &View, key: &Key) -> Result<bool, Problem> {
    let head = view.get(key)?.map(|record| Head::read(key, &record)).transpose()?;
    Ok(head.is_none_or(|head| head.deletion_timestamp.is_some()))
}

/// Where a selected object is. Parsed objects take many times their text, so each is parsed again when its turn comes.
pub(super) enum Content {
    InSource,
    /// As it was stored at this revision.
    At(Revision),
    /// An undo has made it of several versions.
    Merged(Value),
}

impl Content {
    pub(super) fn read_object(&self, source: &Source, key: &Key) -> Result<Cow<'_, Value>, Problem> {
        let found = match self {
            Self::InSource => source.get(key)?,
            Self::At(revision) => source.at(*revision)?.get(key)?,
            Self::Merged(object) => return Ok(Cow::Borrowed(object)),
        };
        found.map(|(object, _)| Cow::Owned(object)).ok_or_else(|| Problem::internal("a selected object is missing"))
    }

    pub(super) fn into_object(self, source: &Source, key: &Key) -> Result<Value, Problem> {
        match self {
            Self::Merged(object) => Ok(object),
            stored => stored.read_object(source, key).map(Cow::into_owned),
        }
    }
}

/// What an object needs besides its Namespace and its definition.
pub(super) struct Needs {
    /// The objects that are written before it.
    earlier: Vec<Key>,
    volume: Option<Key>,
    follows_at_once: bool,
}

impl Needs {
    pub(super) fn of(source: &Source, key: &Key, object: &Value) -> Self {
        let owners = field::items(object, &OWNERS).iter().filter_map(|owner| source.owner_key(key, owner));
        Self {
            earlier: owners.chain(rules::prerequisite(key, object)).collect(),
            volume: rules::volume_of(key, object),
            follows_at_once: follows_at_once(key, object),
        }
    }
}

pub(super) struct Selected {
    pub(super) content: Content,
    pub(super) needs: Needs,
}

pub(super) struct Selection<'a> {
    pub(super) source: &'a Source,
    scope: &'a Scope,
    /// `None` reads everything.
    reader: Option<Reader<'a>>,
    pub(super) objects: BTreeMap<Key, Selected>,
    /// Whether a Namespace or a definition is being deleted in the source.
    ending: HashMap<Key, bool>,
    pub(super) unreadable: BTreeSet<String>,
    size: Size,
}

impl<'a> Selection<'a> {
    pub(super) fn new(source: &'a Source, scope: &'a Scope, reader: Option<Reader<'a>>) -> Self {
        let objects = BTreeMap::new();
        let ending = HashMap::new();
        let unreadable = BTreeSet::new();
        Self { source, scope, reader, objects, ending, unreadable, size: Size::default() }
    }

    /// The objects in `scope`, and what they need unless `target` has it.
    pub(super) fn read(
        source: &'a Source,
        scope: &'a Scope,
        reader: Option<Reader<'a>>,
        target: Option<&View>,
    ) -> Result<Self, Problem> {
        let mut selection = Self::new(source, scope, reader);
        for key in scope.keys(source)? {
            selection.add(&key)?;
        }
        if let Some(target) = target.filter(|_| scope.resource.is_some()) {
            selection.add_dependents(target)?;
            selection.add_scaled_claims(target)?;
        }
        selection.add_needed(target, |_| true)?;
        selection.objects.retain(|key, _| scope.is_among_only(key));
        Ok(selection)
    }

    /// Adds those of [`Self::needed`] that are wanted, unless `target` has them.
    pub(super) fn add_needed(
        &mut self,
        target: Option<&View>,
        is_wanted: impl Fn(&Key) -> bool,
    ) -> Result<(), Problem> {
        for key in self.needed().iter().filter(|key| is_wanted(key)) {
            if target.map(|target| target.revision_of(key)).transpose()?.flatten().is_none() {
                self.add(key)?;
            }
        }
        Ok(())
    }

    /// The Namespaces, definitions and volumes of the selected objects.
    fn needed(&self) -> BTreeSet<Key> {
        self.objects.iter().flat_map(|(key, object)| rules::parents(key).chain(object.needs.volume.clone())).collect()
    }

    /// Returns whether the object is new in the selection.
    fn add(&mut self, key: &Key) -> Result<bool, Problem> {
        if self.objects.contains_key(key) || !self.authorize(self.source, key)? {
            return Ok(false);
        }
        if !self.scope.names(key) && self.has_ending_parent(key)? {
            return Ok(false);
        }

        let Some(object) = self.load(self.source, key)? else { return Ok(false) };
        let needs = Needs::of(self.source, key, &object);
        self.objects.insert(key.clone(), Selected { content: Content::InSource, needs });
        Ok(true)
    }

    /// Returns whether the caller may read an object. If not, its kind is noted.
    fn authorize(&mut self, from: &Source, key: &Key) -> Result<bool, Problem> {
        if self.may_read(from, key)? {
            return Ok(true);
        }

        let resource = rules::qualify(resource_of(key));
        if !self.unreadable.contains(&resource) && from.contains(key)? {
            self.unreadable.insert(resource);
        }
        Ok(false)
    }

    fn load(&mut self, from: &Source, key: &Key) -> Result<Option<Value>, Problem> {
        let Some((object, size)) = from.restorable(key)? else { return Ok(None) };
        self.count_size(size)?;
        Ok(Some(object))
    }

    pub(super) fn count_size(&mut self, size: Size) -> Result<(), Problem> {
        self.size.add(size)?;
        self.reader.map_or(Ok(()), |reader| reader.slot.cover(self.size))
    }

    pub(super) fn may_read(&self, from: &Source, key: &Key) -> Result<bool, Problem> {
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

    /// Adds what was deleted together with the selected objects.
    fn add_dependents(&mut self, target: &View) -> Result<(), Problem> {
        let mut open = Vec::new();
        for key in self.objects.keys() {
            // The second part of a restore finds the owners in place.
            open.extend((!self.scope.only.is_empty() || is_gone(target, key)?).then(|| key.clone()));
        }
        let mut dependents = map_dependents(self.source, &open)?;
        while let Some(owner) = open.pop() {
            for key in dependents.remove(&owner).unwrap_or_default() {
                open.extend(self.add(&key)?.then_some(key));
            }
        }
        Ok(())
    }

    /// Adds the claims that the selected StatefulSets have given up by being scaled down or deleted. They would get
    /// empty ones, or have got them already.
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

    /// The objects of `target` in the scope that the source does not have, in the order of their deletion.
    pub(super) fn surplus(&mut self, target: &Source) -> Result<Vec<Key>, Problem> {
        let needed = self.needed();
        let mut surplus = Vec::new();
        for key in self.scope.keys(target)? {
            if !self.objects.contains_key(&key)
                && self.scope.is_among_only(&key)
                && !needed.contains(&key)
                && resource_of(&key) != NODES
                && self.authorize(target, &key)?
                && let Some(object) = self.load(target, &key)?
                && self.may_read(self.source, &key)?
                && (self.scope.names(&key) || rules::is_pruned(&key, &object))
            {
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

    /// Each object after its definition, its Namespace and its owners, so that garbage collection never finds an owner missing.
    pub(super) fn into_ordered(self) -> Vec<(Key, Content)> {
        let mut objects: Vec<(Key, Selected)> = self.objects.into_iter().collect();
        objects.sort_by_cached_key(|(key, _)| rules::rank(key));
        let positions: HashMap<&Key, usize> = objects.iter().map(|(key, _)| key).zip(0..).collect();
        let mut waits = vec![0_usize; objects.len()];
        let mut followers = vec![Vec::new(); objects.len()];
        for (at, (key, object)) in objects.iter().enumerate() {
            let earlier = object.needs.earlier.iter().cloned().chain(rules::parents(key));
            for before in earlier.filter_map(|key| positions.get(&key).copied()) {
                waits[at] += 1;
                followers[before].push(at);
            }
        }
        let urgency: Vec<_> = objects.iter().map(|(_, object)| !object.needs.follows_at_once).zip(0..).collect();
        let mut ready: BTreeSet<(bool, usize)> = urgency.iter().copied().filter(|(_, at)| waits[*at] == 0).collect();
        let mut left: BTreeMap<usize, (Key, Selected)> = objects.into_iter().enumerate().collect();
        let mut ordered = Vec::new();
        // None is ready if objects own each other.
        while let Some(at) = ready.pop_first().map(|(_, at)| at).or_else(|| left.keys().next().copied()) {
            ordered.extend(left.remove(&at).map(|(key, object)| (key, object.content)));
            for follower in std::mem::take(&mut followers[at]) {
                waits[follower] -= 1;
                ready.extend((waits[follower] == 0).then_some(urgency[follower]));
            }
        }
        ordered
    }
}

/// What is deleted with each object, as far as it may be reached from the `roots`.
pub(super) fn map_dependents(source: &Source, roots: &[Key]) -> Result<HashMap<Key, Vec<Key>>, Problem> {
    let namespaces: BTreeSet<&str> = roots.iter().map(namespace_of).collect();
    let mut dependents: HashMap<Key, Vec<Key>> = HashMap::new();
    if namespaces.is_empty() {
        return Ok(dependents);
    }
    let only = namespaces.first().copied().filter(|name| namespaces.len() == 1 && !name.is_empty());
    // An owner makes its Pods itself.
    let has_pods = roots.iter().any(|key| resource_of(key) == NAMESPACES);
    let keys = source.keys(only, |resource| rules::is_restored(resource) && (has_pods || resource != PODS))?;
    for key in keys.iter().filter(|key| namespaces.contains("") || namespaces.contains(key.parts().namespace)) {
        let Some((object, _)) = source.restorable(key)? else { continue };
        let owners = field::items(&object, &OWNERS).iter().filter_map(|owner| source.owner_key(key, owner));
        owners.chain(rules::parents(key)).for_each(|owner| dependents.entry(owner).or_default().push(key.clone()));
    }
    Ok(dependents)
}

/// What is deleted with `root`, without what controllers have made for owners that go too. Their claims are listed.
/// `dependents` is from [`map_dependents`], and `surplus` is deleted as well.
pub(super) fn list_contents(
    (source, view): (&Source, &View),
    (dependents, surplus): (&HashMap<Key, Vec<Key>>, &HashSet<Key>),
    root: &Key,
) -> Result<Vec<Key>, Problem> {
    let mut reached = BTreeSet::from([root]);
    let mut open = vec![root];
    while let Some(owner) = open.pop() {
        allowance::charge_step()?;
        open.extend(dependents.get(owner).into_iter().flatten().filter(|key| reached.insert(key)));
    }
    let is_contained = |key: &Key| rules::parents(key).any(|parent| reached.contains(&parent));
    let goes = |key: &Key| reached.contains(key) || surplus.contains(key) || is_contained(key);
    let mut contents = Vec::new();
    for &key in reached.iter().filter(|key| **key != root && !surplus.contains(key) && !rules::is_default_account(key))
    {
        let Some((object, _)) = source.restorable(key)? else { continue };
        let owners = field::items(&object, &OWNERS);
        let follows =
            !owners.is_empty() && owners.iter().filter_map(|it| source.owner_key(key, it)).all(|it| goes(&it));
        let is_of_person = || {
            let last = view.last_change(key)?;
            Ok::<_, Problem>(last.is_some_and(|(_, change)| !Author::parse(&change.user).is_automatic()))
        };
        if if follows { resource_of(key) == rules::CLAIMS || is_of_person()? } else { is_contained(key) } {
            contents.push(key.clone());
        }
    }
    contents.sort_by_key(|key| resource_of(key) != rules::CLAIMS);
    Ok(contents)
}

/// Whether a controller would make another such object, unless this one is in the transaction of its owner or Namespace.
pub(super) fn follows_at_once(key: &Key, object: &Value) -> bool {
    rules::is_default_account(key) || !field::items(object, &OWNERS).is_empty()
}
