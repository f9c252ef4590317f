//! Where objects have the spec of a Pod.

use crate::kinds::Kind;

/// Group, kind, and the path of the spec. The Pod's metadata is beside it.
pub(crate) const PATHS: [(&str, &str, &[&str]); 9] = [
    ("", "Pod", &["spec"]),
    ("", "PodTemplate", &["template", "spec"]),
    ("", "ReplicationController", &["spec", "template", "spec"]),
    ("apps", "DaemonSet", &["spec", "template", "spec"]),
    ("apps", "Deployment", &["spec", "template", "spec"]),
    ("apps", "ReplicaSet", &["spec", "template", "spec"]),
    ("apps", "StatefulSet", &["spec", "template", "spec"]),
    ("batch", "CronJob", &["spec", "jobTemplate", "spec", "template", "spec"]),
    ("batch", "Job", &["spec", "template", "spec"]),
];

/// `None` if objects of the kind have no Pod spec.
pub(crate) fn path(kind: &Kind) -> Option<&'static [&'static str]> {
    PATHS.iter().find(|(group, name, _)| *name == kind.kind && *group == kind.group).map(|(_, _, path)| *path)
}
