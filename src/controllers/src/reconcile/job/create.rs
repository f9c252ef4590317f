//! Creates the Pods of a Job.

use quilt_proto::Key;
use quilt_values::field;
use serde_json::{Value, json};

use super::ended::{Ended, FAILURES, IGNORED_FAILURES};
use super::{FINALIZER, INDEX};
use crate::cache::object::Object;
use crate::plan::pods;
use crate::typed::{self, WholeObject};
use crate::view::{ReconcileContext, View};

/// Longest part of a Pod's name before its random suffix.
const PREFIX_BYTES_MAX: usize = 58;

/// Makes Pods from the template of one Job.
pub(super) struct JobPodBuilder {
    template: Value,
    owner: Value,
}

impl JobPodBuilder {
    pub(super) fn new(job: typed::Job<'_>) -> Self {
        let mut template = job.template().cloned().unwrap_or_default();
        if !typed::Metadata(&template).finalizers().iter().any(|held| held == FINALIZER) {
            field::push(&mut template, &["metadata", "finalizers"], FINALIZER);
        }
        Self { template, owner: pods::controller_reference("batch/v1", "Job", job.json()) }
    }

    /// Builds a Pod with its key, for `index` if the Job has indexes. If `counts_failures`, the Pod is annotated with
    /// how often its index has failed, including the failure of its predecessor `replaced`.
    pub(super) fn pod(
        &self,
        view: &View<'_>,
        job: &Object,
        index: Option<i64>,
        counts_failures: bool,
        replaced: Option<&Ended>,
        context: &mut ReconcileContext,
    ) -> Option<(Key, Value)> {
        let number = index.map(|index| format!("-{index}")).unwrap_or_default();
        let base = job.name();
        let base = &base[..base.floor_char_boundary(PREFIX_BYTES_MAX - 1 - number.len())];
        let name = format!("{base}{number}-{}", context.entropy.suffix());

        let mut template = self.template.clone();
        if let Some(index) = index {
            add_index(&mut template, job.name(), index);
        }
        if counts_failures {
            let (counted, ignored) = replaced.map(Ended::failures_of_index).unwrap_or_default();
            field::set(&mut template, &["metadata", "annotations", FAILURES], counted.to_string());
            if ignored > 0 {
                field::set(&mut template, &["metadata", "annotations", IGNORED_FAILURES], ignored.to_string());
            }
        }

        let pod = pods::from_template(&template, job.namespace(), &name, &self.owner, context);
        Some((view.cluster.key("", "pods", job.namespace(), &name)?, pod))
    }
}

/// Gives a Pod its index as label, annotation, host name and environment variable.
fn add_index(template: &mut Value, job: &str, index: i64) {
    const VARIABLE: &str = "JOB_COMPLETION_INDEX";
    for place_of_index in ["labels", "annotations"] {
        field::set(template, &["metadata", place_of_index, INDEX], index.to_string());
    }
    field::set(template, &["spec", "hostname"], format!("{job}-{index}"));

    let field = format!("metadata.labels['{INDEX}']");
    for list in ["initContainers", "containers"] {
        for container in field::items_mut(template, &["spec", list]) {
            let is_index_variable = |variable: &Value| typed::EnvVar(variable).name() == Some(VARIABLE);
            if !typed::Container(container).env().iter().any(is_index_variable) {
                let source = json!({"fieldRef": {"apiVersion": "v1", "fieldPath": field}});
                field::push(container, &["env"], json!({"name": VARIABLE, "valueFrom": source}));
            }
        }
    }
}
