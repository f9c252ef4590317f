//! [`Lifecycle`]: a table of what is special about a kind when its objects are created, updated or deleted.
//!
//! The code for these three verbs looks a kind up with [`for_kind`].

mod definitions;
mod ignored_addresses;
pub(crate) mod namespaces;
mod network_policies;
mod node_labels;
pub mod nodes;
pub(crate) mod pod_cidr;
pub(crate) mod pods;
pub(crate) mod priorities;
mod quotas;
mod secrets;
pub(crate) mod services;
pub(crate) mod workloads;

use quilt_objects::kinds::Kind;
use quilt_proto::{Compare, Op};
use quilt_raft::View;
use serde_json::Value;

use crate::access::authz;
use crate::http::problem::Problem;
use crate::store::directory::Cluster;
use crate::write::admission::{Part, escalation};
use crate::write::{ObjectWrite, Writer, certificates};

/// The special behaviour of one kind.
pub(crate) struct Lifecycle {
    group: &'static str,
    resource: &'static str,
    /// Decides how to delete an object, given the grace period that the client asks for.
    pub(crate) deletion: fn(&Value, Option<u64>) -> Result<Deletion, Problem>,
    /// What happens to the object's dependents if neither the request nor its finalizers decide that.
    pub(crate) dependents: Dependents,
    /// Whether a deleted object without finalizers can be removed.
    pub(crate) is_removable: fn(&Value) -> bool,
    /// `details.kind` in the response to a deletion; the plural if empty.
    pub(crate) removed_kind: &'static str,
    /// Allocates the addresses and ports that the object needs, and releases those that it no longer needs. Some kinds
    /// use this step for other checks and changes that need the stored state.
    pub(crate) allocate: Allocate,
    /// Runs the steps of admission that depend on the author of the write. `old` is `None` for a new object.
    pub admit: Admit,
    /// Releases what becomes free when the object is marked as deleted, even if a finalizer still keeps it.
    pub(crate) release_when_marked: fn(&AllocationContext<'_>, &Value) -> Result<Claims, Problem>,
}

/// Takes the old object (`None` when it is created) and the new one (`None` when it is removed).
type Allocate = fn(&AllocationContext<'_>, Option<&Value>, Option<&mut Value>) -> Result<Claims, Problem>;

type Admit = fn(&ObjectWrite<'_>, &View, Part, old: Option<&Value>, new: &mut Value) -> Result<Claims, Problem>;

/// How an object is deleted, apart from its finalizers.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Deletion {
    Now,
    /// The object is marked as deleted, and its node has `grace_seconds` to stop it.
    Graceful {
        grace_seconds: u64,
    },
    /// The object is marked as deleted, and these changes are merged into it. A controller removes it once the objects
    /// in it are gone.
    Marked(Value),
}

/// What happens to the *dependents* of a deleted object: the objects that name it as their owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Dependents {
    /// The dependents are deleted after their owner.
    Deleted,
    /// The dependents stay.
    Orphaned,
    /// Objects of this kind have no dependents, so a deletion never waits for any.
    None,
}

/// The state on which addresses and ports are allocated.
pub(crate) struct AllocationContext<'a> {
    pub writer: &'a Writer,
    pub view: &'a View,
    pub cluster: &'a Cluster,
    /// The wall-clock time of the write.
    pub now_ms: u64,
}

/// The preconditions and operations that an allocation or a step of admission adds to the transaction that writes the
/// object.
#[derive(Default)]
pub(crate) struct Claims {
    pub compares: Vec<Compare>,
    pub ops: Vec<Op>,
}

/// The lifecycle of a kind with nothing special.
const PLAIN: Lifecycle = Lifecycle {
    group: "",
    resource: "",
    deletion: |_, _| Ok(Deletion::Now),
    dependents: Dependents::Deleted,
    is_removable: |_| true,
    removed_kind: "",
    allocate: |_, _, _| Ok(NOTHING),
    admit: |_, _, _, _, _| Ok(NOTHING),
    release_when_marked: |_, _| Ok(NOTHING),
};

const NOTHING: Claims = Claims { compares: Vec::new(), ops: Vec::new() };

static ENTRIES: [Lifecycle; 22] = [
    Lifecycle {
        group: "apiextensions.k8s.io",
        resource: "customresourcedefinitions",
        deletion: definitions::deletion,
        allocate: definitions::allocate,
        ..PLAIN
    },
    Lifecycle {
        group: "certificates.k8s.io",
        resource: "certificatesigningrequests",
        admit: certificates::admit,
        ..PLAIN
    },
    Lifecycle {
        resource: "nodes",
        admit: nodes::admit,
        allocate: nodes::allocate,
        release_when_marked: nodes::release,
        ..PLAIN
    },
    Lifecycle { group: "quilt.sh", resource: "workloads", allocate: workloads::allocate, ..PLAIN },
    Lifecycle {
        resource: "namespaces",
        deletion: namespaces::deletion,
        is_removable: namespaces::is_removable,
        ..PLAIN
    },
    Lifecycle { resource: "pods", deletion: pods::deletion, removed_kind: "Pod", ..PLAIN },
    Lifecycle { resource: "resourcequotas", allocate: quotas::allocate, ..PLAIN },
    Lifecycle { group: "scheduling.k8s.io", resource: "priorityclasses", allocate: priorities::allocate, ..PLAIN },
    Lifecycle { resource: "serviceaccounts", admit: escalation::admit_account, ..PLAIN },
    Lifecycle { resource: "secrets", admit: secrets::admit, allocate: secrets::allocate, ..PLAIN },
    Lifecycle { resource: "endpoints", admit: ignored_addresses::admit, ..PLAIN },
    Lifecycle { group: "discovery.k8s.io", resource: "endpointslices", admit: ignored_addresses::admit, ..PLAIN },
    Lifecycle { resource: "services", admit: ignored_addresses::admit, allocate: services::allocate, ..PLAIN },
    Lifecycle { group: "networking.k8s.io", resource: "networkpolicies", admit: network_policies::admit, ..PLAIN },
    Lifecycle { resource: "events", dependents: Dependents::None, ..PLAIN },
    Lifecycle { group: "events.k8s.io", resource: "events", dependents: Dependents::None, ..PLAIN },
    // The Pods of Jobs and ReplicationControllers stay by default, because these kinds predate garbage collection:
    // their clients delete the Pods themselves, or want to keep them.
    Lifecycle { group: "batch", resource: "jobs", dependents: Dependents::Orphaned, ..PLAIN },
    Lifecycle { resource: "replicationcontrollers", dependents: Dependents::Orphaned, ..PLAIN },
    roles("clusterroles"),
    roles("clusterrolebindings"),
    roles("roles"),
    roles("rolebindings"),
];

const fn roles(resource: &'static str) -> Lifecycle {
    Lifecycle { group: authz::GROUP, resource, admit: escalation::admit, ..PLAIN }
}

static DEFAULT: Lifecycle = PLAIN;

/// Returns the lifecycle of `kind`. Most kinds have the plain one.
pub(crate) fn for_kind(kind: &Kind) -> &'static Lifecycle {
    ENTRIES.iter().find(|entry| entry.resource == kind.plural && entry.group == kind.group).unwrap_or(&DEFAULT)
}
