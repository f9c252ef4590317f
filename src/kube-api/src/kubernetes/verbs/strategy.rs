//! The two ways in which a PUT differs by kind in Kubernetes: whether it may create an object, and whether it needs a
//! resourceVersion.

use quilt_objects::kinds::{Kind, Origin};

/// The kinds for which a PUT creates an object that does not exist.
const CREATED_BY_UPDATE: [&str; 10] = [
    "ClusterRole",
    "ClusterRoleBinding",
    "Endpoints",
    "Event",
    "Lease",
    "LimitRange",
    "Role",
    "RoleBinding",
    "RuntimeClass",
    "Service",
];

/// The built-in kinds for which a PUT must name the resourceVersion that it replaces. All custom kinds require that
/// too.
const UPDATED_BY_VERSION: [&str; 15] = [
    "APIService",
    "CSIDriver",
    "CSINode",
    "CSIStorageCapacity",
    "CustomResourceDefinition",
    "Lease",
    "MutatingAdmissionPolicy",
    "MutatingAdmissionPolicyBinding",
    "MutatingWebhookConfiguration",
    "PodDisruptionBudget",
    "RuntimeClass",
    "ValidatingAdmissionPolicy",
    "ValidatingAdmissionPolicyBinding",
    "ValidatingWebhookConfiguration",
    "VolumeAttachment",
];

pub(super) fn is_created_by_update(kind: &Kind) -> bool {
    kind.origin == Origin::BuiltIn && CREATED_BY_UPDATE.contains(&&*kind.kind)
}

pub(super) fn needs_version(kind: &Kind) -> bool {
    kind.origin == Origin::Custom || UPDATED_BY_VERSION.contains(&&*kind.kind)
}
