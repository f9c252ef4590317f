//! The table of routes for clusters, and for the tokens with which nodes join them.

use quilt_api_types::clusters::{
    Capabilities, Cluster, Clusters, DeletedClusters, JoinToken, JoinTokens, NewCluster, NewJoinToken, Undelete,
};
use quilt_kube_api::access::authn::Role;
use quilt_kube_api::http::problem::Code;
use serde_json::json;

use super::Group;
use crate::openapi::operation::{Parameter, Path, action, delete, get, post};
use crate::openapi::route::Route;

pub(super) const NOW: Parameter = Parameter {
    name: "now",
    about: "Delete it for good, also if it is deleted already. Otherwise it can be undeleted for a day.",
    is_required: false,
    schema: || json!({"type": "boolean", "default": false}),
};

pub(super) static GROUP: Group = Group {
    name: "clusters",
    about: "Clusters of the tenant, and tokens with which nodes join them.",
    paths: &[
        Path {
            template: "/api/clusters",
            route: |_| Route::Clusters,
            operations: &[
                get::<Clusters>("listClusters", "List the clusters, newest first"),
                post::<NewCluster>("createCluster", "Create a cluster with a Kubernetes API of its own")
                    .answers::<Cluster>(201)
                    .needs(Role::Owner)
                    .refuses(&[Code::NameTaken]),
            ],
        },
        Path {
            template: "/api/clusters/{cluster}",
            route: |[cluster, ..]| Route::Cluster { cluster },
            operations: &[
                get::<Cluster>("getCluster", "Get a cluster"),
                delete("deleteCluster", "Delete a cluster with everything in it")
                    .query(&[NOW])
                    .needs(Role::Owner)
                    .refuses(&[Code::BuiltIn]),
            ],
        },
        Path {
            template: "/api/deleted-clusters",
            route: |_| Route::DeletedClusters,
            operations: &[get::<DeletedClusters>(
                "listDeletedClusters",
                "List the clusters that can be undeleted, the last deleted first",
            )],
        },
        Path {
            template: "/api/clusters/{cluster}/undelete",
            route: |[id, ..]| Route::UndeleteCluster { id },
            operations: &[post::<Undelete>("undeleteCluster", "Bring a deleted cluster back, without a time to live")
                .answers::<Cluster>(200)
                .needs(Role::Owner)
                .refuses(&[Code::NameTaken])],
        },
        Path {
            template: "/api/clusters/{cluster}/capabilities",
            route: |[cluster, ..]| Route::Capabilities { cluster },
            operations: &[get::<Capabilities>("getCapabilities", "Get what this server can do")],
        },
        Path {
            template: "/api/clusters/{cluster}/reconcile",
            route: |[cluster, ..]| Route::Reconcile { cluster },
            operations: &[action(
                "reconcileCluster",
                "Run the controllers and the scheduler of the cluster now, which is normally not needed",
            )],
        },
        Path {
            template: "/api/clusters/{cluster}/join-tokens",
            route: |[cluster, ..]| Route::JoinTokens { cluster },
            operations: &[
                get::<JoinTokens>("listJoinTokens", "List the join tokens, oldest first").needs(Role::Admin),
                post::<NewJoinToken>("createJoinToken", "Create a token with which nodes can join")
                    .answers::<JoinToken>(201)
                    .needs(Role::Admin),
            ],
        },
        Path {
            template: "/api/clusters/{cluster}/join-tokens/{token}",
            route: |[cluster, token, ..]| Route::JoinToken { cluster, token },
            operations: &[delete("revokeJoinToken", "Revoke a join token by its id; nodes that have joined stay")
                .needs(Role::Admin)],
        },
    ],
};
