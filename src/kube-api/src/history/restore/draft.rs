//! [`Draft`]: the transaction of a restore while it is built.
//!
//! A *restore* writes earlier versions of Kubernetes objects, from the history of a cluster or from a backup, into a
//! cluster. The objects are added to the draft one by one. The write of each is computed on a view of the state that
//! includes the writes added before it.
//!
//! A transaction consists of *operations*, which put or delete keys, and *compares*, the preconditions that must hold
//! when it commits.

use std::collections::HashMap;
use std::sync::Arc;

use quilt_objects::admission::{quota, scopes, usage};
use quilt_objects::codec::record::put_back;
use quilt_objects::kinds::registry::registry;
use quilt_objects::kinds::{Kind, split_api_version};
use quilt_proto::state::op;
use quilt_proto::{Compare, Key, KeyPrefix, Op, Revision, Txn};
use quilt_raft::{TXN_BYTES_MAX, TXN_COMPARES_MAX, TXN_OPS_MAX, View};
use quilt_values::amounts::Amounts;
use quilt_values::field;
use quilt_values::quantity::Quantity;
use serde_json::Value;

use super::rules::{self, DEFINITIONS, resource_of};
use super::source;
use crate::http::problem::Problem;
use crate::store::cluster_kinds::{CustomKind, kinds_of_group};
use crate::store::commit::{Compares, WritePlan, op_bytes};
use crate::store::{self, Store, StoredObject, records};
use crate::write::delete::{self, DeleteOptions, Deleted};
use crate::write::{ObjectWrite, lifecycle};

pub(super) struct Draft {
    /// The state as it would be after the operations so far.
    pub(super) view: View,
    store: Arc<Store>,
    compares: Compares,
    ops: Vec<Op>,
    /// For each key whose last operation is a put, the index of that put in `ops`. A further put of the key replaces
    /// it.
    puts: HashMap<Vec<u8>, usize>,
    bytes: usize,
    /// The custom kinds that have been looked up, keyed by API group.
    kinds: HashMap<String, Vec<CustomKind>>,
}

impl Draft {
    pub(super) fn new(store: &Arc<Store>, view: &View) -> Self {
        Self {
            view: view.clone(),
            store: Arc::clone(store),
            compares: Compares::default(),
            ops: Vec::new(),
            puts: HashMap::new(),
            bytes: 0,
            kinds: HashMap::new(),
        }
    }

    /// Whether the draft stays within `percent` of each limit of a transaction: bytes, operations and compares.
    pub(super) fn is_within(&self, percent: usize) -> bool {
        [(self.bytes, TXN_BYTES_MAX), (self.ops.len(), TXN_OPS_MAX), (self.compares.count(), TXN_COMPARES_MAX)]
            .iter()
            .all(|(used, most)| *used <= most / 100 * percent)
    }

    pub(super) fn into_txn(self, author: &str) -> Txn {
        Txn::new(self.compares.into_list(), self.ops).by(author)
    }

    pub(super) fn add(&mut self, compares: Vec<Compare>, ops: Vec<Op>) -> Result<(), Problem> {
        self.compares.add(&self.view, compares);
        self.view.add(&ops)?;

        for op in ops {
            self.bytes += op_bytes(&op);
            if !matches!(op.kind, Some(op::Kind::Put(_))) {
                self.puts.remove(op.key());
            } else if let Some(at) = self.puts.get(op.key()) {
                let replaced = std::mem::replace(&mut self.ops[*at], op);
                self.bytes -= op_bytes(&replaced);
                continue;
            } else {
                self.puts.insert(op.key().to_vec(), self.ops.len());
            }
            self.ops.push(op);
        }
        Ok(())
    }

    /// Adds the precondition that `key` is unchanged when the transaction commits.
    pub(super) fn rely_on(&mut self, key: &Key) -> Result<(), Problem> {
        let revision = self.view.revision_of(key)?.unwrap_or(Revision::ZERO);
        self.add(vec![Compare::at(key, revision)], Vec::new())
    }

