//! [`RootKeyRecord`]: what the state says about the root key. It names keys only by their fingerprints.

use quilt_api_types::admin_keys::Rotation;
use quilt_proto::{Compare, KeyPrefix};
use quilt_raft::View;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::authorities::{RESOURCE, ROOT_KEY, key};
use super::{Roster, RosterError};
use crate::store::commit::WritePlan;
use crate::store::{put_record, typed_record};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RootKeyRecord {
    /// Of the key that seals. Every member has it on its disk.
    pub fingerprint: String,
    pub rotation: Option<Rotation>,
    /// `None` for a key that the operator has provided.
    pub export: Option<Export>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Export {
    /// Only replicas have the key. That ends with the epoch: whoever restores a backup has its key.
    Due {
        epoch: u64,
    },
    Done,
}

impl Roster {
    /// `None` until [`Roster::store_fingerprint`] has stored it.
    ///
    /// # Errors
    /// See [`RosterError`].
    pub fn root_key(view: &View) -> Result<Option<RootKeyRecord>, RosterError> {
        Ok(typed_record(view, &key(ROOT_KEY)?)?.map(|(record, _)| record))
    }

    /// A prefix of that record, for watching it.
    #[must_use]
    pub fn root_key_prefix() -> Option<KeyPrefix> {
        Self::setting_prefix(RESOURCE)
    }

    /// Changes the record, if there is one, and returns it. After a conflict, `change` is called again.
    ///
    /// # Errors
    /// See [`RosterError`].
    pub async fn change_root_key(
        &self,
        change: impl Fn(&mut RootKeyRecord),
    ) -> Result<Option<RootKeyRecord>, RosterError> {
        let key = key(ROOT_KEY)?;
        self.write(move |view| {
            let Some((stored, revision)) = typed_record::<RootKeyRecord>(view, &key)? else {
                return Ok(WritePlan::Unchanged(None));
            };
            let mut changed = stored.clone();
            change(&mut changed);
            if changed == stored {
                return Ok(WritePlan::Unchanged(Some(stored)));
            }
            let put = put_record(&key, &json!(changed));
            Ok(WritePlan::commit(vec![Compare::at(&key, revision)], vec![put], Some(changed)))
        })
        .await
    }
}
