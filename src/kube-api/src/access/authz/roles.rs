//! [`Roles`]: the Roles, ClusterRoles and bindings of one cluster, indexed by subject, so that an RBAC decision costs
//! the same however many bindings there are.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
use quilt_proto::{Compare, Key, KeyPrefix, Record, Revision};
use quilt_raft::ReadError;
use quilt_values::field;
use serde_json::Value;

use super::rule::Rule;
use super::{Attributes, GROUP};
use crate::access::identity::{Identity, service_account_user};
use crate::store::corrupt;
use crate::store::index::Index;

#[derive(Debug, Default)]
pub(crate) struct Roles {
    roles: HashMap<Key, Role>,
    bindings: HashMap<Key, Arc<Binding>>,
    /// The bindings by subject, for each namespace in which they apply. The empty name stands for the whole cluster.
    by_namespace: HashMap<String, Subjects>,
}

/// A Role or ClusterRole.
#[derive(Clone, Debug)]
struct Role {
    revision: Revision,
    rules: Arc<[Rule]>,
}

/// A RoleBinding or ClusterRoleBinding.
#[derive(Debug)]
struct Binding {
    key: Key,
    revision: Revision,
    /// The key of the role. `None` if the binding names a role that cannot exist.
    role: Option<Key>,
    subjects: Vec<Subject>,
}

#[derive(Debug, Default)]
struct Subjects {
    users: HashMap<String, BTreeMap<Key, Arc<Binding>>>,
    groups: HashMap<String, BTreeMap<Key, Arc<Binding>>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Subject {
    User(String),
    Group(String),
    ServiceAccount { namespace: String, name: String },
}

impl Subject {
    /// Reads a subject of a binding in `namespace`. Returns `None` for a subject that cannot match any user.
    fn read(subject: &Value, namespace: &str) -> Option<Self> {
        let text = |field: &str| field::text_or_empty(subject, &[field]);
        let name = text("name").to_owned();
        match text("kind") {
            "User" => Some(Self::User(name)),
            "Group" => Some(Self::Group(name)),
            "ServiceAccount" => {
                let own = Some(text("namespace")).filter(|own| !own.is_empty()).unwrap_or(namespace).to_owned();
                (!own.is_empty()).then_some(Self::ServiceAccount { namespace: own, name })
            }
            _ => None,
        }
    }

    fn matches(&self, identity: &Identity) -> bool {
        match self {
            Self::User(name) => *name == identity.user,
            Self::Group(name) => identity.is_in(name),
            Self::ServiceAccount { namespace, name } => service_account_user(namespace, name) == identity.user,
        }
    }
}

/// The rules of one binding that applies to a user.
#[derive(Clone, Debug)]
pub(crate) struct Held {
    pub(crate) rules: Arc<[Rule]>,
    /// The preconditions that the binding and the role have not changed.
    pub compares: [Compare; 2],
}

/// The reason why a request is allowed.
#[derive(Clone, Debug, Default)]
pub struct Grant {
    /// The preconditions of a write that relies on this grant: the binding and the role have not changed. Empty for
    /// users whom no role limits.
    pub compares: Vec<Compare>,
    binding: Option<Arc<Binding>>,
}

impl Grant {
    /// Explains the grant as Kubernetes' access reviews do. Returns an empty string for users whom no role limits.
    pub fn reason(&self, identity: &Identity) -> String {
        let Some(binding) = &self.binding else { return String::new() };

        let parts = binding.key.parts();
        let role = binding.role.as_ref().map(Key::parts);
        let role = role.map_or_else(String::new, |role| {
            let kind = if role.resource == "roles" { "Role" } else { "ClusterRole" };
            format!("{kind} {:?}", role.name)
        });
        let subject = match binding.subjects.iter().find(|subject| subject.matches(identity)) {
            Some(Subject::User(name)) => format!("User {name:?}"),
            Some(Subject::Group(name)) => format!("Group {name:?}"),
            Some(Subject::ServiceAccount { namespace, name }) => {
                format!("ServiceAccount {:?}", format!("{name}/{namespace}"))
            }
            None => String::new(),
        };

        let binding = if parts.namespace.is_empty() {
            format!("ClusterRoleBinding {:?}", parts.name)
        } else {
            format!("RoleBinding {:?}", format!("{}/{}", parts.name, parts.namespace))
        };

        format!("RBAC: allowed by {binding} of {role} to {subject}")
    }
}

impl Index for Roles {
    fn prefixes(cluster: &str) -> impl IntoIterator<Item = KeyPrefix> {
        KeyPrefix::group(cluster, GROUP).ok()
    }

