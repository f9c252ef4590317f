//! [`Slot`]: a replica works on only a few large restores and exports at once.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use quilt_proto::Record;
use quilt_shares::{Claim, Holder, Pool};
use quilt_values::document::{parsed_bytes, parsed_bytes_max};
use serde_json::Value;

use crate::http::problem::Problem;
use crate::kubernetes::context::Api;

/// As much as the body of any other request. The limits on requests bound how many of these there are.
const FREE_BYTES: usize = 3 << 20;
/// Ordinary objects take about 16 times their text once they are parsed.
const FREE_PARSED_BYTES: usize = 16 * FREE_BYTES;
/// Of the objects of one restore or export.
pub(super) const BYTES_MAX: usize = 64 << 20;
const PARSED_BYTES_MAX: usize = 512 << 20;

/// The bytes of objects in the state or in the request, and when they are parsed.
#[derive(Clone, Copy, Default)]
pub(super) struct Size {
    pub(super) stored: usize,
    pub(super) sent: usize,
    pub(super) parsed: usize,
}

impl Size {
    pub(super) fn of_record(record: &Record) -> Self {
        let sealed = record.sealed.len();
        Self { stored: record.value.len() + sealed, sent: 0, parsed: parsed_bytes(&record.value) + sealed }
    }

    pub(super) fn of_object(object: &Value) -> Self {
        let text = object.to_string();
        Self { stored: text.len(), sent: 0, parsed: parsed_bytes(text.as_bytes()) }
    }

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

/// Taken when a request turns out to be large, and held until it is dropped.
pub(super) struct Slot {
    pool: Arc<Pool>,
    holder: Holder,
    taken: OnceLock<Claim>,
}

impl Slot {
    pub(super) fn new(api: &Api, tenant: &str) -> Self {
        Self { pool: Arc::clone(&api.restores), holder: Holder::tenant(tenant), taken: OnceLock::new() }
    }

    /// # Errors
    /// 429 if so many bytes need a slot, and none is free.
    pub(super) fn cover(&self, size: Size) -> Result<(), Problem> {
        if size.stored + size.sent <= FREE_BYTES && size.parsed <= FREE_PARSED_BYTES || self.taken.get().is_some() {
            return Ok(());
        }
        let taken = self.pool.try_take(&self.holder, 1)?;
        self.taken.get_or_init(|| taken);
        Ok(())
    }

    /// Holds it until `body` is sent.
    pub(super) fn hold_with(self, body: Vec<u8>) -> Bytes {
        Bytes::from_owner(Held { body, _slot: self })
    }
}

struct Held {
    body: Vec<u8>,
    _slot: Slot,
}

impl AsRef<[u8]> for Held {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}
