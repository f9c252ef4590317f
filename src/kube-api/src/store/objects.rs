//! Reads and writes Kubernetes objects, and the control plane's own records (such as tenants and credentials), for the
//! Quilt API and for the control plane itself.
//!
//! Objects are stored in the same canonical form as by the Kubernetes API, so the stored bytes do not depend on which
//! API wrote them.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use quilt_objects::codec::record;
use quilt_objects::kinds::Kind;
use quilt_objects::kinds::registry::registry;
use quilt_proto::{Key, KeyPrefix, Op, Put, Record, Revision};
use quilt_raft::{Limit, ReadError, View};
use quilt_values::document;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

pub use quilt_values::stored::{Owner, StoredObject};

/// A kind that this crate names in its code: where its objects are stored, and their `apiVersion` and `kind`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResourceKind {
    pub group: &'static str,
    pub resource: &'static str,
    pub api_version: &'static str,
    pub kind: &'static str,
}

macro_rules! resource_kinds {
    ($($(#[$doc:meta])* $name:ident = $group:literal $resource:literal $api_version:literal $kind:literal;)*) => {
        $($(#[$doc])* pub const $name: ResourceKind =
            ResourceKind { group: $group, resource: $resource, api_version: $api_version, kind: $kind };)*

        #[cfg(test)]
        const RESOURCE_KINDS: &[ResourceKind] = &[$($name),*];
    };
}

resource_kinds! {
    NODES = "" "nodes" "v1" "Node";
    PODS = "" "pods" "v1" "Pod";
    NAMESPACES = "" "namespaces" "v1" "Namespace";
    SERVICES = "" "services" "v1" "Service";
    ENDPOINTS = "" "endpoints" "v1" "Endpoints";
    ENDPOINT_SLICES = "discovery.k8s.io" "endpointslices" "discovery.k8s.io/v1" "EndpointSlice";
    NETWORK_POLICIES = "networking.k8s.io" "networkpolicies" "networking.k8s.io/v1" "NetworkPolicy";
    SERVICE_ACCOUNTS = "" "serviceaccounts" "v1" "ServiceAccount";
    CONFIG_MAPS = "" "configmaps" "v1" "ConfigMap";
    SECRETS = "" "secrets" "v1" "Secret";
    PRIORITY_CLASSES = "scheduling.k8s.io" "priorityclasses" "scheduling.k8s.io/v1" "PriorityClass";
    PERSISTENT_VOLUME_CLAIMS = "" "persistentvolumeclaims" "v1" "PersistentVolumeClaim";
    PERSISTENT_VOLUMES = "" "persistentvolumes" "v1" "PersistentVolume";
    CSI_DRIVERS = "storage.k8s.io" "csidrivers" "storage.k8s.io/v1" "CSIDriver";
    CSI_NODES = "storage.k8s.io" "csinodes" "storage.k8s.io/v1" "CSINode";
    VOLUME_ATTACHMENTS = "storage.k8s.io" "volumeattachments" "storage.k8s.io/v1" "VolumeAttachment";
    WORKLOADS = "quilt.sh" "workloads" "quilt.sh/v1" "Workload";
    DEPLOYMENTS = "apps" "deployments" "apps/v1" "Deployment";
    REPLICA_SETS = "apps" "replicasets" "apps/v1" "ReplicaSet";
    STATEFUL_SETS = "apps" "statefulsets" "apps/v1" "StatefulSet";
    DAEMON_SETS = "apps" "daemonsets" "apps/v1" "DaemonSet";
    JOBS = "batch" "jobs" "batch/v1" "Job";
}

pub fn kind_of(api_version: &str, kind: &str) -> Option<&'static Kind> {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    registry().kind(group, version, kind)
}

/// The most records and bytes in one page of a scan. Reading a page blocks the thread.
pub(crate) const PAGE: Limit = Limit { records: 500, bytes: 1 << 20 };

impl ResourceKind {
    pub fn kind(&self) -> &'static Kind {
        kind_of(self.api_version, self.kind).expect("the kinds table has every kind named here: a test checks it")
    }

    /// Returns the key of an object. Returns `None` if a part is not valid in a key, in which case no such object
    /// exists.
    pub fn key(&self, cluster: &str, namespace: &str, name: &str) -> Option<Key> {
        Key::new(cluster, self.group, self.resource, namespace, name).ok()
    }

    /// Returns the key prefix of all objects of the kind, or `None` if `cluster` is not valid in a key.
    pub fn prefix(&self, cluster: &str) -> Option<KeyPrefix> {
        KeyPrefix::resource(cluster, self.group, self.resource).ok()
    }

    pub fn get(
        &self,
        view: &View,
        cluster: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<StoredObject>, ReadError> {
        let Some(key) = self.key(cluster, namespace, name) else { return Ok(None) };
        view.get(&key)?.map(|record| parse(&key, &record)).transpose()
    }

    /// Returns all objects whose records `filter` accepts. Only these records are parsed.
    pub fn list(
        &self,
        view: &View,
        cluster: &str,
        filter: impl Fn(&Record) -> bool,
    ) -> Result<Vec<StoredObject>, ReadError> {
        list(view, self.prefix(cluster), filter)
    }

    /// Returns the objects of this kind that have one of `keys`.
    pub fn get_all(&self, view: &View, cluster: &str, keys: &BTreeSet<Key>) -> Result<Vec<StoredObject>, ReadError> {
        let Some(prefix) = self.prefix(cluster) else { return Ok(Vec::new()) };

        let mut found = Vec::new();
        for key in keys.iter().filter(|key| prefix.contains(key)) {
            found.extend(view.get(key)?.map(|record| (key.clone(), record)));
        }
        parse_all(found)
    }

    /// Calls `each` for every object, one at a time.
    pub fn each(&self, view: &View, cluster: &str, mut each: impl FnMut(StoredObject)) -> Result<(), ReadError> {
        let Some(prefix) = self.prefix(cluster) else { return Ok(()) };
        visit(view, &prefix, |key, record| {
            each(parse(key, record)?);
            Ok(ControlFlow::Continue(()))
        })
    }

    /// Finds the object whose `metadata.uid` is `uid`, by scanning all objects of the kind. For Nodes and Workloads,
    /// [`crate::store::uids`] has an index that avoids the scan.
    pub fn by_uid(&self, view: &View, cluster: &str, uid: &str) -> Result<Option<StoredObject>, ReadError> {
        let mut found = None;
        let Some(prefix) = self.prefix(cluster) else { return Ok(found) };

        let needle = format!("\"uid\":{}", Value::from(uid));
        visit(view, &prefix, |key, record| {
            if !contains(&record.value, needle.as_bytes()) {
                return Ok(ControlFlow::Continue(()));
            }
            let stored = parse(key, record)?;
            if stored.uid() == uid {
                found = Some(stored);
                return Ok(ControlFlow::Break(()));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(found)
    }
}

/// Returns the objects under `prefix` whose records `filter` accepts. Without a prefix there are none.
pub(crate) fn list(
    view: &View,
    prefix: Option<KeyPrefix>,
    filter: impl Fn(&Record) -> bool,
) -> Result<Vec<StoredObject>, ReadError> {
    let Some(prefix) = prefix else { return Ok(Vec::new()) };

    let mut found = Vec::new();
    visit(view, &prefix, |key, record| {
        if filter(record) {
            found.push((key.clone(), record.clone()));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    parse_all(found)
}

/// Parses records, unless their objects would take too much memory together.
fn parse_all(found: Vec<(Key, Record)>) -> Result<Vec<StoredObject>, ReadError> {
    if !document::fit_when_parsed(found.iter().map(|(_, record)| &record.value[..])) {
        return Err(ReadError::Overloaded { limit: document::TOO_MANY_VALUES });
    }
    found.into_iter().map(|(key, record)| parse(&key, &record)).collect()
}

/// Whether `bytes` contain `needle`. If not, parsing a record can often be avoided.
pub fn contains(bytes: &[u8], needle: &[u8]) -> bool {
    let Some(first) = needle.first() else { return true };
    let mut rest = bytes;

    while let Some(at) = rest.iter().position(|byte| byte == first) {
        rest = &rest[at..];
        if rest.starts_with(needle) {
            return true;
        }
        rest = &rest[1..];
    }
    false
}

/// Calls `each` for every record under `prefix`, in key order, until it returns [`ControlFlow::Break`].
pub fn visit(
    view: &View,
    prefix: &KeyPrefix,
    mut each: impl FnMut(&Key, &Record) -> Result<ControlFlow<()>, ReadError>,
) -> Result<(), ReadError> {
    let mut after: Option<Key> = None;
    loop {
        let page = view.scan(prefix, after.as_ref(), PAGE)?;
        for (key, record) in &page.records {
            if each(key, record)?.is_break() {
                return Ok(());
            }
        }

        match page.records.last() {
            Some((key, _)) if page.more => after = Some(key.clone()),
            _ => return Ok(()),
        }
    }
}

/// Returns the records under `prefix` in the order of their creation. Timestamps cannot give that order within a
/// second, or after a clock was set back, so revisions are used.
pub fn read_oldest_first(view: &View, prefix: &KeyPrefix) -> Result<Vec<(Key, Record)>, ReadError> {
    let mut records = Vec::new();
    visit(view, prefix, |key, record| {
        records.push((key.clone(), record.clone()));
        Ok(ControlFlow::Continue(()))
    })?;

    records.sort_by_key(|(_, record)| record.create_revision);
    Ok(records)
}

/// Returns the error for a record that cannot be parsed as an object. Readers return this error instead of skipping the
/// record.
pub fn corrupt(key: &Key, error: &serde_json::Error) -> ReadError {
    ReadError::Storage(format!("{key:?} is not a stored object: {error}"))
}

/// Counts the objects that the thread of a test has parsed. Unlike time, this cost does not depend on how busy the host
/// is.
pub mod parsed_objects {
    use std::cell::Cell;

    thread_local!(static COUNT: Cell<usize> = const { Cell::new(0) });

    pub fn count() {
        COUNT.set(COUNT.get() + 1);
    }

    /// Returns the number of objects that were parsed since the last call.
    pub fn take() -> usize {
        COUNT.replace(0)
    }
}

/// The part of an object's metadata that identifies it and shows whether more than its status has changed.
#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Head {
    pub uid: String,
    /// The generation, which only kinds with a spec have.
    pub generation: Option<u64>,
    pub(crate) deletion_timestamp: Option<String>,
}

impl Head {
    /// Reads the head of a stored object. A status can be long, so if the metadata comes first, nothing after it is
    /// parsed.
    pub fn read(key: &Key, record: &Record) -> Result<Self, ReadError> {
        #[derive(Deserialize)]
        struct Whole {
            metadata: Head,
        }

        let first = record.value.strip_prefix(br#"{"metadata":"#);
        let read = match first.and_then(|metadata| serde_json::Deserializer::from_slice(metadata).into_iter().next()) {
            Some(head) => head,
            None => serde_json::from_slice(&record.value).map(|whole: Whole| whole.metadata),
        };
        read.map_err(|error| corrupt(key, &error))
    }
}

/// Parses a record that must be an object.
pub fn parse(key: &Key, record: &Record) -> Result<StoredObject, ReadError> {
    parsed_objects::count();
    StoredObject::parse(key.clone(), record).map_err(|error| corrupt(key, &error))
}

/// Returns the operation that stores an object of a kind without sensitive fields.
pub fn put(key: &Key, value: &Value) -> Op {
    record::put(key, value, Bytes::new()).into()
}

/// Returns the operation that stores one of the control plane's own records. Unlike an object, such a record does not
/// contain its revision.
pub fn put_record(key: &Key, value: &Value) -> Op {
    Op::put(key, value.to_string())
}

/// Works like [`put_record`], for a record that expires after `ttl_ms` by the clock of the replicated state.
pub fn put_expiring_record(key: &Key, value: &Value, ttl_ms: u64) -> Op {
    Op::from(Put { key: key.bytes().clone(), value: value.to_string().into(), ttl_ms, ..Put::default() })
}

/// Reads one of the control plane's own records, with its revision.
pub fn record(view: &View, key: &Key) -> Result<Option<(Value, Revision)>, ReadError> {
    typed_record(view, key)
}

/// Reads one of the control plane's own records as a `T`, with its revision.
pub fn typed_record<T: DeserializeOwned>(view: &View, key: &Key) -> Result<Option<(T, Revision)>, ReadError> {
    view.get(key)?.map(|record| parse_record(key, &record)).transpose()
}

/// Works like [`record()`], but through the replica's cache, for records that most requests read.
pub(crate) fn cached_record(view: &View, key: &Key) -> Result<Option<(Value, Revision)>, ReadError> {
    view.get_cached(key)?.map(|record| parse_record(key, &record)).transpose()
}

/// Parses one of the control plane's own records, and returns it with its revision.
///
/// # Errors
/// The record does not have this type.
pub fn parse_record<T: DeserializeOwned>(key: &Key, record: &Record) -> Result<(T, Revision), ReadError> {
    let value = serde_json::from_slice(&record.value).map_err(|error| describe_damage(key, &error))?;
    Ok((value, Revision::new(record.mod_revision)))
}

/// Returns the error for one of the control plane's own records that cannot be parsed.
pub(crate) fn describe_damage(key: &Key, error: &serde_json::Error) -> ReadError {
    ReadError::Storage(format!("{key:?} is not a record: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_kinds_match_the_kinds_table() {
        for resource in RESOURCE_KINDS {
            let kind = resource.kind();
            assert_eq!(&*kind.storage_group, resource.group, "{resource:?}");
            assert_eq!(&*kind.plural, resource.resource, "{resource:?}");
        }
    }
}
