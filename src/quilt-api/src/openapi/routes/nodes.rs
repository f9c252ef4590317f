//! The table of routes with which a tenant manages the nodes of a cluster.

use quilt_api_types::nodes::{NodeDetails, Nodes};
use quilt_kube_api::access::authn::Role;

use super::Group;
use super::workloads::MATCH;
use crate::openapi::operation::{Path, action, delete, get};
use crate::openapi::route::Route;

pub(super) static GROUP: Group = Group {
    name: "nodes",
    about: "Nodes of a cluster.",
    paths: &[
        Path {
            template: "/api/clusters/{cluster}/nodes",
            route: |[cluster, ..]| Route::Nodes { cluster },
            operations: &[get::<Nodes>("listNodes", "List the nodes, oldest first").query(&[MATCH])],
        },
        Path {
            template: "/api/clusters/{cluster}/nodes/{node}",
            route: |[cluster, node, _]| Route::Node { cluster, node },
            operations: &[
                get::<NodeDetails>("getNode", "Get a node and its subnet"),
                delete("deleteNode", "Delete a node; its placements move at once").needs(Role::Admin),
            ],
        },
        Path {
            template: "/api/clusters/{cluster}/nodes/{node}/drain",
            route: |[cluster, node, _]| Route::Drain { cluster, node },
            operations: &[
                action("drainNode", "Move the placements of a node away, and send it no new ones").needs(Role::Admin)
            ],
        },
        Path {
            template: "/api/clusters/{cluster}/nodes/{node}/uncordon",
            route: |[cluster, node, _]| Route::Uncordon { cluster, node },
            operations: &[action(
                "uncordonNode",
                "End a drain or a cordon; the node has its last reported state again",
            )
            .needs(Role::Admin)],
        },
    ],
};
