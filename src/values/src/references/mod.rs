//! Resolves what a Pod takes from other objects: variables and files from ConfigMaps and Secrets, registry logins, the
//! volumes of its PersistentVolumeClaims, and the handler of its RuntimeClass.
//!
//! A small Pod can refer to a large object many times. So contents are shared and never copied, and a Pod whose references
//! add up to more than a limit fails with [`TooLarge`].

mod pull_secrets;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
pub use pull_secrets::Login;
use serde_json::Value;

use crate::condition;
use crate::field::{self, items, text_or_empty};
use crate::volumes::{self, BoundVolume, RESIZE_PENDING, ephemeral_claim_name};

/// The limit on the total size of one Pod's resolved references.
pub const BYTES_MAX: usize = 32 << 20;
/// The overhead that each variable or file is charged, besides its name and its content.
const ENTRY_BYTES: usize = 256;
/// Logins are parsed and copied for each Pod, so the size of an image pull secret counts this many times against the
/// limit.
const PULL_SECRET_WEIGHT: usize = 16;

/// Values by their key in a ConfigMap or Secret, by file path, or by variable name.
pub type Contents = BTreeMap<String, Bytes>;

/// A kind of object that a Pod refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Referred {
    ConfigMap,
    Secret,
    Claim,
    Volume,
    RuntimeClass,
}

impl Referred {
    /// Returns the namespace of such an object for a Pod in `namespace`. It is empty for cluster-scoped kinds.
    #[must_use]
    pub const fn namespace(self, namespace: &str) -> &str {
        if matches!(self, Self::Volume | Self::RuntimeClass) { "" } else { namespace }
    }

    #[must_use]
    pub const fn resource(self) -> &'static str {
        match self {
            Self::ConfigMap => "configmaps",
            Self::Secret => "secrets",
            Self::Claim => "persistentvolumeclaims",
            Self::Volume => "persistentvolumes",
            Self::RuntimeClass => "runtimeclasses",
        }
    }
}

/// An object that Pods refer to. Clones share it.
#[derive(Clone)]
pub enum Source {
    /// A ConfigMap or a Secret.
    Data(Arc<Contents>),
    Object(Arc<Value>),
}

impl Source {
    #[must_use]
    pub fn new(resource: &str, object: Value) -> Self {
        let texts = |field| {
            field::map(&object, &[field]).into_iter().flatten().filter_map(|(key, value)| Some((key, value.as_str()?)))
        };
        let decoded =
            |field| texts(field).filter_map(|(key, text)| Some((key.clone(), STANDARD.decode(text).ok()?.into())));

        if resource == Referred::ConfigMap.resource() {
            let plain = texts("data").map(|(key, text)| (key.clone(), Bytes::from(text.to_owned())));
            Self::Data(Arc::new(plain.chain(decoded("binaryData")).collect()))
        } else if resource == Referred::Secret.resource() {
            Self::Data(Arc::new(decoded("data").collect()))
        } else {
            Self::Object(Arc::new(object))
        }
    }
}

/// The resolved references of a Pod. A missing ConfigMap or Secret is only listed, and is not an error: the `optional`
/// field of the reference decides whether the Pod can start.
#[derive(Default)]
pub struct Resolved {
    /// The environment variables, by container name. The values are UTF-8.
    pub env: BTreeMap<String, Contents>,
    /// The files by volume name, for volumes whose ConfigMap or Secret exists.
    pub files: BTreeMap<String, Contents>,
    /// The PersistentVolumes by the Pod's volume name, for volumes whose claim is bound.
    pub claims: BTreeMap<String, BoundVolume>,
    pub logins: Vec<Login>,
    /// The image pull secrets that do not exist, or have no valid login.
    pub missing_pull_secrets: Vec<String>,
    /// The ConfigMaps and Secrets that do not exist, as `configmap/NAME` and `secret/NAME`.
    pub missing_sources: BTreeSet<String>,
    pub runtime_handler: Option<String>,
    /// The total size that counts against the limit.
    pub bytes: usize,
}

/// The references of a Pod add up to more than the limit.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the variables and files that this Pod takes from ConfigMaps, Secrets and its own fields exceed {} MiB, with each \
     reference counted; mount an object once, and share that volume between containers",
    BYTES_MAX >> 20
)]
pub struct TooLarge;

/// Resolves the references of a Pod. `find` looks up an object by kind and name.
///
/// # Errors
/// The references add up to more than `bytes_max`.
pub fn resolve(
    pod: &Value,
    bytes_max: usize,
    mut find: impl FnMut(Referred, &str) -> Option<Source>,
) -> Result<Resolved, TooLarge> {
    let mut resolver = Resolver { find: &mut find, bytes_max, resolved: Resolved::default() };
    let class = resolver.object(Referred::RuntimeClass, text_or_empty(pod, &["spec", "runtimeClassName"]));
    resolver.resolved.runtime_handler = class.map(|class| text_or_empty(&class, &["handler"]).to_owned());

    for field in ["initContainers", "containers", "ephemeralContainers"] {
        items(pod, &["spec", field]).iter().try_for_each(|container| resolver.add_variables(container))?;
    }

    for volume in items(pod, &["spec", "volumes"]) {
        resolver.add_files(volume)?;
        resolver.add_claim(pod, volume)?;
    }

    // Admission has already added the pull secrets of the service account to this list.
    let mut seen = BTreeSet::from([""]);
    for secret in items(pod, &["spec", "imagePullSecrets"]) {
        let name = text_or_empty(secret, &["name"]);
        let is_new = seen.insert(name);
        if is_new {
            resolver.add_logins(name)?;
        }
    }

    Ok(resolver.resolved)
}

