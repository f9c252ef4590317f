//! The table of routes for agents, the programs that run Pods on a node.

use quilt_api_types::agents::{
    Assignments, Events, Heartbeat, NodeObjects, ObjectRevisions, Peers, PlacementReport, PodTokens, Registered,
    Registration, TIMEOUT_SECS_MAX, VolumeCreation, VolumeDirectory, WAIT_SECS_MAX,
};
use quilt_api_types::network::ClusterNetwork;
use quilt_api_types::nodes::{AccessDecision, AccessReview, Allocation};
use quilt_api_types::storage::{CsiVolume, MeasuredClaim, NodeStorage, PodVolume, StorageAccepted, VolumeSize};
use quilt_kube_api::http::problem::Code;
use serde_json::json;

use super::Group;
use crate::openapi::operation::{Parameter, Path, action, get, post, upgrade};
use crate::openapi::route::{AgentVerb, Route};

pub(super) static GROUP: Group = Group {
    name: "agents",
    about: "For programs that run placements on a node, as `quiltd agent` does. A wrong token, node or cluster gets 401.",
    paths: &[
        Path {
            template: "/api/agent/clusters/{cluster}/nodes/register",
            route: |[cluster, ..]| Route::Register { cluster },
            operations: &[post::<Registration>("registerNode", "Join a cluster as a new node")
                .answers::<Registered>(201)
                .refuses(&[Code::NameTaken, Code::PodCidrExhausted])],
        },
        Path {
            template: "/api/agent/clusters/{cluster}/nodes/{node}/heartbeat",
            route: |[cluster, node, _]| Route::Agent { cluster, node, verb: AgentVerb::Heartbeat },
            operations: &[post::<Heartbeat>("sendHeartbeat", "Report that the node is alive, every 10 s")
                .refuses(&[Code::Conflict, Code::NameTaken])],
        },
        Path {
            template: "/api/agent/clusters/{cluster}/nodes/{node}/allocation",
            route: |[cluster, node, _]| Route::Agent { cluster, node, verb: AgentVerb::Allocation },
            operations: &[get::<Allocation>("getAllocation", "Get the subnet of the node")],
        },
        Path {
            template: "/api/agent/clusters/{cluster}/nodes/{node}/peers",
            route: |[cluster, node, _]| Route::Agent { cluster, node, verb: AgentVerb::Peers },
            operations: &[get::<Peers>("listPeers", "List the other nodes that have an IPv4 address").conditional()],
        },
        Path {
            template: "/api/agent/clusters/{cluster}/nodes/{node}/network",
            route: |[cluster, node, _]| Route::Agent { cluster, node, verb: AgentVerb::Network },
            operations: &[get::<ClusterNetwork>("getNetwork", "Get routes, Services and policies, or their changes")
                .query(&[WAIT, TIMEOUT, WIREGUARD])
                .refuses(&[Code::Conflict, Code::UnprocessableEntity])
                .conditional()],
        },
        Path {
            template: "/api/agent/clusters/{cluster}/nodes/{node}/tunnel",
            route: |[cluster, node, _]| Route::Agent { cluster, node, verb: AgentVerb::Tunnel },
            operations: &[upgrade("openTunnel", "Open the WebSocket through which replicas reach the node")],
        },
        Path {
            template: "/api/agent/clusters/{cluster}/nodes/{node}/placements",
            route: |[cluster, node, _]| Route::Agent { cluster, node, verb: AgentVerb::Placements },
            operations: &[get::<Assignments>("listAssignments", "List what the node has to run")
                .query(&[WAIT, TIMEOUT])
                .refuses(&[Code::UnprocessableEntity])
                .conditional()],
        },
        Path {
            template: "/api/agent/clusters/{cluster}/nodes/{node}/revisions",
            route: |[cluster, node, _]| Route::Agent { cluster, node, verb: AgentVerb::Revisions },
            operations: &[get::<ObjectRevisions>(
                "listRevisions",
                "List the node's Pods and what they refer to, or the changes",
            )
            .query(&[WAIT, TIMEOUT])
            .refuses(&[Code::UnprocessableEntity])
            .conditional()],
        },
        Path {
            template: "/api/agent/clusters/{cluster}/nodes/{node}/objects",
            route: |[cluster, node, _]| Route::Agent { cluster, node, verb: AgentVerb::Objects },
            operations: &[
                get::<NodeObjects>("getObjects", "Get objects that are listed for the node").query(&[IDS, MAX_BYTES])
            ],
        },
        Path {
            template: "/api/agent/clusters/{cluster}/nodes/{node}/volumes/{volume}/creation",
            route: |[cluster, node, volume]| Route::Agent { cluster, node, verb: AgentVerb::VolumeCreation { volume } },
            operations: &[post::<VolumeCreation>(
                "recordVolumeCreation",
                "Ask before the directory of a volume is created",
            )
            .answers::<VolumeDirectory>(200)
            .refuses(&[Code::Conflict])],
        },
        Path {
            template: "/api/agent/clusters/{cluster}/nodes/{node}/volumes/{volume}/deletion",
            route: |[cluster, node, volume]| Route::Agent { cluster, node, verb: AgentVerb::VolumeDeletion { volume } },
            operations: &[action("beginVolumeDeletion", "Ask before the directory of a released volume is deleted")
                .answers::<VolumeDirectory>(200)
                .refuses(&[Code::Conflict])],
        },
        Path {
            template: "/api/agent/clusters/{cluster}/nodes/{node}/placements/{placement}/report",
            route: |[cluster, node, placement]| Route::Agent { cluster, node, verb: AgentVerb::Report { placement } },
            operations: &[post::<PlacementReport>(
                "reportPlacement",
                "Report the state of a placement; `stopped` and `failed` remove a terminating one",
            )
            .refuses(&[Code::NotFound])],
        },
        Path {
            template: "/api/agent/clusters/{cluster}/nodes/{node}/placements/{placement}/tokens",
            route: |[cluster, node, placement]| Route::Agent { cluster, node, verb: AgentVerb::Tokens { placement } },
            operations: &[action("createPodTokens", "Create the service-account tokens for the volumes of a Pod")
                .answers::<PodTokens>(200)
                .refuses(&[Code::NotFound])],
        },
        Path {
            template: "/api/agent/clusters/{cluster}/nodes/{node}/placements/{placement}/csi-volume",
            route: |[cluster, node, placement]| Route::Agent {
                cluster,
                node,
                verb: AgentVerb::CsiVolume { placement },
            },
            operations: &[post::<PodVolume>("describeCsiVolume", "Get what the CSI driver of a Pod's volume needs")
                .answers::<CsiVolume>(200)
                .refuses(&[Code::Conflict])],
        },
        Path {
            template: "/api/agent/clusters/{cluster}/nodes/{node}/placements/{placement}/expansion",
            route: |[cluster, node, placement]| Route::Agent {
                cluster,
                node,
                verb: AgentVerb::Expansion { placement },
            },
            operations: &[post::<VolumeSize>("recordExpansion", "Report that the node has expanded a Pod's claim")
                .refuses(&[Code::Conflict])],
        },
        Path {
            template: "/api/agent/clusters/{cluster}/nodes/{node}/placements/{placement}/claim-usage",
            route: |[cluster, node, placement]| Route::Agent {
                cluster,
                node,
                verb: AgentVerb::ClaimUsage { placement },
            },
            operations: &[post::<VolumeSize>("recordClaimUsage", "Report how much the files of a Pod's claim take")
                .answers::<MeasuredClaim>(200)
                .refuses(&[Code::Conflict])],
        },
        Path {
            template: "/api/agent/clusters/{cluster}/nodes/{node}/storage",
            route: |[cluster, node, _]| Route::Agent { cluster, node, verb: AgentVerb::Storage },
            operations: &[post::<NodeStorage>(
                "reportStorage",
                "Report the node's CSI drivers, and the volumes in use",
            )
            .answers::<StorageAccepted>(200)],
        },
        Path {
            template: "/api/agent/clusters/{cluster}/nodes/{node}/events",
            route: |[cluster, node, _]| Route::Agent { cluster, node, verb: AgentVerb::Events },
            operations: &[post::<Events>("reportEvents", "Report Kubernetes Events about Pods of the node")],
        },
        Path {
            template: "/api/agent/clusters/{cluster}/nodes/{node}/access-reviews",
            route: |[cluster, node, _]| Route::Agent { cluster, node, verb: AgentVerb::AccessReviews },
            operations: &[post::<AccessReview>("reviewAccess", "Ask whether a token may read the metrics of the node")
                .answers::<AccessDecision>(200)],
        },
        Path {
            template: "/api/agent/clusters/{cluster}/nodes/{node}/deregister",
            route: |[cluster, node, _]| Route::Agent { cluster, node, verb: AgentVerb::Deregister },
            operations: &[action("deregisterNode", "Delete the node, as its tenant can")],
        },
    ],
};

