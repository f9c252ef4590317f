//! Conversion of custom resources by the webhooks of their definitions.
//!
//! Reads convert the records that they are about to render, a page at a time. Writes are planned without waiting, so a plan
//! that lacks a conversion is discarded, and made again once the webhook has answered. What a webhook made of a stored
//! object is cached. Objects in the version of the request never need it, and neither do deletions.

mod cache;
mod hook;
mod planning;

pub(crate) use cache::ConversionCache;
pub(crate) use hook::Hook;
pub(crate) use planning::Planning;

use quilt_proto::{Key, Record};

use crate::problem::Problem;
use crate::request::KubeRequest;

impl KubeRequest {
    /// The record of an object, in the version of this request.
    pub(crate) async fn converted(&self, key: Key, record: Record) -> Result<Record, Problem> {
        let Some(hook) = Hook::of(self) else { return Ok(record) };
        let mut records = [(key, record)];
        Box::pin(hook.records(&mut records)).await?;
        let [(_, record)] = records;
        Ok(record)
    }
}
