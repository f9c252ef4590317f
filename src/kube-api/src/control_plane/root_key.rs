//! [`RootKeyRecord`]: the replicated record of which root key is in use, and of its rotation and export. The *root key*
//! encrypts the secrets in the replicated state. So it must not be in that state itself, and the record names keys only
//! by their fingerprints.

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
    /// The fingerprint of the key that encrypts new data. Every member has this key on its disk.
    pub fingerprint: String,
    pub rotation: Option<Rotation>,
    /// Whether the operator has exported the key. `None` for a key that the operator has provided.
    pub export: Option<Export>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Export {
    /// Only replicas have the key, so the operator still has to export it.
    ///
    /// The control plane has an *epoch*, a number that changes with each restore from a backup. The export is due only
    /// while that number equals `epoch`: a restore needs the key, so a changed epoch shows that the operator already
    /// has a copy.
    Due {
        epoch: u64,
    },
    Done,
}

impl Roster {
    /// Reads the record. Returns `None` until [`Roster::store_fingerprint`] has stored it.
    ///
    /// # Errors
    /// See [`RosterError`].
    pub fn root_key(view: &View) -> Result<Option<RootKeyRecord>, RosterError> {
        Ok(typed_record(view, &key(ROOT_KEY)?)?.map(|(record, _)| record))
    }

    /// Returns a key prefix that includes the record, for watching it.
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
