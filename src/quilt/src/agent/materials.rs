//! [`Materials`]: resolves the references of Pods to ConfigMaps, Secrets and PersistentVolumeClaims, for the agent that
//! runs them.
//!
//! The result has environment variables by container, files by volume with their contents in base64, and the places of
//! claims by volume, and the logins for pulling images. Missing objects are only named; the agent checks `optional` to
//! decide whether the Pod can start. ConfigMaps and Secrets that several Pods refer to are read once.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quilt_api::RootKey;
use quilt_api::access::authn::issuer::Issuer;
use quilt_api::http::problem::Problem;
use quilt_api::store::seal;
use quilt_api::store::{
    self, CONFIG_MAPS, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, ResourceKind, SECRETS, StoredObject,
};
use quilt_objects::{place, volumes, well_known};
use quilt_proto::{Key, Record};
use quilt_raft::View;
use quilt_types::Strings;
use quilt_types::agents::{self, ClaimLocation};
use serde_json::Value;

use super::pull_secrets;
use super::tokens::needs_tokens;
use crate::refuse;

const RUNTIME_CLASSES: ResourceKind = ResourceKind {
    group: "node.k8s.io",
    resource: "runtimeclasses",
    api_version: "node.k8s.io/v1",
    kind: "RuntimeClass",
};

type Contents = BTreeMap<String, Vec<u8>>;
/// Content of a referenced object, shared by all references; `None` if it does not exist.
type Found = Option<Rc<Contents>>;

pub(super) struct Materials<'a> {
    view: &'a View,
    cluster: &'a str,
    root: &'a RootKey,
    read: RefCell<BTreeMap<Key, Found>>,
}

impl<'a> Materials<'a> {
    pub(super) fn new(view: &'a View, cluster: &'a str, root: &'a RootKey) -> Self {
        Self { view, cluster, root, read: RefCell::default() }
    }

    pub(super) fn of(&self, pod: &StoredObject) -> Result<agents::Materials, Problem> {
        let resolver = Resolver { all: self, namespace: pod.namespace(), missing: RefCell::default() };
        let mut materials = agents::Materials::default();
        for field in ["initContainers", "containers", "ephemeralContainers"] {
            for container in items(&pod.value["spec"], field) {
                let found = resolver.environment(container)?;
                if !found.is_empty() {
                    materials.env.insert(place::text_or_empty(container, &["name"]).into(), found);
                }
            }
        }
        for volume in items(&pod.value["spec"], "volumes") {
            let name = place::text_or_empty(volume, &["name"]);
            if let Some(found) = resolver.volume(volume)? {
                materials.files.insert(name.into(), found);
            }
            if let Some(found) = resolver.claim(pod, volume)? {
                materials.claims.insert(name.into(), found);
            }
        }
        let class = resolver.object(RUNTIME_CLASSES, "", pod.text(&["spec", "runtimeClassName"]))?;
        materials.runtime_handler = class.map(|class| class.text(&["handler"]).to_owned());
        materials.missing_sources = resolver.missing.take().into_iter().collect();
        // Admission has added those of the service account.
        for reference in items(&pod.value["spec"], "imagePullSecrets") {
            let Some(name) = place::text(reference, &["name"]).filter(|name| !name.is_empty()) else { continue };
            let logins = resolver.secret(name)?.map(|data| pull_secrets::logins(&data)).unwrap_or_default();
            if logins.is_empty() {
                materials.missing_pull_secrets.push(name.to_owned());
            }
            materials.registry_logins.extend(logins);
        }
        if needs_tokens(&pod.value)
            && let Some((key, id)) = Issuer::service_accounts(self.cluster).key_in_use(self.view)?
        {
            materials.token_key = Some(id);
            self.read.borrow_mut().entry(key).or_default();
        }
        Ok(materials)
    }

    /// Keys of all referenced objects, including those that do not exist.
    pub(super) fn into_keys(self) -> impl Iterator<Item = Key> {
        self.read.into_inner().into_keys()
    }

