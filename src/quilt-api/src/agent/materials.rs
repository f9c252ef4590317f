//! [`Materials`]: renders, as JSON, the *materials* of the Pods in the list that a node's agent gets.
//!
//! Materials are what the Pods take from other objects: variables and files from ConfigMaps and Secrets, logins for
//! registries, and the locations of the data of PersistentVolumeClaims.
//!
//! Each object is read once, and each value is encoded once. A Pod that would make the list too large gets nothing, and
//! the other Pods are not affected.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use quilt_api_types::agents::{ClaimLocation, Materials as Sent, RegistryLogin};
use quilt_api_types::field;
use quilt_kube_api::RootKey;
use quilt_kube_api::access::authn::issuer::Issuer;
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::{self, SECRETS, StoredObject, seal};
use quilt_proto::{Key, Record};
use quilt_raft::View;
use quilt_values::references::{self, BYTES_MAX, Contents, Login, Referred, Resolved, Source, TooLarge};
use quilt_values::volumes::{BoundVolume, Location};
use serde_json::{Value, json};

use super::tokens::needs_tokens;
use crate::response::refuse;
use crate::response::reply::Document;

/// The maximum total size of the materials in a list, not counting Pods with small materials (see below).
///
/// With those, the total stays below 64 MiB, which is the most that an agent of quiltd 0.3.0 reads of a response.
const LIST_BYTES_MAX: usize = 44 << 20;
/// Pods with materials up to this size count against a separate limit, [`SMALL_SHARE_BYTES`], which large Pods cannot
/// use up.
const SMALL_BYTES_MAX: usize = 128 << 10;
const SMALL_SHARE_BYTES: usize = 16 << 20;

/// Returns the key of an object that a Pod in `namespace` refers to.
pub(super) fn referred_key(cluster: &str, kind: Referred, namespace: &str, name: &str) -> Option<Key> {
    let group = if kind == Referred::RuntimeClass { "node.k8s.io" } else { "" };
    Key::new(cluster, group, kind.resource(), kind.namespace(namespace), name).ok()
}

/// Decrypts a stored Secret, and returns an object that has only its `data`.
pub(super) fn open_secret(root: &RootKey, key: &Key, record: &Record) -> Result<Value, Problem> {
    if record.sealed.is_empty() {
        return Ok(json!({}));
    }

    let object = store::parse(key, record)?;
    let bound_to = [SECRETS.kind, object.namespace(), object.name(), object.uid()].join("\0");
    let plain = seal::open(root, bound_to.as_bytes(), &record.sealed).map_err(refuse::internal)?;
    let mut fields: Value = serde_json::from_slice(&plain).map_err(refuse::internal)?;
    Ok(Value::from_iter([("data", fields.get_mut("data").map(Value::take).unwrap_or_default())]))
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Encoding {
    Text,
    Base64,
}

pub(super) struct Materials<'a> {
    view: &'a View,
    cluster: &'a str,
    root: &'a RootKey,
    /// The objects read so far. `None` for an object that does not exist.
    read: BTreeMap<Key, Option<Source>>,
    /// The encoded values, keyed by the memory address and the length of the value in `read`.
    encoded: HashMap<(usize, usize, Encoding), Bytes>,
    bytes_left: usize,
    small_bytes_left: usize,
}

impl<'a> Materials<'a> {
    pub(super) fn new(view: &'a View, cluster: &'a str, root: &'a RootKey) -> Self {
        Self {
            view,
            cluster,
            root,
            read: BTreeMap::new(),
            encoded: HashMap::new(),
            bytes_left: LIST_BYTES_MAX,
            small_bytes_left: SMALL_SHARE_BYTES,
        }
    }

    /// Renders the materials of one Pod as parts of JSON text, with the JSON keys in alphabetical order. If the
    /// materials are too large, renders an error instead.
    pub(super) fn render_for_pod(&mut self, pod: &StoredObject) -> Result<Vec<Bytes>, Problem> {
        let limit = self.bytes_left.clamp(SMALL_BYTES_MAX, BYTES_MAX);
        let error = match self.resolve(pod, limit)? {
            Ok(resolved) => {
                let counted = resolved.bytes;
                let parts = self.render(pod, resolved, None)?;

                // JSON escapes make a text up to six times as long, so the rendered size counts if it is larger.
                let bytes = counted.max(parts.iter().map(Bytes::len).sum());
                let is_small = bytes <= SMALL_BYTES_MAX.min(self.small_bytes_left);
                let share = if is_small { &mut self.small_bytes_left } else { &mut self.bytes_left };
                if let Some(left) = share.checked_sub(bytes) {
                    *share = left;
                    return Ok(parts);
                }
                None
            }
            Err(too_large) => (limit == BYTES_MAX).then(|| too_large.to_string()),
        };

        let error = error.unwrap_or_else(|| {
            let mib = LIST_BYTES_MAX >> 20;
            format!("the variables and files of this node's Pods exceed {mib} MiB in one list; upgrade its agent")
        });
        tracing::warn!(
            cluster = self.cluster,
            namespace = pod.namespace(),
            pod = pod.name(),
            "a Pod cannot start: {error}"
        );

        // The Pod is rendered as if none of the objects that it refers to existed.
        self.render(pod, references::resolve(&pod.value, usize::MAX, |_, _| None).unwrap_or_default(), Some(error))
    }