/// Returns the objects that a Pod names. PersistentVolumes are not included, since only the Pod's claims name them.
#[must_use]
pub fn references(pod: &Value) -> BTreeSet<(Referred, String)> {
    let mut found = BTreeSet::new();
    let _nothing_counts = resolve(pod, usize::MAX, |kind, name| {
        found.insert((kind, name.to_owned()));
        None
    });
    found
}

/// Returns the claim behind a volume of a Pod and the claim's PersistentVolume, if they are bound to each other.
pub fn find_claim(
    pod: &Value,
    volume: &Value,
    find: &mut dyn FnMut(Referred, &str) -> Option<Arc<Value>>,
) -> Option<[Arc<Value>; 2]> {
    let own_name = || ephemeral_claim_name(text_or_empty(pod, &["metadata", "name"]), text_or_empty(volume, &["name"]));
    let ephemeral = field::get(volume, &["ephemeral"]).map(|_| own_name());
    let named = text_or_empty(volume, &["persistentVolumeClaim", "claimName"]);
    let claim = find(Referred::Claim, ephemeral.as_deref().unwrap_or(named))?;

    let is_pod = |owner: &Value| {
        field(owner, &["controller"]) == true && field(owner, &["uid"]) == field(pod, &["metadata", "uid"])
    };
    let is_foreign = ephemeral.is_some() && !items(&claim, &["metadata", "ownerReferences"]).iter().any(is_pod);
    if is_foreign || field(&claim, &["status", "phase"]) != "Bound" {
        return None;
    }

    // A claim can name any volume, even one with the data of another namespace, so the volume must refer back to the
    // claim.
    let bound = find(Referred::Volume, text_or_empty(&claim, &["spec", "volumeName"]))?;
    (field(&bound, &["spec", "claimRef", "uid"]) == field(&claim, &["metadata", "uid"])).then_some([claim, bound])
}

/// Returns the value at `path`, or null if it is absent.
fn field<'a>(parent: &'a Value, path: &[&str]) -> &'a Value {
    field::get(parent, path).unwrap_or(&Value::Null)
}

struct Resolver<'a> {
    find: &'a mut dyn FnMut(Referred, &str) -> Option<Source>,
    bytes_max: usize,
    resolved: Resolved,
}

