//! Limits the memory of restores and exports. The [`ObjectsSize`] of each request is limited, and a large request also
//! needs a [`RestoreSlot`], of which a replica has only a few.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use quilt_proto::Record;
use quilt_shares::{Claim, Holder, Pool};
use quilt_values::document::{parsed_bytes, parsed_bytes_max};
use serde_json::Value;

use crate::http::problem::Problem;
use crate::kubernetes::context::Api;

/// A request of up to this size needs no slot. Any other API request may have a body of this size too, so the limits on
/// ordinary requests are enough for such restores.
const FREE_BYTES: usize = 3 << 20;
/// Ordinary objects take about 16 times their text once they are parsed.
const FREE_PARSED_BYTES: usize = 16 * FREE_BYTES;
/// The most bytes of objects in one restore or export.
pub(super) const BYTES_MAX: usize = 64 << 20;
const PARSED_BYTES_MAX: usize = 512 << 20;

/// The size of a set of objects, in bytes.
#[derive(Clone, Copy, Default)]
pub(super) struct ObjectsSize {
    /// The text that was read from the state.
    pub(super) stored: usize,
    /// The text that the client has sent.
    pub(super) sent: usize,
    /// The memory that the objects take once they are parsed.
    pub(super) parsed: usize,
}

impl ObjectsSize {
    pub(super) fn from_record(record: &Record) -> Self {
        let sealed = record.sealed.len();
        Self { stored: record.value.len() + sealed, sent: 0, parsed: parsed_bytes(&record.value) + sealed }
    }

    pub(super) fn from_object(object: &Value) -> Self {
        let text = object.to_string();
        Self { stored: text.len(), sent: 0, parsed: parsed_bytes(text.as_bytes()) }
    }

    /// Adds `other` to this size.
    ///
    /// # Errors
    /// 413 if the sum is more than one request may hold.
    pub(super) fn add(&mut self, other: Self) -> Result<(), Problem> {
        *self = Self {
            stored: self.stored + other.stored,
            sent: self.sent + other.sent,
            parsed: self.parsed + other.parsed,
        };

        if self.stored > BYTES_MAX {
            return Err(Problem::too_large("the selection (take one namespace at a time)", BYTES_MAX));
        }
        let most = PARSED_BYTES_MAX.min(parsed_bytes_max(self.stored + self.sent));
        if self.parsed > most {
            return Err(Problem::too_large("the parsed selection (take one namespace or object at a time)", most));
        }
        Ok(())
    }
}

/// One request's slot for a large restore. It is taken once the request turns out to be large, and held until this
/// value is dropped.
pub(super) struct RestoreSlot {
    pool: Arc<Pool>,
    holder: Holder,
    taken: OnceLock<Claim>,
}

impl RestoreSlot {
    pub(super) fn new(api: &Api, tenant: &str) -> Self {
        Self { pool: Arc::clone(&api.restores), holder: Holder::tenant(tenant), taken: OnceLock::new() }
    }

    /// Takes the slot, if a request of this size needs one and has none yet.
    ///
    /// # Errors
    /// 429 if no slot is free.
    pub(super) fn cover(&self, size: ObjectsSize) -> Result<(), Problem> {
        let is_small = size.stored + size.sent <= FREE_BYTES && size.parsed <= FREE_PARSED_BYTES;
        if is_small || self.taken.get().is_some() {
            return Ok(());
        }

        let taken = self.pool.try_take(&self.holder, 1)?;
        self.taken.get_or_init(|| taken);
        Ok(())
    }

    /// Returns `body` as bytes that hold the slot until they have been sent.
    pub(super) fn hold_with(self, body: Vec<u8>) -> Bytes {
        Bytes::from_owner(BodyWithSlot { body, _slot: self })
    }
}

struct BodyWithSlot {
    body: Vec<u8>,
    _slot: RestoreSlot,
}

impl AsRef<[u8]> for BodyWithSlot {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}