pub(super) const WAIT: Parameter = Parameter {
    name: "wait_secs",
    about: "With `If-None-Match`: how many seconds the answer may wait for a change.",
    is_required: false,
    schema: || json!({"type": "integer", "minimum": 0, "maximum": WAIT_SECS_MAX, "default": 0}),
};

pub(super) const TIMEOUT: Parameter = Parameter {
    name: "timeout_secs",
    about: "Takes the place of `wait_secs`, and may be longer, but at most 45 s are waited over HTTP/1 or behind a proxy. \
            Replicas of quiltd 0.3.0 ignore it.",
    is_required: false,
    schema: || json!({"type": "integer", "minimum": 0, "maximum": TIMEOUT_SECS_MAX}),
};

const WIREGUARD: Parameter = Parameter {
    name: "wireguard",
    about: "Says that the agent supports WireGuard. Without it, a cluster that uses WireGuard answers 409.",
    is_required: false,
    schema: || json!({"type": "string", "enum": ["supported"]}),
};

const MAX_BYTES: Parameter = Parameter {
    name: "max_bytes",
    about: "The response ends before the objects exceed this size, but always has the first one. Replicas of quiltd 0.4.0 ignore it.",
    is_required: false,
    schema: || json!({"type": "integer", "minimum": 0}),
};

const IDS: Parameter = Parameter {
    name: "ids",
    about: "Up to 64 ids from the list of revisions, separated by commas.",
    is_required: true,
    schema: || json!({"type": "string", "examples": ["configmaps/default/settings"]}),
};
