//! [`ObjectSource`]: the objects that a restore or an export reads. They are either those of a cluster at one revision,
//! or a list that a client has sent.
//!
//! A source also knows the CustomResourceDefinitions, here called *definitions*, that its custom resources need.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::ControlFlow;
use std::sync::Arc;

use quilt_objects::kinds::registry::registry;
use quilt_objects::kinds::{Verb, split_api_version};
use quilt_proto::{Key, KeyPrefix, Record, Revision};
use quilt_raft::View;
use quilt_shares::allowance;
use quilt_values::{canonical, document, field};
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use serde_json::value::RawValue;

use super::rules::{self, DEFINITIONS, NAMESPACES, PODS, Resource, resource_of};
use super::slot::ObjectsSize;
use crate::http::problem::Problem;
use crate::store::seal::RootKey;
use crate::store::{self, records};
use crate::write::metadata;

/// A definition without its schemas.
#[derive(Deserialize)]
struct Outline {
    spec: Definition,
}

#[derive(Clone, Deserialize)]
struct Definition {
    group: String,
    scope: String,
    names: Names,
    #[serde(default)]
    versions: Vec<Version>,
}

#[derive(Clone, Deserialize)]
struct Version {
    #[serde(default)]
    subresources: Value,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Names {
    kind: String,
    plural: String,
    singular: String,
    short_names: Vec<String>,
}

/// The definitions of a cluster's custom resources, keyed by API group.
#[derive(Default)]
struct Definitions(HashMap<String, Vec<Definition>>);

impl Definitions {
    fn read(view: &View, cluster: &str) -> Result<Self, Problem> {
        let mut found = Self::default();
        let prefix = KeyPrefix::resource(cluster, DEFINITIONS.0, DEFINITIONS.1).map_err(|_| Problem::no_such_path())?;
        store::visit(view, &prefix, |key, record| {
            found.add(store::parse_record(key, record)?.0);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(found)
    }

    fn add(&mut self, outline: Outline) {
        self.0.entry(outline.spec.group.clone()).or_default().push(outline.spec);
    }

    fn find(&self, group: &str, matches: impl Fn(&Names) -> bool) -> Option<&Definition> {
        self.0.get(group)?.iter().rfind(|definition| matches(&definition.names))
    }
}

enum Objects {
    Stored(View, RootKey),
    /// The objects are kept as text, which takes a fraction of the memory of parsed values.
    Sent(BTreeMap<Key, Box<RawValue>>),
}

pub(super) struct ObjectSource {
    cluster: String,
    definitions: Arc<Definitions>,
    objects: Objects,
}

impl ObjectSource {
    /// Returns the source with the objects that `cluster` has in `view`.
    pub(super) fn stored(view: &View, root: &RootKey, cluster: &str) -> Result<Self, Problem> {
        let objects = Objects::Stored(view.clone(), root.clone());
        Ok(Self { cluster: cluster.to_owned(), definitions: Definitions::read(view, cluster)?.into(), objects })
    }

    /// Returns the source with the objects of `past`, which also knows the kinds that were defined between `past` and
    /// `now`.
    pub(super) fn since(past: &View, now: &View, root: &RootKey, cluster: &str) -> Result<Self, Problem> {
        let mut definitions = Definitions::read(past, cluster)?;
        for (group, later) in Definitions::read(now, cluster)?.0 {
            definitions.0.entry(group).or_default().extend(later);
        }

        let objects = Objects::Stored(past.clone(), root.clone());
        Ok(Self { cluster: cluster.to_owned(), definitions: definitions.into(), objects })
    }

    /// Returns a source with the same kinds, and the objects of another revision.
    pub(super) fn at(&self, revision: Revision) -> Result<Self, Problem> {
        let Objects::Stored(view, root) = &self.objects else {
            return Err(Problem::internal("sent objects have no past"));
        };
        let objects = Objects::Stored(view.at(revision)?, root.clone());
        Ok(Self { cluster: self.cluster.clone(), definitions: Arc::clone(&self.definitions), objects })
    }

    /// Whether the status of an object is a subresource.
    pub(super) fn has_status(&self, key: &Key) -> bool {
        let (group, plural) = resource_of(key);
        let custom = || {
            let definition = self.definitions.find(group, |names| names.plural == plural);
            definition.is_some_and(|found| found.versions.iter().any(|it| it.subresources.get("status").is_some()))
        };
        registry().stored(group, plural).map_or_else(custom, |kind| kind.subresource("status").is_some())
    }

    /// Returns the source with the list of `objects` that a client has sent. The definition of each custom resource
    /// must be among them, or in `view`.
    pub(super) fn sent(view: &View, cluster: &str, objects: &RawValue) -> Result<Self, Problem> {
        let mut definitions = Definitions::read(view, cluster)?;
        visit_sent(objects, |_, object| {
            if object["kind"] == "CustomResourceDefinition"
                && let Ok(outline) = Outline::deserialize(object)
            {
                definitions.add(outline);
            }
            Ok(())
        })?;

        let definitions = Arc::new(definitions);
        let source = Self { cluster: cluster.to_owned(), definitions, objects: Objects::Sent(BTreeMap::new()) };
        let mut by_key = BTreeMap::new();
        visit_sent(objects, |text, object| {
            let name = field::text_or_empty(&object, &["metadata", "name"]);
            let namespace = field::text(&object, &["metadata", "namespace"]).filter(|name| !name.is_empty());
            let Some(key) = source.key_of(&object, namespace.unwrap_or("default"), name) else {
                let [version, kind] = ["apiVersion", "kind"].map(|field| field::text_or_empty(&object, &[field]));
                return Err(format!(
                    "cannot store \"{name:.253}\" as kind \"{kind:.64}\" of \"{version:.253}\"; a custom resource needs its \
                     definition, in the cluster or among the objects"
                ));
            };

            if by_key.insert(key.clone(), text.to_owned()).is_some() {
                return Err(format!("{} is there twice", rules::describe(&key)));
            }
            Ok(())
        })?;

        Ok(Self { objects: Objects::Sent(by_key), ..source })
    }

    /// Returns the revision of the objects, or `None` if a client has sent them.
    pub(super) fn revision(&self) -> Option<Revision> {
        match &self.objects {
            Objects::Stored(view, _) => Some(view.revision()),
            Objects::Sent(_) => None,
        }
    }

    pub(super) const fn is_sent(&self) -> bool {
        matches!(self.objects, Objects::Sent(_))
    }

    /// Counts the sent objects that are never restored.
    pub(super) fn count_left_out(&self) -> Result<usize, Problem> {
        let Objects::Sent(objects) = &self.objects else { return Ok(0) };

        let mut count = 0;
        for key in objects.keys() {
            count += usize::from(!rules::is_restored(resource_of(key)) || self.restorable(key)?.is_none());
        }
        Ok(count)
    }

    /// Returns the key of an object with the `apiVersion` and `kind` of `typed`, if objects of that kind are stored.
    fn key_of(&self, typed: &Value, namespace: &str, name: &str) -> Option<Key> {
        let (group, version) = split_api_version(field::text(typed, &["apiVersion"])?);
        let kind = field::text(typed, &["kind"])?;
        let (group, plural, is_namespaced) = match registry().kind(group, version, kind) {
            Some(kind) if kind.allows(Verb::Watch) => (&*kind.storage_group, &*kind.plural, kind.is_namespaced()),
            Some(_) => return None,
            None => {
                let definition = self.definitions.find(group, |names| names.kind == kind)?;
                (group, &*definition.names.plural, definition.scope == "Namespaced")
            }
        };
        Key::new(&self.cluster, group, plural, if is_namespaced { namespace } else { "" }, name).ok()
    }

    pub(super) fn owner_key(&self, dependent: &Key, reference: &Value) -> Option<Key> {
        self.key_of(reference, dependent.parts().namespace, field::text(reference, &["name"])?)
    }

    /// Finds the custom resource that `typed` names, as kubectl would. Returns its group, its plural, and whether it is
    /// namespaced.
    pub(super) fn find_custom(&self, typed: &str) -> Option<(String, String, bool)> {
        let (name, group) = typed.split_once('.').unwrap_or((typed, ""));
        let is_named = |names: &Names| {
            let mut known = [&names.plural, &names.singular, &names.kind].into_iter().chain(&names.short_names);
            known.any(|known| known.eq_ignore_ascii_case(name))
        };

        let groups = self.definitions.0.keys().filter(|known| group.is_empty() || *known == group);
        let found = groups.filter_map(|group| self.definitions.find(group, is_named));
        found.map(|found| (found.group.clone(), found.names.plural.clone(), found.scope == "Namespaced")).min()
    }

    /// Returns the keys of the wanted resources. If a `namespace` is given, keys outside of it may be left out, but
    /// never those of Namespaces.
    pub(super) fn keys(
        &self,
        namespace: Option<&str>,
        is_wanted: impl Fn(Resource<'_>) -> bool,
    ) -> Result<Vec<Key>, Problem> {
        let view = match &self.objects {
            Objects::Sent(objects) => {
                return Ok(objects.keys().filter(|key| is_wanted(resource_of(key))).cloned().collect());
            }
            Objects::Stored(view, _) => view,
        };

        let built_in = registry().kinds().iter().map(|kind| (&*kind.storage_group, &*kind.plural));
        let mut resources: BTreeSet<Resource<'_>> =
            self.definitions.0.values().flatten().map(|found| (&*found.group, &*found.names.plural)).collect();
        resources.extend(built_in);

        let mut keys = Vec::new();
        for (group, plural) in resources.into_iter().filter(|resource| is_wanted(*resource)) {
            let prefix = match namespace {
                Some(namespace) if (group, plural) != NAMESPACES => {
                    KeyPrefix::namespace(&self.cluster, group, plural, namespace)
                }
                _ => KeyPrefix::resource(&self.cluster, group, plural),
            };
            if let Ok(prefix) = prefix {
                keys.extend(view.revisions(&prefix)?.into_iter().map(|(key, _)| key));
            }
        }

        Ok(keys)
    }

    /// Returns the object at `key`, and its size.
    pub(super) fn get(&self, key: &Key) -> Result<Option<(Value, ObjectsSize)>, Problem> {
        let view = match &self.objects {
            Objects::Sent(objects) => return objects.get(key).map(|text| parse_sent(key, text)).transpose(),
            Objects::Stored(view, _) => view,
        };
        let Some(record) = view.get(key)? else { return Ok(None) };
        Ok(self.parse_record(key, &record)?.map(|object| (object, ObjectsSize::from_record(&record))))
    }

    pub(super) fn contains(&self, key: &Key) -> Result<bool, Problem> {
        match &self.objects {
            Objects::Sent(objects) => Ok(objects.contains_key(key)),
            Objects::Stored(view, _) => Ok(view.revision_of(key)?.is_some()),
        }
    }

    /// Parses any stored version of an object. Returns `None` if its kind is unknown.
    pub(super) fn parse_record(&self, key: &Key, record: &Record) -> Result<Option<Value>, Problem> {
        let Objects::Stored(_, root) = &self.objects else { return Ok(None) };
        let (group, plural) = resource_of(key);
        let custom = || self.definitions.find(group, |names| names.plural == plural).map(|found| &*found.names.kind);
        let Some(kind) = registry().stored(group, plural).map(|kind| &*kind.kind).or_else(custom) else {
            return Ok(None);
        };
        parse(root, key, kind, record).map(Some)
    }

    /// Returns the object at `key` and its size, unless it is being deleted or is never restored.
    pub(super) fn restorable(&self, key: &Key) -> Result<Option<(Value, ObjectsSize)>, Problem> {
        // Most objects of a large cluster are Pods with a controller. These are never restored, so recognise them
        // without parsing.
        if let (PODS, Objects::Stored(view, _)) = (resource_of(key), &self.objects)
            && view.get(key)?.is_some_and(|record| store::contains(&record.value, br#""controller":true"#))
        {
            return Ok(None);
        }

        let Some((object, size)) = self.get(key)? else { return Ok(None) };
        // The Endpoints of a Service with a selector are not restored, because a controller writes them.
        if resource_of(key) == ("", "endpoints")
            && let Some(service) = store::SERVICES.key(&self.cluster, key.parts().namespace, key.parts().name)
            && let Some((service, _)) = self.get(&service)?
            && field::map(&service, &["spec", "selector"]).is_some_and(|selector| !selector.is_empty())
        {
            return Ok(None);
        }

        Ok((!metadata::is_deleting(&object) && !rules::is_left_out(key, &object)).then_some((object, size)))
    }
}

/// Parses the objects of a JSON list one at a time, each within a size limit, and calls `each` with the text and the
/// value.
fn visit_sent(list: &RawValue, each: impl FnMut(&RawValue, Value) -> Result<(), String>) -> Result<(), Problem> {
    struct Items<F>(F);

    impl<'de, F: FnMut(&RawValue, Value) -> Result<(), String>> Visitor<'de> for Items<F> {
        type Value = ();

        fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            formatter.write_str("a list as objects")
        }

        fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<(), A::Error> {
            for index in 0_usize.. {
                let Some(text) = items.next_element::<&RawValue>()? else { break };
                allowance::charge().map_err(A::Error::custom)?;
                let parsed = if document::parsed_bytes(text.get().as_bytes()) > document::OBJECT_PARSED_BYTES_MAX {
                    Err("the object has too many values".to_owned())
                } else {
                    document::parse_large(text.get().as_bytes()).map_err(|error| error.to_string())
                };
                let visited = parsed.and_then(|object| match field::text_or_empty(&object, &["metadata", "name"]) {
                    "" => Err("expected an object with apiVersion, kind and metadata.name".to_owned()),
                    _ => self.0(text, object),
                });
                visited.map_err(|why| A::Error::custom(format!("objects[{index}]: {why}")))?;
            }
            Ok(())
        }
    }

    let visited = list.deserialize_seq(Items(each));
    allowance::charge()?;
    visited.map_err(|error| {
        // The parser's position is cut off, because it counts from the start of the list and not of the body.
        let message = error.to_string();
        Problem::bad_request(format!(
            "{:.1000}",
            message.rsplit_once(" at line ").map_or(&*message, |(cause, _)| cause)
        ))
    })
}

/// Parses an object that [`visit_sent`] has accepted, and gives it the namespace of its key.
fn parse_sent(key: &Key, text: &RawValue) -> Result<(Value, ObjectsSize), Problem> {
    allowance::charge()?;
    let text = text.get().as_bytes();
    let mut object = document::parse_large(text).map_err(|error| error.status())?;
    let namespace = Some(key.parts().namespace).filter(|name| !name.is_empty());
    field::set_or_remove(&mut object, &["metadata", "namespace"], namespace.map(Value::from));
    Ok((object, ObjectsSize { stored: 0, sent: text.len(), parsed: document::parsed_bytes(text) }))
}

/// Parses an object in the version in which it is stored, so that no conversion webhook is needed.
pub(super) fn parse(root: &RootKey, key: &Key, kind: &str, record: &Record) -> Result<Value, Problem> {
    let (group, plural) = resource_of(key);
    let parsed = match registry().stored(group, plural) {
        Some(kind) => records::parse(root, kind, record),
        None => canonical::parse_as(group, kind, &record.value)
            .map_err(|error| Problem::internal(&format!("{} is corrupt: {error}", rules::describe(key)))),
    };

    // A parser also fails when its request is cancelled or has exceeded its limit of memory or CPU time. That error
    // takes precedence.
    allowance::charge()?;
    parsed
}
