//! [`Unowned`]: fields of a new object that look like defaults, but that upstream sets after it has recorded the owners.

use quilt_values::field;
use serde_json::Value;

use crate::kinds::Kind;
use crate::rules::hooks::JOB_LABELS;

/// Group, plural, and fields of the spec.
const FIELDS: [(&str, &str, &[&str]); 5] = [
    ("", "namespaces", &["finalizers"]),
    ("", "persistentvolumeclaims", &["dataSource", "dataSourceRef"]),
    ("", "pods", &["serviceAccount", "serviceAccountName"]),
    ("", "services", &["clusterIPs", "ipFamilies", "ipFamilyPolicy"]),
    ("batch", "jobs", &["selector"]),
];

/// The paths of those that the client has not sent.
#[derive(Default)]
pub(super) struct Unowned(Vec<Vec<&'static str>>);

impl Unowned {
    pub(super) fn find(kind: &Kind, sent: &Value) -> Self {
        let found = FIELDS.iter().find(|(group, plural, _)| kind.plural == *plural && kind.group == *group);
        let Some((_, plural, fields)) = found else { return Self::default() };
        let mut paths: Vec<_> = fields.iter().map(|field| vec!["spec", *field]).collect();
        let is_sent = |path: &Vec<&str>| field::get(sent, path).is_some();
        // Each name of a service account is a default of the other.
        if *plural == "pods" && paths.iter().any(is_sent) {
            paths.clear();
        }
        if *plural == "jobs" {
            // The labels of the template are a default of the Job's own.
            let lists = [vec!["metadata", "labels"], vec!["spec", "template", "metadata", "labels"]];
            if lists.last().is_some_and(is_sent) {
                paths
                    .extend(lists.iter().flat_map(|list| JOB_LABELS.map(|label| [list.as_slice(), &[label]].concat())));
            } else {
                paths.extend(lists);
            }
        }
        paths.retain(|path| !is_sent(path));
        Self(paths)
    }

    /// Calls `record` while the object lacks them.
    pub(super) fn hide(&self, object: &mut Value, record: impl FnOnce(&mut Value)) {
        let hidden: Vec<_> = self.0.iter().filter_map(|path| Some((path, field::remove(object, path)?))).collect();
        record(object);
        for (path, value) in hidden {
            field::set(object, path, value);
        }
    }
}