impl Resolver<'_> {
    fn count(&mut self, bytes: usize) -> Result<(), TooLarge> {
        self.resolved.bytes += ENTRY_BYTES + bytes;
        if self.resolved.bytes > self.bytes_max { Err(TooLarge) } else { Ok(()) }
    }

    fn object(&mut self, kind: Referred, name: &str) -> Option<Arc<Value>> {
        if name.is_empty() {
            return None;
        }

        match (self.find)(kind, name)? {
            Source::Object(object) => Some(object),
            Source::Data(_) => None,
        }
    }

    fn contents(&mut self, kind: Referred, name: &str) -> Option<Arc<Contents>> {
        if let Some(Source::Data(contents)) = (self.find)(kind, name) {
            return Some(contents);
        }

        self.resolved.missing_sources.insert(format!("{}/{name}", kind.resource().trim_end_matches('s')));
        None
    }

    /// Returns the reference in `parent` and the data that it names. `fields` are the two fields of `parent` that may
    /// hold the reference: the first for a ConfigMap, the second for a Secret.
    fn follow<'a>(&mut self, parent: &'a Value, fields: [&str; 2]) -> Option<(&'a Value, Arc<Contents>)> {
        let mut references =
            [Referred::ConfigMap, Referred::Secret].into_iter().zip(fields.map(|name| field(parent, &[name])));
        let (kind, reference) = references.find(|(_, reference)| reference.is_object())?;
        let name = field::text(reference, &["secretName"]).unwrap_or_else(|| text_or_empty(reference, &["name"]));
        Some((reference, self.contents(kind, name)?))
    }

    fn put(&mut self, into: &mut Contents, name: String, content: &Bytes) -> Result<(), TooLarge> {
        self.count(name.len() + content.len())?;
        into.insert(name, content.clone());
        Ok(())
    }

    fn add_variables(&mut self, container: &Value) -> Result<(), TooLarge> {
        let mut variables = Contents::new();
        let mut set = |resolver: &mut Self, name: String, value: &Bytes| match std::str::from_utf8(value) {
            Ok(_) => resolver.put(&mut variables, name, value),
            // A value that is not UTF-8 is skipped, but the bytes that were checked still count against the limit.
            Err(error) => resolver.count(name.len() + error.valid_up_to()),
        };

        for source in items(container, &["envFrom"]) {
            let Some((_, contents)) = self.follow(source, ["configMapRef", "secretRef"]) else { continue };
            let prefix = text_or_empty(source, &["prefix"]);
            contents.iter().try_for_each(|(key, value)| set(self, format!("{prefix}{key}"), value))?;
        }

        for variable in items(container, &["env"]) {
            if let Some((reference, contents)) =
                self.follow(field(variable, &["valueFrom"]), ["configMapKeyRef", "secretKeyRef"])
                && let Some(value) = contents.get(text_or_empty(reference, &["key"]))
            {
                set(self, text_or_empty(variable, &["name"]).to_owned(), value)?;
            }
        }

        if !variables.is_empty() {
            self.resolved.env.insert(text_or_empty(container, &["name"]).to_owned(), variables);
        }
        Ok(())
    }

    fn add_files(&mut self, volume: &Value) -> Result<(), TooLarge> {
        let mut files = None;
        for source in [volume].into_iter().chain(items(volume, &["projected", "sources"])) {
            let Some((reference, contents)) = self.follow(source, ["configMap", "secret"]) else { continue };
            let files = files.get_or_insert_default();

            let wanted = items(reference, &["items"]);
            if wanted.is_empty() {
                contents.iter().try_for_each(|(key, content)| self.put(files, key.clone(), content))?;
            }
            for item in wanted {
                if let Some(content) = contents.get(text_or_empty(item, &["key"])) {
                    self.put(files, text_or_empty(item, &["path"]).to_owned(), content)?;
                }
            }
        }

        if let Some(files) = files {
            self.resolved.files.insert(text_or_empty(volume, &["name"]).to_owned(), files);
        }
        Ok(())
    }

    fn add_claim(&mut self, pod: &Value, volume: &Value) -> Result<(), TooLarge> {
        let find = &mut |kind, name: &str| self.object(kind, name);
        let Some([claim, bound]) = find_claim(pod, volume, find) else { return Ok(()) };

        let size = volumes::bytes(&bound, &["spec", "capacity", "storage"]);
        let expands_to = if condition::is_true(&claim, RESIZE_PENDING) { size } else { None };
        let bound = BoundVolume { expands_to, ..BoundVolume::read(&bound) };

        self.count(bound.bytes())?;
        self.resolved.claims.insert(text_or_empty(volume, &["name"]).to_owned(), bound);
        Ok(())
    }

    fn add_logins(&mut self, name: &str) -> Result<(), TooLarge> {
        let data = match (self.find)(Referred::Secret, name) {
            Some(Source::Data(data)) => data,
            _ => Arc::default(),
        };
        self.count(data.values().map(Bytes::len).sum::<usize>() * PULL_SECRET_WEIGHT)?;

        let logins = pull_secrets::logins(&data);
        if logins.is_empty() {
            self.resolved.missing_pull_secrets.push(name.to_owned());
        }
        self.resolved.logins.extend(logins);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// However a Pod refers to one large key many times, its references count against the size limit. Below the limit,
    /// they share one copy of the content.
    #[test]
    fn references_are_counted_and_not_copied() {
        let large = Source::new("configmaps", json!({"data": {"k": "x".repeat(1 << 20)}}));
        let name = json!({"name": "c"});
        let key = json!({"name": "c", "key": "k"});
        let specs = |count: usize| {
            let many = |make: &dyn Fn(String) -> Value| (0..count).map(|at| make(format!("n{at}"))).collect::<Vec<_>>();
            let paths = many(&|path| json!({"key": "k", "path": path}));
            let variables = many(&|name| json!({"name": name, "valueFrom": {"secretKeyRef": key}}));
            [
                json!({"volumes": [{"name": "v", "configMap": {"name": "c", "items": paths}}]}),
                json!({"volumes": many(&|volume| json!({"name": volume, "secret": {"secretName": "c"}}))}),
                json!({"volumes": [{"name": "v", "projected": {"sources": many(&|_| json!({"configMap": name}))}}]}),
                json!({"containers": [{"envFrom": many(&|prefix| json!({"prefix": prefix, "configMapRef": name}))}]}),
                json!({"containers": many(&|own| json!({"name": own, "envFrom": [{"secretRef": name}]}))}),
                json!({"initContainers": [{"env": variables}]}),
            ]
        };
        let resolve = |spec: &Value| resolve(&json!({"spec": spec}), BYTES_MAX, |_, _| Some(large.clone()));

        for spec in specs(31) {
            let resolved = resolve(&spec).expect("within the limit");
            let contents = resolved.env.values().chain(resolved.files.values()).flat_map(BTreeMap::values);
            assert_eq!(contents.map(|content| content.as_ptr()).collect::<BTreeSet<_>>().len(), 1);
            assert_eq!(references(&json!({"spec": spec})).len(), 1);
        }

        assert!(specs(32).iter().all(|spec| resolve(spec).is_err()));

        let repeated = resolve(&json!({"imagePullSecrets": vec![&name; 1_000]})).expect("it is read once");
        assert_eq!(repeated.missing_pull_secrets, ["c"]);
    }
}