    /// Returns the kind with which to write an object: in the object's own API version if that is served, or else in
    /// another served version.
    pub(super) fn kind(&mut self, key: &Key, object: &Value) -> Result<CustomKind, Problem> {
        let (group, plural) = resource_of(key);
        let (_, version) = split_api_version(field::text_or_empty(object, &["apiVersion"]));

        // Writing a CustomResourceDefinition makes the cached kinds of its group outdated.
        if (group, plural) == DEFINITIONS {
            self.kinds.remove(key.parts().name.split_once('.').unwrap_or_default().1);
        }

        if let Some(kind) = registry().resource(group, version, plural) {
            return Ok((Arc::clone(kind), None));
        }

        if !self.kinds.contains_key(group) {
            self.kinds.insert(group.to_owned(), kinds_of_group(&self.store, &self.view, key.cluster(), group)?);
        }

        let served = self.kinds.get(group).into_iter().flatten().filter(|(kind, _)| kind.plural == plural);
        let found = served.min_by_key(|(kind, _)| (kind.version != version, kind.version != kind.storage_version));
        found.cloned().ok_or_else(|| {
            let name = rules::qualify((group, plural));
            Problem::bad_request(format!("its kind is not served: restore the definition {name} first"))
        })
    }

    pub(super) fn get(&self, key: &Key, kind: &Kind) -> Result<Option<Value>, Problem> {
        self.view.get(key)?.map(|record| source::parse(&self.store.root_key, key, &kind.kind, &record)).transpose()
    }

    /// Writes an object that has already passed admission. Allocates its addresses, and charges it to the quotas.
    pub(super) fn put(&mut self, write: &ObjectWrite<'_>, old: Option<&Value>, mut new: Value) -> Result<(), Problem> {
        let key = write.key(write.name)?;
        let mut claims =
            (lifecycle::for_kind(write.kind).allocate)(&write.allocation(&self.view), old, Some(&mut new))?;
        claims.ops.insert(0, records::put_any_version(&self.store, write.kind, &key, &new)?);

        for mut quota in self.quotas(write)? {
            let effect = quota::charge(&mut quota.value, write.kind.into(), old, &new, write.attempts.now());
            let effect = effect.map_err(|why| Problem::forbidden(write.kind, write.name, &why))?;
            if effect == quota::Effect::Write {
                claims.compares.push(Compare::at(&quota.key, quota.revision));
                claims.ops.push(put_back(&quota).into());
            }
        }

        self.rely_on(&key)?;
        self.add(claims.compares, claims.ops)
    }

    /// Deletes an object as a client does.
    pub(super) fn delete(&mut self, write: &ObjectWrite<'_>, uid: &str) -> Result<(), Problem> {
        self.delete_with(write, &DeleteOptions::background(uid))
    }

    pub(super) fn delete_with(&mut self, write: &ObjectWrite<'_>, options: &DeleteOptions) -> Result<(), Problem> {
        if let WritePlan::Commit(change) = delete::plan(write, &self.view, options)? {
            self.add(change.compares, change.ops)?;
            if let Deleted::Removed(old) = change.answer {
                self.refund(write, &old)?;
            }
        }
        Ok(())
    }

    /// Removes an object at once, so that another can take its place.
    pub(super) fn remove(&mut self, write: &ObjectWrite<'_>, old: &Value) -> Result<(), Problem> {
        let key = write.key(write.name)?;
        let mut claims = (lifecycle::for_kind(write.kind).allocate)(&write.allocation(&self.view), Some(old), None)?;
        claims.ops.insert(0, Op::delete(&key));

        self.rely_on(&key)?;
        self.add(claims.compares, claims.ops)?;
        self.refund(write, old)
    }

    /// Frees the quota of a removed object in the same transaction. The quota controller would do that only afterwards,
    /// too late for the objects that the restore creates.
    fn refund(&mut self, write: &ObjectWrite<'_>, old: &Value) -> Result<(), Problem> {
        for mut quota in self.quotas(write)? {
            let used = Amounts::read(&quota.value, &["status", "used"]);
            let freed = usage::of(write.kind.into(), old, write.attempts.now()).filtered(|name, _| used.has(name));
            if freed.is_empty() || !scopes::select(&quota.value["spec"], write.kind.into(), old) {
                continue;
            }

            for (name, amount) in freed.iter() {
                let left =
                    used.get(name).filter(|used| *used > amount).map_or(Quantity::ZERO, |used| used.minus(amount));
                field::set(&mut quota.value, &["status", "used", name], left.to_string());
            }
            self.add(vec![Compare::at(&quota.key, quota.revision)], vec![put_back(&quota).into()])?;
        }
        Ok(())
    }

    fn quotas(&self, write: &ObjectWrite<'_>) -> Result<Vec<StoredObject>, Problem> {
        let prefix = KeyPrefix::namespace(&write.cluster.id, "", "resourcequotas", write.namespace);
        let prefix = if write.kind.is_namespaced() { prefix.ok() } else { None };
        Ok(store::list(&self.view, prefix, |_| true)?)
    }
}