    fn put(&mut self, key: Key, record: Option<&Record>) -> Result<(), ReadError> {
        let parse = |record: &Record| -> Result<(Value, Revision), serde_json::Error> {
            Ok((serde_json::from_slice(&record.value)?, Revision::new(record.mod_revision)))
        };
        let object = record.map(parse).transpose().map_err(|error| corrupt(&key, &error))?;

        match key.parts().resource {
            "roles" | "clusterroles" => {
                match object {
                    Some((role, revision)) => {
                        self.roles.insert(key, Role { revision, rules: intern_rules(Rule::list_from_role(&role)) })
                    }
                    None => self.roles.remove(&key),
                };
            }
            "rolebindings" | "clusterrolebindings" => {
                self.remove_binding(&key);
                if let Some((binding, revision)) = object {
                    self.add_binding(Binding::read(key, revision, &binding));
                }
            }
            _ => {}
        }
        Ok(())
    }
}

impl Binding {
    fn read(key: Key, revision: Revision, binding: &Value) -> Self {
        let parts = key.parts();
        let name = field::text_or_empty(binding, &["roleRef", "name"]);
        let role = match field::text_or_empty(binding, &["roleRef", "kind"]) {
            "ClusterRole" => Key::new(parts.cluster, GROUP, "clusterroles", "", name).ok(),
            "Role" if !parts.namespace.is_empty() => {
                Key::new(parts.cluster, GROUP, "roles", parts.namespace, name).ok()
            }
            _ => None,
        };

        let subjects = field::items(binding, &["subjects"]).iter();
        let subjects = subjects.filter_map(|subject| Subject::read(subject, parts.namespace)).collect();
        Self { revision, role, subjects, key }
    }
}

impl Roles {
    fn add_binding(&mut self, binding: Binding) {
        let binding = Arc::new(binding);
        let known = self.by_namespace.entry(binding.key.parts().namespace.to_owned()).or_default();
        for subject in &binding.subjects {
            let bindings = match subject {
                Subject::User(name) => known.users.entry(name.clone()),
                Subject::Group(name) => known.groups.entry(name.clone()),
                Subject::ServiceAccount { namespace, name } => known.users.entry(service_account_user(namespace, name)),
            };
            bindings.or_default().insert(binding.key.clone(), Arc::clone(&binding));
        }

        self.bindings.insert(binding.key.clone(), binding);
    }

    fn remove_binding(&mut self, key: &Key) {
        let Some(binding) = self.bindings.remove(key) else { return };
        let namespace = key.parts().namespace;
        let Some(known) = self.by_namespace.get_mut(namespace) else { return };

        for subject in &binding.subjects {
            match subject {
                Subject::User(name) => remove_from_subject(&mut known.users, name, key),
                Subject::Group(name) => remove_from_subject(&mut known.groups, name, key),
                Subject::ServiceAccount { namespace, name } => {
                    remove_from_subject(&mut known.users, &service_account_user(namespace, name), key);
                }
            }
        }

        if known.users.is_empty() && known.groups.is_empty() {
            self.by_namespace.remove(namespace);
        }
    }

