//! Renders workloads: Workload objects, and other Kubernetes objects that own Pods. A *placement* is one replica of a
//! workload, backed by a Pod.

use quilt_api_types::workloads::{PlacementState, Workload, WorkloadSource, WorkloadSpec, WorkloadStatus};
use quilt_kube_api::store::{Owner, StoredObject};
use quilt_values::{condition, field, well_known};
use serde::Deserialize;
use serde_json::Value;

/// The object that is rendered as a workload.
#[derive(Clone, Debug)]
pub(crate) enum Source {
    /// A `quilt.sh/v1` Workload.
    Own(StoredObject),
    /// A Kubernetes object that owns Pods, or a bare Pod.
    Projected {
        /// `apiVersion` of the object.
        api_version: String,
        kind: String,
        object: StoredObject,
    },
    /// An owner of Pods of a kind that this API does not read, such as a custom resource. All that is known of the
    /// owner comes from its Pods.
    Foreign {
        /// `apiVersion` of the owner.
        api_version: String,
        kind: String,
        namespace: String,
        name: String,
        uid: String,
        /// The first of its Pods in the order of their names. It supplies the workload's spec and time of creation.
        pod: Box<StoredObject>,
        /// How many Pods it has.
        pods: u64,
    },
}

impl Source {
    pub(crate) fn foreign(owner: Owner<'_>, pod: StoredObject) -> Self {
        Self::Foreign {
            api_version: owner.api_version.into(),
            kind: owner.kind.into(),
            namespace: pod.namespace().into(),
            name: owner.name.into(),
            uid: owner.uid.into(),
            pod: Box::new(pod),
            pods: 0,
        }
    }

    pub(crate) fn id(&self) -> &str {
        match self {
            Self::Own(object) | Self::Projected { object, .. } => object.uid(),
            Self::Foreign { uid, .. } => uid,
        }
    }

    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Own(object) => object.text(&["spec", "name"]),
            Self::Projected { object, .. } => object.name(),
            Self::Foreign { name, .. } => name,
        }
    }

    /// Returns the time of the creation in Unix seconds.
    pub(crate) fn created_at(&self) -> u64 {
        match self {
            Self::Own(object) | Self::Projected { object, .. } => object.created_at(),
            Self::Foreign { pod, .. } => pod.created_at(),
        }
    }

    /// Returns the desired number of replicas.
    pub(crate) fn replicas(&self) -> u64 {
        let at = |object: &StoredObject, part: &str, field: &str| field::get(&object.value, &[part, field])?.as_u64();

        match self {
            Self::Own(object) => at(object, "spec", "replicas").unwrap_or(0),
            Self::Projected { kind, object, .. } => match kind.as_str() {
                "Pod" => 1,
                "DaemonSet" => at(object, "status", "desiredNumberScheduled").unwrap_or(0),
                // A Job wants no Pods once it has finished, or while it is suspended.
                "Job" if is_finished(&object.value) || field::flag(&object.value, &["spec", "suspend"]) => 0,
                "Job" => at(object, "spec", "parallelism").unwrap_or(1),
                _ => at(object, "spec", "replicas").unwrap_or(1),
            },
            Self::Foreign { pods, .. } => *pods,
        }
    }

    /// Renders the workload. `states` has the state of each of its placements.
    pub(crate) fn render(&self, cluster: &str, states: &[PlacementState]) -> Workload {
        let count = |wanted: &[PlacementState]| states.iter().filter(|state| wanted.contains(state)).count() as u64;
        let replicas = self.replicas();

        // A replica that has no placement yet is pending as well.
        let missing = replicas.saturating_sub(states.len() as u64);
        let status = WorkloadStatus {
            replicas,
            pending: count(&[PlacementState::Pending]) + missing,
            assigned: count(&[PlacementState::Assigned, PlacementState::Starting]),
            running: count(&[PlacementState::Running]),
            failed: count(&[PlacementState::Failed]),
            observed_generation: 0,
        };

        self.render_with(cluster, status)
    }

    /// Renders the workload with the counts of replicas that its controller last wrote into its status. This is for the
    /// lists of Pods that agents request. Such a list includes the workload of each Pod, and building it must not
    /// require reading all other Pods of those workloads.
    pub(crate) fn render_as_stored(&self, cluster: &str) -> Workload {
        let replicas = self.replicas();
        let counted = |object: &StoredObject, field: &str| {
            field::get(&object.value, &["status", field]).and_then(Value::as_u64).unwrap_or(0)
        };

        let [pending, assigned, running, failed] = match self {
            Self::Own(object) => ["pending", "assigned", "running", "failed"].map(|field| counted(object, field)),
            Self::Projected { object, .. } => {
                let running = counted(object, "readyReplicas").min(replicas);
                [0, replicas - running, running, 0]
            }
            Self::Foreign { .. } => [0, replicas, 0, 0],
        };

        let status = WorkloadStatus { replicas, pending, assigned, running, failed, observed_generation: 0 };
        self.render_with(cluster, status)
    }

    fn render_with(&self, cluster: &str, mut status: WorkloadStatus) -> Workload {
        let replicas = self.replicas();
        let generation_and_times = |object: &StoredObject| {
            let created_at = object.created_at();
            let updated_at =
                object.annotation(well_known::UPDATED_AT).and_then(|text| text.parse().ok()).unwrap_or(created_at);
            (
                field::get(&object.value, &["metadata", "generation"]).and_then(Value::as_u64).unwrap_or(1),
                created_at,
                updated_at,
            )
        };
        let source = |names: [&str; 4]| {
            let [api_version, kind, namespace, name] = names.map(str::to_owned);
            Some(WorkloadSource { api_version, kind, namespace, name })
        };

        let (spec, source, (generation, created_at, updated_at)) = match self {
            Self::Own(object) => {
                let observed = field::get(&object.value, &["status", "observed_generation"]).and_then(Value::as_u64);
                status.observed_generation = observed.unwrap_or(0);
                // This cannot fail for a stored Workload, because the schema of its kind has the same types.
                (
                    WorkloadSpec::deserialize(&object.value["spec"]).unwrap_or_default(),
                    None,
                    generation_and_times(object),
                )
            }
            Self::Projected { api_version, kind, object } => {
                let facts = generation_and_times(object);
                let observed = field::get(&object.value, &["status", "observedGeneration"]).and_then(Value::as_u64);
                status.observed_generation = observed.unwrap_or(facts.0);
                let source = source([api_version, kind, object.namespace(), object.name()]);
                (projected_spec(kind, object, replicas), source, facts)
            }
            Self::Foreign { api_version, kind, namespace, name, pod, .. } => {
                status.observed_generation = 1;
                let spec = WorkloadSpec { name: name.clone(), ..projected_spec("Pod", pod, replicas) };
                (spec, source([api_version, kind, namespace, name]), (1, pod.created_at(), pod.created_at()))
            }
        };

        let id = self.id().to_owned();
        let cluster_id = cluster.to_owned();
        let name = spec.name.clone();
        Workload { id, cluster_id, name, spec, generation, status, source, created_at, updated_at }
    }
}

