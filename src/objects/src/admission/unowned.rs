//! [`Unowned`]: fields of a new object that no field manager may own. They look like defaults, but Kubernetes sets them
//! only after it has recorded the owners in `managedFields`.

use quilt_values::field;
use serde_json::Value;

use crate::kinds::Kind;
use crate::rules::hooks::JOB_LABELS;

/// The affected fields of the spec, by the group and plural of their kind.
const FIELDS: [(&str, &str, &[&str]); 5] = [
    ("", "namespaces", &["finalizers"]),
    ("", "persistentvolumeclaims", &["dataSource", "dataSourceRef"]),
    ("", "pods", &["serviceAccount", "serviceAccountName"]),
    ("", "services", &["clusterIPs", "ipFamilies", "ipFamilyPolicy"]),
    ("batch", "jobs", &["selector"]),
];

/// The paths of the affected fields that the client has not sent.
#[derive(Default)]
pub(super) struct Unowned(Vec<Vec<&'static str>>);

impl Unowned {
    pub(super) fn find(kind: &Kind, sent: &Value) -> Self {
        let found = FIELDS.iter().find(|(group, plural, _)| kind.plural == *plural && kind.group == *group);
        let Some((_, plural, fields)) = found else { return Self::default() };

        let mut paths: Vec<_> = fields.iter().map(|field| vec!["spec", *field]).collect();
        let is_sent = |path: &Vec<&str>| field::get(sent, path).is_some();

        // `serviceAccount` and `serviceAccountName` default to each other, so a client that sends one owns both.
        if *plural == "pods" && paths.iter().any(is_sent) {
            paths.clear();
        }
        if *plural == "jobs" {
            // A Job's own labels default to the labels of its template.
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

    /// Removes the unowned fields from `object`, calls `record`, and puts them back.
    pub(super) fn hide(&self, object: &mut Value, record: impl FnOnce(&mut Value)) {
        let hidden: Vec<_> = self.0.iter().filter_map(|path| Some((path, field::remove(object, path)?))).collect();
        record(object);
        for (path, value) in hidden {
            field::set(object, path, value);
        }
    }
}