    /// Returns the bindings that apply to `identity` in `namespace`, each with its role. ClusterRoleBindings come
    /// first.
    fn find_bindings<'a>(
        &'a self,
        identity: &'a Identity,
        namespace: &'a str,
    ) -> impl Iterator<Item = (&'a Arc<Binding>, &'a Key, &'a Role)> {
        let namespaces = std::iter::once("").chain(Some(namespace).filter(|namespace| !namespace.is_empty()));
        let known = namespaces.filter_map(move |namespace| self.by_namespace.get(namespace));
        let bindings = known.flat_map(move |known| {
            let groups = identity.groups.iter().filter_map(move |group| known.groups.get(group));
            known.users.get(&identity.user).into_iter().chain(groups).flat_map(BTreeMap::values)
        });
        bindings.filter_map(move |binding| {
            let key = binding.role.as_ref()?;
            Some((binding, key, self.roles.get(key)?))
        })
    }

    /// Returns the grant of the first binding that allows the request.
    pub(crate) fn grant(&self, identity: &Identity, attributes: &Attributes) -> Option<Grant> {
        let mut bindings = self.find_bindings(identity, &attributes.namespace);
        let (binding, key, role) =
            bindings.find(|(_, _, role)| role.rules.iter().any(|rule| rule.allows(attributes)))?;

        let compares = vec![Compare::at(&binding.key, binding.revision), Compare::at(key, role.revision)];
        Some(Grant { compares, binding: Some(Arc::clone(binding)) })
    }

    /// Whether a rule of `identity` in any namespace `matches`.
    pub(crate) fn has_rule(&self, identity: &Identity, matches: impl Fn(&Rule) -> bool) -> bool {
        let bindings = self.by_namespace.values().flat_map(|known| {
            let groups = identity.groups.iter().filter_map(|group| known.groups.get(group));
            known.users.get(&identity.user).into_iter().chain(groups).flat_map(BTreeMap::values)
        });

        // Many small bindings may name one large role, which is checked only once.
        let mut seen = HashSet::new();
        let keys = bindings.filter_map(|binding| binding.role.as_ref()).filter(|key| seen.insert(*key));
        keys.filter_map(|key| self.roles.get(key)).any(|role| role.rules.iter().any(&matches))
    }

    /// Returns all rules that apply to `identity` in `namespace`.
    pub(crate) fn held(&self, identity: &Identity, namespace: &str) -> Vec<Held> {
        let held = self.find_bindings(identity, namespace).map(|(binding, key, role)| Held {
            rules: Arc::clone(&role.rules),
            compares: [Compare::at(&binding.key, binding.revision), Compare::at(key, role.revision)],
        });
        held.collect()
    }
}

fn remove_from_subject(bindings: &mut HashMap<String, BTreeMap<Key, Arc<Binding>>>, subject: &str, key: &Key) {
    if let Some(known) = bindings.get_mut(subject) {
        known.remove(key);
        if known.is_empty() {
            bindings.remove(subject);
        }
    }
}

/// The interned sets of rules of all clusters. Each cluster has the default roles, whose rules are then kept only once.
#[derive(Default)]
struct SharedRules {
    known: HashSet<Arc<[Rule]>>,
    /// When `known` reaches this size, the sets that are no longer in use are dropped.
    cleaned_at: usize,
}

static SHARED: LazyLock<Mutex<SharedRules>> = LazyLock::new(Mutex::default);

fn intern_rules(rules: Vec<Rule>) -> Arc<[Rule]> {
    let mut shared = SHARED.lock();
    if let Some(known) = shared.known.get(rules.as_slice()) {
        return Arc::clone(known);
    }

    if shared.known.len() >= shared.cleaned_at {
        shared.known.retain(|rules| Arc::strong_count(rules) > 1);
        shared.cleaned_at = (shared.known.len() * 2).max(1024);
    }

    let rules: Arc<[Rule]> = rules.into();
    shared.known.insert(Arc::clone(&rules));
    rules
}
