//! [`ByUid`]: indexes that find Nodes and Workloads by uid, which is how the Quilt API names them, without a scan.

use std::collections::HashMap;
use std::marker::PhantomData;
use std::sync::Arc;

use quilt_proto::{Key, KeyPrefix, Record};
use quilt_raft::{ReadError, View};

use crate::store::index::{Index, Indexes};
use crate::store::{Head, NODES, ResourceKind, StoredObject, WORKLOADS, parse};

/// A kind that has an index by uid.
trait IndexedKind: Default {
    const KIND: ResourceKind;
}

#[derive(Debug, Default)]
struct Nodes;

impl IndexedKind for Nodes {
    const KIND: ResourceKind = NODES;
}

#[derive(Debug, Default)]
struct Workloads;

impl IndexedKind for Workloads {
    const KIND: ResourceKind = WORKLOADS;
}

/// The index of one kind in one cluster, in both directions.
#[derive(Debug, Default)]
struct UidIndex<K> {
    keys: HashMap<Arc<str>, Key>,
    uids: HashMap<Key, Arc<str>>,
    kind: PhantomData<K>,
}

impl<K: IndexedKind> Index for UidIndex<K> {
    fn prefixes(cluster: &str) -> impl IntoIterator<Item = KeyPrefix> {
        K::KIND.prefix(cluster)
    }

    fn put(&mut self, key: Key, record: Option<&Record>) -> Result<(), ReadError> {
        let head = record.map(|record| Head::read(&key, record)).transpose()?;

        if let Some(uid) = self.uids.remove(&key) {
            self.keys.remove(&uid);
        }
        if let Some(head) = head {
            let uid: Arc<str> = head.uid.into();
            self.keys.insert(Arc::clone(&uid), key.clone());
            self.uids.insert(key, uid);
        }

        Ok(())
    }
}

#[derive(Debug, Default)]
pub struct ByUid {
    nodes: Indexes<UidIndex<Nodes>>,
    workloads: Indexes<UidIndex<Workloads>>,
}

impl ByUid {
    pub fn node(&self, view: &View, cluster: &str, uid: &str) -> Result<Option<StoredObject>, ReadError> {
        find(&self.nodes, view, cluster, uid)
    }

    pub fn workload(&self, view: &View, cluster: &str, uid: &str) -> Result<Option<StoredObject>, ReadError> {
        find(&self.workloads, view, cluster, uid)
    }
}

fn find<K: IndexedKind>(
    indexes: &Indexes<UidIndex<K>>,
    view: &View,
    cluster: &str,
    uid: &str,
) -> Result<Option<StoredObject>, ReadError> {
    let Some(key) = indexes.newest(view, cluster, |uids| uids.keys.get(uid).cloned())? else { return Ok(None) };
    let object = view.get(&key)?.map(|record| parse(&key, &record)).transpose()?;

    // Check the uid again: the index may be newer than `view`, and in `view` the same name may belong to another
    // object.
    Ok(object.filter(|object| object.uid() == uid))
}