fn is_finished(job: &Value) -> bool {
    ["Complete", "Failed"].into_iter().any(|outcome| condition::is_true(job, outcome))
}

/// Derives the spec of a workload from the Pod template of a Kubernetes object and its first container.
fn projected_spec(kind: &str, object: &StoredObject, replicas: u64) -> WorkloadSpec {
    let template = if kind == "Pod" { &object.value } else { &object.value["spec"]["template"] };
    let container = field::items(template, &["spec", "containers"]).first().unwrap_or(&Value::Null);
    let words = ["command", "args"].into_iter().flat_map(|field| field::items(container, &[field]));
    let environment = field::items(container, &["env"]).iter().filter_map(|variable| {
        Some((field::text_or_empty(variable, &["name"]).to_owned(), variable["value"].as_str()?.to_owned()))
    });
    let image = container["image"].as_str().filter(|image| !image.is_empty() && *image != well_known::NO_IMAGE);

    WorkloadSpec {
        name: object.name().to_owned(),
        replicas,
        command: words.filter_map(Value::as_str).map(str::to_owned).collect(),
        image: image.map(str::to_owned),
        environment: Some(environment.collect()),
        labels: Some(Deserialize::deserialize(&template["metadata"]["labels"]).unwrap_or_default()),
        ..WorkloadSpec::default()
    }
}

#[cfg(test)]
mod tests {
    use quilt_proto::Key;
    use serde_json::json;

    use super::*;

    /// A Job that has finished or is suspended wants no Pods, so none are counted as pending.
    #[test]
    fn only_an_active_job_wants_pods() {
        let key = Key::new("c", "batch", "jobs", "default", "j").expect("valid");
        for (suspend, conditions, wanted) in [
            (false, json!([]), 3),
            (false, json!([{"type": "SuccessCriteriaMet", "status": "True"}]), 3),
            (false, json!([{"type": "Complete", "status": "True"}]), 0),
            (false, json!([{"type": "Failed", "status": "True"}]), 0),
            (true, json!([{"type": "Suspended", "status": "True"}]), 0),
        ] {
            let job = json!({
                "metadata": {"name": "j", "namespace": "default", "uid": "u"},
                "spec": {"parallelism": 3, "suspend": suspend}, "status": {"conditions": conditions},
            });
            let object = StoredObject::new(key.clone(), job);
            let source = Source::Projected { api_version: "batch/v1".into(), kind: "Job".into(), object };

            let status = source.render("c", &[]).status;
            assert_eq!(status.replicas, wanted, "{conditions}");
            assert_eq!(status.pending, wanted, "{conditions}");
        }
    }
}
