//! The Kubernetes object model as data: kinds, types, decoding, defaults, validation and patches, driven by one
//! checked-in table that describes the built-in kinds.
//!
//! Each layer imports only those after it: [`views`], [`admission`], [`apply`], [`rules`], [`codec`], [`kinds`]. Code
//! that does not depend on an object's kind is in the crate `quilt-values`. Read the layers from the bottom up,
//! beginning with [`kinds`].
//!
//! Pure: no clock, no randomness, no async and no IO.
#![forbid(unsafe_code)]
#![deny(clippy::float_arithmetic, clippy::cast_possible_truncation, clippy::indexing_slicing)]

pub mod admission;
pub mod apply;
pub mod codec;
pub mod kinds;
pub mod rules;
pub mod views;
