//! How objects are decoded, encoded, stored and converted between versions.

pub mod always_written;
pub mod convert;
pub mod decode;
pub(crate) mod go_form;
pub mod protobuf;
pub mod prune;
pub mod record;
pub mod schema_defaults;
