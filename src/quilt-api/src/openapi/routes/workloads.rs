//! The table of routes for workloads and their placements. A *workload* is a set of identical Pods, and a *placement*
//! is one of its replicas, as the Quilt API shows it.

use quilt_api_types::workloads::{Moves, NewWorkload, Placements, Workload, Workloads};
use quilt_kube_api::http::problem::Code;

use super::Group;
use crate::openapi::operation::{Parameter, Path, action, delete, get, post, put};
use crate::openapi::route::Route;

pub(super) static GROUP: Group = Group {
    name: "workloads",
    about: "Workloads of a cluster, and the placements of their replicas.",
    paths: &[
        Path {
            template: "/api/clusters/{cluster}/workloads",
            route: |[cluster, ..]| Route::Workloads { cluster },
            operations: &[
                get::<Workloads>("listWorkloads", "List the workloads, newest first, with those of Kubernetes objects")
                    .query(&[MATCH]),
                post::<NewWorkload>("createWorkload", "Create a workload; answers when it is placed, or after 2 s")
                    .answers::<Workload>(201),
            ],
        },
        Path {
            template: "/api/clusters/{cluster}/workloads/{workload}",
            route: |[cluster, workload, _]| Route::Workload { cluster, workload },
            operations: &[
                get::<Workload>("getWorkload", "Get a workload"),
                put::<NewWorkload>("replaceWorkload", "Replace the whole spec of a workload; answers as for a new one")
                    .answers::<Workload>(200)
                    .refuses(&[Code::ManagedByKubernetes]),
                delete("deleteWorkload", "Delete a workload, or the Kubernetes object that it comes from")
                    .refuses(&[Code::ManagedByKubernetes]),
            ],
        },
        Path {
            template: "/api/clusters/{cluster}/workloads/{workload}/rebalance",
            route: |[cluster, workload, _]| Route::Rebalance { cluster, workload },
            operations: &[action("rebalanceWorkload", "Give nodes that joined later their share of the placements")
                .answers::<Moves>(200)
                .refuses(&[Code::ManagedByKubernetes])],
        },
        Path {
            template: "/api/clusters/{cluster}/placements",
            route: |[cluster, ..]| Route::Placements { cluster },
            operations: &[get::<Placements>(
                "listPlacements",
                "List the placements of all workloads, or those that match the filters",
            )
            .query(&[WORKLOAD_ID, NODE_ID])],
        },
    ],
};

pub(super) const MATCH: Parameter =
    Parameter::text("match", "Only those with exactly this id or this name. Replicas of quiltd 0.5.0 ignore it.");

const WORKLOAD_ID: Parameter =
    Parameter::text("workload_id", "Only the placements of this workload. Replicas of quiltd 0.5.0 ignore it.");

const NODE_ID: Parameter =
    Parameter::text("node_id", "Only the placements on this node. Replicas of quiltd 0.5.0 ignore it.");
