//! The table of routes, in groups: one file for each topic, such as clusters or nodes. To add a route, add its path or
//! its method here.

mod agents;
mod clusters;
pub(super) mod control_plane;
mod keys;
mod manifests;
mod nodes;
mod operators;
mod service;
mod volume_backups;
mod workloads;

use super::operation::Path;

/// The routes of one topic. They form a tag of the OpenAPI document, and a section of the reference manual.
pub(crate) struct Group {
    pub(crate) name: &'static str,
    pub(crate) about: &'static str,
    pub(crate) paths: &'static [Path],
}

pub(crate) static GROUPS: &[&Group] = &[
    &clusters::GROUP,
    &nodes::GROUP,
    &workloads::GROUP,
    &manifests::GROUP,
    &keys::GROUP,
    &agents::GROUP,
    &volume_backups::GROUP,
    &operators::GROUP,
    &service::GROUP,
];
