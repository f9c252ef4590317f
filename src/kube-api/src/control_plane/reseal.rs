//! A step in the rotation of the *root key*, which encrypts sensitive data: re-encrypts, with the current key, all
//! records that an earlier key has encrypted (*sealed*).

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quilt_objects::codec::record::put_back;
use quilt_proto::{Compare, Key, KeyPrefix, Op, Record, Revision};
use quilt_raft::{Consistency, Limit, View};
use quilt_values::stored::StoredObject;
use quilt_values::well_known::INTERNAL_GROUP;
use serde_json::json;

use super::{Roster, RosterError, authorities};
use crate::access::authn::certificate_authority::{self, AUTHORITIES};
use crate::access::authn::issuer::SIGNING_KEYS;
use crate::store::commit::{WritePlan, op_bytes};
use crate::store::seal::{self, RootKey, SealError};
use crate::store::{SECRETS, TENANT_RANGE_GROUP, directory, put_expiring_record, records};

/// The size of one transaction. It is small, so that the writes of clients neither wait for it nor keep making it fail
/// by a conflict.
const BATCH: Limit = Limit { records: 32, bytes: 256 << 10 };

/// Where a record has its sealed part.
#[derive(Clone, Copy)]
enum SealedPart {
    /// The record is a Secret, whose sealed part is stored beside its value.
    Secret,
    /// The sealed part is in Base64 at this JSON pointer. The function derives the associated data of the encryption
    /// from the record's storage key.
    Field(&'static str, fn(&Key) -> Vec<u8>),
}

const NAMED_KEY: SealedPart = SealedPart::Field("/sealed_key", |key| key.parts().name.into());
const CLIENT_AUTHORITY: SealedPart =
    SealedPart::Field("/sealed_key", |key| certificate_authority::bound_to(key.cluster(), key.parts().name));

/// The group and resource of all sealed records that belong to no cluster.
const IN_TENANT_RANGE: &[(&str, &str, SealedPart)] = &[
    (TENANT_RANGE_GROUP, authorities::RESOURCE, NAMED_KEY),
    (TENANT_RANGE_GROUP, SIGNING_KEYS, NAMED_KEY),
    (TENANT_RANGE_GROUP, "backupsettings", SealedPart::Field("/credentials", |key| key.parts().resource.into())),
    (TENANT_RANGE_GROUP, "volumebackups", SealedPart::Field("/secret", |key| key.parts().resource.into())),
];
/// The group and resource of all sealed records in each cluster.
const IN_CLUSTER: &[(&str, &str, SealedPart)] = &[
    (INTERNAL_GROUP, SIGNING_KEYS, NAMED_KEY),
    (INTERNAL_GROUP, AUTHORITIES, CLIENT_AUTHORITY),
    (INTERNAL_GROUP, "restores", NAMED_KEY),
    ("", "secrets", SealedPart::Secret),
];

impl Roster {
    /// Re-encrypts all records, and returns how many it has written.
    ///
    /// # Errors
    /// The first error that occurred. The remaining resources and clusters are still processed. Calling this again
    /// re-encrypts the records that were missed.
    pub async fn reseal_all(&self, root: &RootKey) -> Result<usize, RosterError> {
        let clusters = directory::stored_ids(&self.replica.read(Consistency::Linearizable, self.deadline).await?)?;
        let mut ranges = vec![(String::new(), IN_TENANT_RANGE)];
        ranges.extend(clusters.into_iter().map(|cluster| (cluster, IN_CLUSTER)));

        let mut total = Ok(0);
        for (cluster, resources) in ranges {
            for &(group, resource, sealed) in resources {
                let Ok(prefix) = KeyPrefix::resource(&cluster, group, resource) else { continue };
                let written = self.reseal_resource(root, &prefix, sealed).await;
                total = total.and_then(|total| Ok(total + written?));
            }
        }

        total
    }

    async fn reseal_resource(
        &self,
        root: &RootKey,
        prefix: &KeyPrefix,
        sealed: SealedPart,
    ) -> Result<usize, RosterError> {
        let mut total = 0;
        let mut after = None;
        loop {
            let (written, last) =
                self.write(|view| self.plan_batch(view, root, prefix, after.as_ref(), sealed)).await?;
            total += written;
            if last.is_none() {
                return Ok(total);
            }
            after = last;
        }
    }

    /// Prepares the transaction that re-encrypts one batch of records. Its result is the number of records that it
    /// writes, and the storage key of the last record that was looked at.
    fn plan_batch(
        &self,
        view: &View,
        root: &RootKey,
        prefix: &KeyPrefix,
        after: Option<&Key>,
        sealed: SealedPart,
    ) -> Result<WritePlan<(usize, Option<Key>)>, RosterError> {
        let mut compares = Vec::new();
        let mut ops = Vec::new();
        let mut last = None;

        for (key, record) in view.scan(prefix, after, BATCH)?.records {
            match reseal_record(root, &key, &record, sealed, self.replica.cluster_time_ms()) {
                Ok(Some(put)) => {
                    compares.push(Compare::at(&key, Revision::new(record.mod_revision)));
                    ops.push(put);
                }
                Ok(None) => {}
                Err(error @ SealError::Seal) => return Err(RosterError::Stored(error.to_string())),
                // No key can decrypt this record. Skip it, so that it does not keep the root key from being replaced.
                Err(error) => tracing::warn!(record = ?key, %error, "a damaged record is not sealed again"),
            }
            last = Some(key);
            if ops.iter().map(op_bytes).sum::<usize>() >= BATCH.bytes {
                break;
            }
        }

        let answer = (ops.len(), last);
        Ok(if ops.is_empty() { WritePlan::Unchanged(answer) } else { WritePlan::commit(compares, ops, answer) })
    }
}

/// Returns the operation that stores a record re-encrypted, or `None` if nothing in it is sealed with an earlier key.
/// `now_ms` is the time of the replicated state's clock.
fn reseal_record(
    root: &RootKey,
    key: &Key,
    record: &Record,
    sealed: SealedPart,
    now_ms: u64,
) -> Result<Option<Op>, SealError> {
    let mut stored = StoredObject::parse(key.clone(), record).map_err(|_| SealError::Form)?;
    match sealed {
        SealedPart::Secret if record.sealed.is_empty() => Ok(None),
        SealedPart::Secret => {
            let new = seal::reseal(root, &records::bound_to(SECRETS.kind(), &stored.value), &record.sealed)?;
            Ok(new.map(|new| put_back(&StoredObject { sealed: new.into(), ..stored }).into()))
        }
        SealedPart::Field(pointer, bound_to) => {
            let Some(field) = stored.value.pointer_mut(pointer).filter(|field| !field.is_null()) else {
                return Ok(None);
            };

            let old = field.as_str().and_then(|text| STANDARD.decode(text).ok()).ok_or(SealError::Form)?;
            let Some(new) = seal::reseal(root, &bound_to(key), &old)? else { return Ok(None) };

            *field = json!(STANDARD.encode(new));
            let ttl_ms = if record.expires_at_ms == 0 { 0 } else { record.expires_at_ms.saturating_sub(now_ms).max(1) };
            Ok(Some(put_expiring_record(key, &stored.value, ttl_ms)))
        }
    }
}
