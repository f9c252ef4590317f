//! Reads and changes singleton records of the control plane, such as the schedule of backups. Each is JSON under a
//! resource name of its own.

use quilt_proto::{Compare, Key, KeyPrefix, Revision};
use quilt_raft::View;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Roster, RosterError};
use crate::store::commit::WritePlan;
use crate::store::{TENANT_RANGE_GROUP, put_record, tenant_range};

impl Roster {
    /// Reads the record of `resource`. Returns `None` if it was never stored.
    ///
    /// # Errors
    /// See [`RosterError`].
    pub fn setting<T: DeserializeOwned>(view: &View, resource: &str) -> Result<Option<T>, RosterError> {
        view.get(&key(resource)?)?.map(|record| parse(resource, &record.value)).transpose()
    }

    /// Returns the key prefix of the record of `resource`, for watching it.
    #[must_use]
    pub fn setting_prefix(resource: &str) -> Option<KeyPrefix> {
        KeyPrefix::resource("", TENANT_RANGE_GROUP, resource).ok()
    }

    /// Replaces the record of `resource` by the result of `change`, and returns that. After a conflict, `change` is
    /// called again.
    ///
    /// If the record belongs to a feature that has to be enabled in this control plane, the caller must first check
    /// that the feature is enabled.
    ///
    /// # Errors
    /// See [`RosterError`].
    pub async fn change_setting<T: Clone + PartialEq + Serialize + DeserializeOwned>(
        &self,
        resource: &str,
        mut change: impl FnMut(Option<T>) -> T,
    ) -> Result<T, RosterError> {
        self.write(|view| {
            let key = key(resource)?;
            let (stored, unchanged) = match view.get(&key)? {
                Some(record) => {
                    (Some(parse(resource, &record.value)?), Compare::at(&key, Revision::new(record.mod_revision)))
                }
                None => (None, Compare::absent(&key)),
            };

            let changed = change(stored.clone());
            if stored.as_ref() == Some(&changed) {
                return Ok(WritePlan::Unchanged(changed));
            }

            let put = put_record(&key, &serde_json::json!(changed));
            Ok(WritePlan::commit(vec![unchanged], vec![put], changed))
        })
        .await
    }
}

fn key(resource: &str) -> Result<Key, RosterError> {
    tenant_range(resource, "", "all").ok_or_else(|| RosterError::Stored(format!("the record {resource} has no key")))
}

fn parse<T: DeserializeOwned>(resource: &str, value: &[u8]) -> Result<T, RosterError> {
    serde_json::from_slice(value)
        .map_err(|error| RosterError::Stored(format!("the record {resource} is corrupt: {error}")))
}