    fn render(&mut self, pod: &StoredObject, resolved: Resolved, error: Option<String>) -> Result<Vec<Bytes>, Problem> {
        let mut token_key = None;
        if needs_tokens(&pod.value)
            && let Some((key, id)) = Issuer::service_accounts(self.cluster).key_in_use(self.view)?
        {
            token_key = Some(id);
            self.read.entry(key).or_default();
        }

        let login = |Login { registry, username, password }| RegistryLogin { registry, username, password };
        let rest = json!(Sent {
            claims: resolved.claims.into_iter().map(|(name, volume)| (name, locate(volume))).collect(),
            registry_logins: resolved.logins.into_iter().map(login).collect(),
            missing_pull_secrets: resolved.missing_pull_secrets,
            missing_sources: resolved.missing_sources.into_iter().collect(),
            runtime_handler: resolved.runtime_handler,
            token_key,
            error,
            ..Sent::default()
        });

        let mut document = Document::default();
        write_object(&mut document, rest.as_object().into_iter().flatten(), |document, name, value| {
            if name == field!(Sent.env) {
                self.write_contents(document, &resolved.env, Encoding::Text);
            } else if name == field!(Sent.files) {
                self.write_contents(document, &resolved.files, Encoding::Base64);
            } else {
                document.write(value.to_string());
            }
        });
        Ok(document.finish())
    }

    /// Returns the keys of all referenced objects, including those that do not exist.
    pub(super) fn into_keys(self) -> impl Iterator<Item = Key> {
        self.read.into_keys()
    }

    fn resolve(&mut self, pod: &StoredObject, limit: usize) -> Result<Result<Resolved, TooLarge>, Problem> {
        // The lookup closure that `resolve` calls cannot return an error, so a read error is saved here and returned
        // afterwards.
        let mut failure = None;
        let find = |kind, name: &str| match self.find(kind, pod.namespace(), name) {
            Ok(source) => source,
            Err(error) => {
                failure = Some(error);
                None
            }
        };
        let resolved = references::resolve(&pod.value, limit, find);

        failure.map_or(Ok(resolved), Err)
    }

    fn find(&mut self, kind: Referred, namespace: &str, name: &str) -> Result<Option<Source>, Problem> {
        let Some(key) = referred_key(self.cluster, kind, namespace, name) else { return Ok(None) };
        let entry = match self.read.entry(key) {
            Entry::Occupied(known) => return Ok(known.get().clone()),
            Entry::Vacant(entry) => entry,
        };

        let object = match self.view.get(entry.key())? {
            Some(record) if kind == Referred::Secret => Some(open_secret(self.root, entry.key(), &record)?),
            Some(record) => Some(store::parse(entry.key(), &record)?.value),
            None => None,
        };

        // A volume whose directory has yet to be filled, from another volume or from a backup, is treated as absent.
        // Otherwise an agent of quiltd 0.3.0, which cannot fill a directory, would create an empty one for it.
        let is_unfilled = |volume: &Value| {
            let annotations = &volume["metadata"]["annotations"];
            annotations[quilt_values::volumes::SOURCE].is_string()
                && annotations[quilt_values::volumes::CREATED].is_null()
        };
        let object = object.filter(|object| kind != Referred::Volume || !is_unfilled(object));
        Ok(entry.insert(object.map(|object| Source::new(kind.resource(), object))).clone())
    }

    fn write_contents(&mut self, document: &mut Document, all: &BTreeMap<String, Contents>, encoding: Encoding) {
        write_object(document, all, |document, _, contents| {
            write_object(document, contents, |document, _, content| {
                let encode = || match encoding {
                    Encoding::Text => json!(String::from_utf8_lossy(content)).to_string().into(),
                    Encoding::Base64 => format!("\"{}\"", STANDARD.encode(content)).into(),
                };
                document.share(
                    self.encoded.entry((content.as_ptr().addr(), content.len(), encoding)).or_insert_with(encode),
                );
            });
        });
    }
}

fn write_object<'a, T>(
    document: &mut Document,
    fields: impl IntoIterator<Item = (&'a String, T)>,
    mut write_value: impl FnMut(&mut Document, &str, T),
) {
    document.write("{");
    for (index, (name, value)) in fields.into_iter().enumerate() {
        document.write(format!("{}{}:", if index == 0 { "" } else { "," }, json!(name)));
        write_value(document, name, value);
    }
    document.write("}");
}

/// Returns where the data of a volume is. For a directory on a node, this gives the name of the PersistentVolume and
/// not its `volumeHandle`, because the agents that ask for materials name the directory after the volume.
fn locate(volume: BoundVolume) -> ClaimLocation {
    match volume.location {
        Location::Directory { node, .. } => ClaimLocation { path: None, volume: Some(volume.name), node: Some(node) },
        Location::Local { path } | Location::HostPath { path, .. } => {
            ClaimLocation { path: Some(path), ..ClaimLocation::default() }
        }
        Location::Nfs { .. } | Location::Csi | Location::Unsupported => ClaimLocation::default(),
    }
}
