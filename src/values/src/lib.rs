//! The values in Kubernetes objects, and what can be done with an object without knowing its kind: quantities, times, names,
//! selectors, JSON and YAML documents, the stored form, and summaries of Pods and Nodes.
//!
//! Pure: no clock, no randomness, no async, and no IO except for reading the host's time zones.
//!
//! Read [`field`] first: most modules use it to reach into an object, which is a JSON value. [`document`] parses a
//! request's body, [`canonical`] and [`stored`] turn an object into stored bytes, and [`scan`] and [`summary`] read
//! those bytes without a full parse. [`status`] and [`field_error`] are the errors of the API. Each other module covers
//! one type of value and can be read alone.
#![forbid(unsafe_code)]
#![deny(clippy::float_arithmetic, clippy::cast_possible_truncation, clippy::indexing_slicing)]

pub mod amounts;
pub mod canonical;
pub mod condition;
pub mod disruption;
pub mod document;
pub mod duration;
pub mod env_file;
pub mod event;
pub mod field;
pub mod field_error;
pub mod go_struct;
pub mod int_or_string;
pub mod jsonpath;
pub mod jwt;
pub mod k3s;
pub mod label_selector;
pub mod labels;
pub mod manifest;
pub mod names;
pub mod node_rules;
mod parsed_size;
pub mod partial;
pub mod phase;
pub mod quantity;
pub mod references;
pub mod scan;
pub mod schedule;
pub mod shorten;
pub mod size;
pub mod status;
pub mod stored;
pub mod stored_json;
pub mod summary;
pub mod time_zone;
pub mod timestamp;
pub mod volumes;
pub mod well_known;
pub mod workload_rebalance;
