//! The path of the Pod spec in Pods and in the kinds that have a Pod template.

use crate::kinds::Kind;

/// The group and name of each kind, and the path of its Pod spec. The object that contains that `spec` also contains
/// the Pod's `metadata`.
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

/// Returns the path of the Pod spec in objects of `kind`, or `None` if they have none.
pub(crate) fn path(kind: &Kind) -> Option<&'static [&'static str]> {
    PATHS.iter().find(|(group, name, _)| *name == kind.kind && *group == kind.group).map(|(_, _, path)| *path)
}
