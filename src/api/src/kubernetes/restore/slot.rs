//! [`Slot`]: a replica holds the objects of only a few large restores and exports at once.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use quilt_objects::status::Status;

use crate::access::limits::{OpenWatch, Watches};
use crate::http::problem::Problem;
use crate::kubernetes::context::Api;

/// As much as the body of any other request. The limits on requests bound how many of these there are.
const FREE_BYTES: usize = 3 << 20;
const PER_TENANT: u32 = 2;
const PER_REPLICA: u32 = 3;

/// Taken when a request turns out to be large, and held until it is dropped.
pub(super) struct Slot {
    all: Arc<Watches>,
    tenant: Arc<str>,
    taken: OnceLock<(OpenWatch, OpenWatch)>,
}

impl Slot {
    pub(super) fn new(api: &Api, tenant: &str) -> Self {
        Self { all: Arc::clone(&api.large_restores), tenant: tenant.into(), taken: OnceLock::new() }
    }

    /// # Errors
    /// 429 if so many bytes need a slot, and none is free.
    pub(super) fn cover(&self, bytes: usize) -> Result<(), Problem> {
        if bytes <= FREE_BYTES || self.taken.get().is_some() {
            return Ok(());
        }
        let Some(taken) = self.all.open(&self.tenant, PER_TENANT).zip(self.all.open(&Arc::from(""), PER_REPLICA))
        else {
            return Err(
                Status::too_many_requests("this replica is busy with other large restores or exports", 2).into()
            );
        };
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
