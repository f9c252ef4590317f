//! The Kubernetes object model as data: kinds, types, decoding, defaults, validation and patches, driven by one table.
//!
//! Pure: no clock, no randomness, no async, and no IO except for reading the host's time zones. Storage, replication and
//! HTTP are other crates' business.
#![forbid(unsafe_code)]
#![deny(clippy::float_arithmetic, clippy::cast_possible_truncation, clippy::indexing_slicing)]

pub mod admission;
mod alphabet;
pub mod always_written;
pub mod amounts;
pub mod apply;
pub mod canonical;
pub mod cel;
pub mod condition;
pub mod convert;
pub mod custom;
pub mod decode;
pub mod default;
pub mod discovery;
pub mod disruption;
pub mod duration;
pub mod event;
pub mod extensions;
mod go_form;
mod go_regex;
pub mod hooks;
pub mod int_or_string;
pub mod jsonpath;
pub mod jwt;
pub mod kind;
pub mod manifest;
pub mod materials;
pub mod names;
pub mod node_rules;
pub mod openapi;
pub mod partial;
pub mod patch;
pub mod phase;
pub mod place;
mod pod_spec;
pub mod protobuf;
pub mod quantity;
pub mod rebalance;
pub mod registry;
pub mod scan;
pub mod schedule;
pub mod schema;
pub mod select;
mod shorten;
pub mod status;
pub mod stored;
pub mod summary;
pub mod system_objects;
pub mod table;
mod time_zone;
pub mod timestamp;
pub mod unsupported;
pub mod validate;
pub mod volumes;
pub mod well_known;