    fn read_once(
        &self,
        resource: ResourceKind,
        namespace: &str,
        name: &str,
        read: impl FnOnce(&Key, &Record) -> Result<Contents, Problem>,
    ) -> Result<Found, Problem> {
        let Some(key) = resource.key(self.cluster, namespace, name) else { return Ok(None) };
        if let Some(known) = self.read.borrow().get(&key) {
            return Ok(known.clone());
        }
        let contents = match self.view.get(&key)? {
            Some(record) => Some(Rc::new(read(&key, &record)?)),
            None => None,
        };
        self.read.borrow_mut().insert(key, contents.clone());
        Ok(contents)
    }
}

struct Resolver<'a> {
    all: &'a Materials<'a>,
    namespace: &'a str,
    /// `configmap/NAME` and `secret/NAME`.
    missing: RefCell<BTreeSet<String>>,
}

fn items<'a>(parent: &'a Value, field: &str) -> &'a [Value] {
    parent[field].as_array().map_or(&[], Vec::as_slice)
}

impl Resolver<'_> {
    fn read(
        &self,
        resource: ResourceKind,
        name: &str,
        read: impl FnOnce(&Key, &Record) -> Result<Contents, Problem>,
    ) -> Result<Found, Problem> {
        let found = self.all.read_once(resource, self.namespace, name, read)?;
        if found.is_none() {
            self.missing.borrow_mut().insert(format!("{}/{name}", resource.kind.to_lowercase()));
        }
        Ok(found)
    }

    fn config_map(&self, name: &str) -> Result<Found, Problem> {
        self.read(CONFIG_MAPS, name, |key, record| {
            let object = store::parse(key, record)?;
            let mut contents = Contents::new();
            for (key, value) in object.value["data"].as_object().into_iter().flatten() {
                contents.insert(key.clone(), value.as_str().unwrap_or_default().as_bytes().to_vec());
            }
            contents.extend(decoded(&object.value["binaryData"]));
            Ok(contents)
        })
    }

    fn secret(&self, name: &str) -> Result<Found, Problem> {
        self.read(SECRETS, name, |key, record| {
            if record.sealed.is_empty() {
                return Ok(Contents::new());
            }
            let object = store::parse(key, record)?;
            let bound_to = [SECRETS.kind, object.namespace(), object.name(), object.uid()].join("\0");
            let plain = seal::open(self.all.root, bound_to.as_bytes(), &record.sealed).map_err(refuse::internal)?;
            let fields: Value = serde_json::from_slice(&plain).map_err(refuse::internal)?;
            Ok(decoded(&fields["data"]))
        })
    }

    fn environment(&self, container: &Value) -> Result<Strings, Problem> {
        let mut found = Strings::new();
        let mut set = |name: &str, value: &[u8]| {
            if let Ok(value) = std::str::from_utf8(value) {
                found.insert(name.into(), value.into());
            }
        };
        for source in items(container, "envFrom") {
            let prefix = place::text_or_empty(source, &["prefix"]);
            let contents =
                match (place::get(source, &["configMapRef", "name"]), place::get(source, &["secretRef", "name"])) {
                    (Some(Value::String(name)), _) => self.config_map(name)?,
                    (_, Some(Value::String(name))) => self.secret(name)?,
                    _ => None,
                };
            for (key, value) in contents.iter().flat_map(|contents| contents.iter()) {
                set(&format!("{prefix}{key}"), value);
            }
        }
        for variable in items(container, "env") {
            let from = &variable["valueFrom"];
            let contents = match (&from["configMapKeyRef"], &from["secretKeyRef"]) {
                (reference @ Value::Object(_), _) => {
                    self.config_map(place::text_or_empty(reference, &["name"]))?.map(|found| (reference, found))
                }
                (_, reference @ Value::Object(_)) => {
                    self.secret(place::text_or_empty(reference, &["name"]))?.map(|found| (reference, found))
                }
                _ => None,
            };
            if let Some((reference, contents)) = contents
                && let Some(value) = contents.get(place::text_or_empty(reference, &["key"]))
            {
                set(place::text_or_empty(variable, &["name"]), value);
            }
        }
        Ok(found)
    }

    /// The files of a volume; `None` if it has no ConfigMap or Secret as a source, or none that exists.
    fn volume(&self, volume: &Value) -> Result<Option<Strings>, Problem> {
        let mut files = BTreeMap::new();
        let mut any = self.source(&volume["configMap"], "name", Self::config_map, &mut files)?;
        any |= self.source(&volume["secret"], "secretName", Self::secret, &mut files)?;
        for source in items(&volume["projected"], "sources") {
            any |= self.source(&source["configMap"], "name", Self::config_map, &mut files)?;
            any |= self.source(&source["secret"], "name", Self::secret, &mut files)?;
        }
        Ok(any.then_some(files))
    }

    /// Where the data of a claim is: in a directory that the agent of `node` keeps for `volume`, or at a path of the
    /// host. `None` while the claim is not bound.
    fn claim(&self, pod: &StoredObject, volume: &Value) -> Result<Option<ClaimLocation>, Problem> {
        let ephemeral = place::get(volume, &["ephemeral"])
            .map(|_| volumes::ephemeral_claim_name(pod.name(), place::text_or_empty(volume, &["name"])));
        let named = place::text_or_empty(volume, &["persistentVolumeClaim", "claimName"]);
        let name = ephemeral.as_deref().unwrap_or(named);
        let Some(claim) = self.object(PERSISTENT_VOLUME_CLAIMS, self.namespace, name)? else { return Ok(None) };
        let is_foreign = ephemeral.is_some() && claim.controller().is_none_or(|owner| owner.uid != pod.uid());
        if is_foreign || claim.text(&["status", "phase"]) != "Bound" {
            return Ok(None);
        }
        let name = claim.text(&["spec", "volumeName"]);
        let Some(bound) = self.object(PERSISTENT_VOLUMES, "", name)? else { return Ok(None) };
        // A claim can name any volume, also one with the data of another namespace.
        if bound.text(&["spec", "claimRef", "uid"]) != claim.uid() {
            return Ok(None);
        }
        if bound.text(&["spec", "csi", "driver"]) == well_known::LOCAL_VOLUMES {
            let node = bound.text(&["spec", "csi", "volumeAttributes", "node"]);
            return Ok(Some(ClaimLocation { path: None, volume: Some(name.into()), node: Some(node.into()) }));
        }
        let path =
            ["hostPath", "local"].into_iter().find_map(|source| place::text(&bound.value, &["spec", source, "path"]));
        Ok(Some(ClaimLocation { path: path.map(str::to_owned), ..ClaimLocation::default() }))
    }

    /// An object, which the list then depends on.
    fn object(&self, resource: ResourceKind, namespace: &str, name: &str) -> Result<Option<StoredObject>, Problem> {
        let Some(key) = resource.key(self.all.cluster, namespace, name).filter(|_| !name.is_empty()) else {
            return Ok(None);
        };
        let record = self.all.view.get(&key)?;
        let object = record.map(|record| store::parse(&key, &record)).transpose()?;
        self.all.read.borrow_mut().entry(key).or_default();
        Ok(object)
    }

    fn source(
        &self,
        source: &Value,
        name: &str,
        read: fn(&Self, &str) -> Result<Found, Problem>,
        files: &mut Strings,
    ) -> Result<bool, Problem> {
        if !source.is_object() {
            return Ok(false);
        }
        let Some(contents) = read(self, place::text_or_empty(source, &[name]))? else { return Ok(false) };
        let wanted = items(source, "items");
        if wanted.is_empty() {
            files.extend(contents.iter().map(|(key, bytes)| (key.clone(), STANDARD.encode(bytes))));
            return Ok(true);
        }
        for item in wanted {
            if let Some(bytes) = contents.get(place::text_or_empty(item, &["key"])) {
                files.insert(place::text_or_empty(item, &["path"]).into(), STANDARD.encode(bytes));
            }
        }
        Ok(true)
    }
}

/// Decodes values from base64.
fn decoded(data: &Value) -> Contents {
    let entries = data.as_object().into_iter().flatten();
    entries.filter_map(|(key, value)| Some((key.clone(), STANDARD.decode(value.as_str()?).ok()?))).collect()
}
