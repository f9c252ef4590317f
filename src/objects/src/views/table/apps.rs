//! The columns that `kubectl get` shows for workloads: Deployments, ReplicaSets, StatefulSets, DaemonSets, Jobs,
//! CronJobs, the Workloads of `quilt.sh` and related kinds.

use quilt_values::label_selector::LabelSelector;
use quilt_values::{condition, field};
use serde_json::{Map, Value};

use super::{
    AGE, Cell, NAME, Printer, age, cell, cell_or, column, count, duration_text, integer, joined, labels_text, name,
    text, unix_seconds, wide,
};

const CONTAINERS: super::Column = wide("Containers", "Names of the template's containers.");
const IMAGES: super::Column = wide("Images", "Images of the template's containers.");
const SELECTOR: super::Column = wide("Selector", "Selector of the object's pods.");

fn container_texts(object: &Value, template: &[&str]) -> [Value; 2] {
    let spec = field::get(object, template).unwrap_or(&Value::Null);
    let containers = field::items(spec, &["spec", "containers"]);
    ["name", "image"].map(|key| joined(containers.iter().filter_map(|one| field::text(one, &[key]))).into())
}

fn selector_text(object: &Value) -> Value {
    let selector = LabelSelector::from_object(field::get(object, &["spec", "selector"]));
    let text = selector.map(|selector| selector.to_string()).unwrap_or_default();
    if text.is_empty() { "<none>".into() } else { text.into() }
}

fn with_template(mut cells: Vec<Value>, object: &Value) -> Vec<Value> {
    cells.extend(container_texts(object, &["spec", "template"]));
    cells
}

fn with_selector(cells: Vec<Value>, object: &Value) -> Vec<Value> {
    let mut cells = with_template(cells, object);
    cells.push(selector_text(object));
    cells
}

fn ready_of_desired(object: &Value, ready: &str) -> Value {
    let ready = field::int(object, &["status", ready]).unwrap_or(0);
    format!("{ready}/{}", field::int(object, &["spec", "replicas"]).unwrap_or(0)).into()
}

pub(crate) static DEPLOYMENTS: Printer = Printer {
    reads: "spec.template.spec.containers.name spec.template.spec.containers.image spec.selector spec.replicas \
        status.readyReplicas status.updatedReplicas status.availableReplicas",
    columns: &[
        NAME,
        text("Ready", "Ready pods of desired pods."),
        text("Up-to-date", "Pods of the newest template."),
        text("Available", "Pods ready for long enough."),
        AGE,
        CONTAINERS,
        IMAGES,
        SELECTOR,
    ],
    cells: |object, now| {
        let updated = count(object, &["status", "updatedReplicas"]);
        let available = count(object, &["status", "availableReplicas"]);
        with_selector(
            vec![name(object), ready_of_desired(object, "readyReplicas"), updated, available, age(object, now)],
            object,
        )
    },
};

static REPLICA_COLUMNS: &[super::Column] = &[
    NAME,
    integer("Desired", "Desired pods."),
    integer("Current", "Existing pods."),
    integer("Ready", "Pods that are ready."),
    AGE,
    CONTAINERS,
    IMAGES,
    SELECTOR,
];

fn replica_cells(object: &Value, now: i64) -> Vec<Value> {
    let desired = count(object, &["spec", "replicas"]);
    let current = count(object, &["status", "replicas"]);
    let ready = count(object, &["status", "readyReplicas"]);
    with_template(vec![name(object), desired, current, ready, age(object, now)], object)
}

pub(crate) static REPLICA_SETS: Printer = Printer {
    reads: "spec.template.spec.containers.name spec.template.spec.containers.image spec.selector spec.replicas \
        status",
    columns: REPLICA_COLUMNS,
    cells: |object, now| {
        let mut cells = replica_cells(object, now);
        cells.push(selector_text(object));
        cells
    },
};

pub(crate) static REPLICATION_CONTROLLERS: Printer = Printer {
    reads: "spec.template.spec.containers.name spec.template.spec.containers.image spec.selector spec.replicas \
        status",
    columns: REPLICA_COLUMNS,
    cells: |object, now| {
        let mut cells = replica_cells(object, now);
        cells.push(labels_text(field::get(object, &["spec", "selector"])).into());
        cells
    },
};

/// The columns of the subresource `scale`, for every kind.
pub(crate) static SCALE: Printer = Printer {
    reads: "spec status",
    columns: &[
        NAME,
        integer("Desired", "Number of desired Pods."),
        integer("Available", "Number of available Pods."),
        AGE,
    ],
    cells: |scale, now| {
        let replicas = |part| count(scale, &[part, "replicas"]);
        vec![name(scale), replicas("spec"), replicas("status"), age(scale, now)]
    },
};

pub(crate) static STATEFUL_SETS: Printer = Printer {
    reads: "spec.template.spec.containers.name spec.template.spec.containers.image spec.replicas \
        status.readyReplicas",
    columns: &[NAME, text("Ready", "Ready pods of desired pods."), AGE, CONTAINERS, IMAGES],
    cells: |object, now| {
        with_template(vec![name(object), ready_of_desired(object, "readyReplicas"), age(object, now)], object)
    },
};

pub(crate) static DAEMON_SETS: Printer = Printer {
    reads: "spec.template.spec.containers.name spec.template.spec.containers.image spec.template.spec.nodeSelector \
        spec.selector status",
    columns: &[
        NAME,
        integer("Desired", "Nodes that should run a pod."),
        integer("Current", "Nodes that have a pod."),
        integer("Ready", "Nodes with a ready pod."),
        integer("Up-to-date", "Nodes with a pod of the newest template."),
        integer("Available", "Nodes with a pod ready for long enough."),
        text("Node Selector", "Labels that a node must have."),
        AGE,
        CONTAINERS,
        IMAGES,
        SELECTOR,
    ],
    cells: |object, now| {
        let mut cells = vec![name(object)];
        for field in [
            "desiredNumberScheduled",
            "currentNumberScheduled",
            "numberReady",
            "updatedNumberScheduled",
            "numberAvailable",
        ] {
            cells.push(count(object, &["status", field]));
        }
        cells.push(labels_text(field::get(object, &["spec", "template", "spec", "nodeSelector"])).into());
        cells.push(age(object, now));
        with_selector(cells, object)
    },
};

pub(crate) static JOBS: Printer = Printer {
    reads: "spec.template.spec.containers.name spec.template.spec.containers.image spec.selector spec.parallelism \
        spec.completions status",
    columns: &[
        NAME,
        text("Status", "State of the job."),
        text("Completions", "Successful pods of desired pods."),
        text("Duration", "Time from start to completion."),
        AGE,
        CONTAINERS,
        IMAGES,
        SELECTOR,
    ],
    cells: |object, now| {
        let succeeded = field::int(object, &["status", "succeeded"]).unwrap_or(0);
        let parallelism = field::int(object, &["spec", "parallelism"]).unwrap_or(0);
        let completions = match field::int(object, &["spec", "completions"]) {
            Some(completions) => format!("{succeeded}/{completions}"),
            None if parallelism > 1 => format!("{succeeded}/1 of {parallelism}"),
            None => format!("{succeeded}/1"),
        };

        let start = field::text(object, &["status", "startTime"]).and_then(unix_seconds);
        let end = field::text(object, &["status", "completionTime"]).and_then(unix_seconds).unwrap_or(now);
        let duration = start.map_or_else(String::new, |start| duration_text(end.saturating_sub(start)));

        let cells =
            vec![name(object), job_status(object).into(), completions.into(), duration.into(), age(object, now)];
        with_selector(cells, object)
    },
};

fn job_status(object: &Value) -> &'static str {
    let shown = ["Complete", "Failed", "Suspended", "FailureTarget", "SuccessCriteriaMet"];
    if let Some(kind) = shown.into_iter().find(|kind| condition::is_true(object, kind)) {
        return kind;
    }
    if field::get(object, &["metadata", "deletionTimestamp"]).is_some() { "Terminating" } else { "Running" }
}

pub(crate) static CRON_JOBS: Printer = Printer {
    reads: "spec.schedule spec.timeZone spec.suspend spec.jobTemplate.spec.selector \
        spec.jobTemplate.spec.template.spec.containers status",
    columns: &[
        NAME,
        text("Schedule", "When jobs are created."),
        text("Timezone", "Time zone of the schedule."),
        column("Suspend", Cell::Flag, "Whether the schedule is suspended."),
        integer("Active", "Jobs that are running."),
        text("Last Schedule", "Time since the last job was created."),
        AGE,
        CONTAINERS,
        IMAGES,
        SELECTOR,
    ],
    cells: |object, now| {
        let last = field::text(object, &["status", "lastScheduleTime"]);
        let last = last.map_or_else(|| "<none>".to_owned(), |last| super::since(Some(last), now));

        let mut cells = vec![
            name(object),
            cell(object, &["spec", "schedule"]),
            cell_or(object, &["spec", "timeZone"], "<none>"),
            if field::flag(object, &["spec", "suspend"]) { "True" } else { "False" }.into(),
            field::items(object, &["status", "active"]).len().into(),
            last.into(),
            age(object, now),
        ];

        cells.extend(container_texts(object, &["spec", "jobTemplate", "spec", "template"]));
        let selector = LabelSelector::from_object(field::get(object, &["spec", "jobTemplate", "spec", "selector"]));
        let text = selector.map(|selector| selector.to_string()).unwrap_or_default();
        cells.push(if text.is_empty() { "<none>".into() } else { text.into() });
        cells
    },
};

pub(crate) static POD_TEMPLATES: Printer = Printer {
    reads: "template.metadata.labels template.spec.containers",
    columns: &[
        NAME,
        text("Containers", "Names of the template's containers."),
        text("Images", "Images of the template's containers."),
        text("Pod Labels", "Labels of the template."),
    ],
    cells: |object, _| {
        let mut cells = vec![name(object)];
        cells.extend(container_texts(object, &["template"]));
        cells.push(labels_text(field::get(object, &["template", "metadata", "labels"])).into());
        cells
    },
};

pub(crate) static CONTROLLER_REVISIONS: Printer = Printer {
    reads: "metadata.ownerReferences revision",
    columns: &[NAME, text("Controller", "Owner of the revision."), text("Revision", "Number of the revision."), AGE],
    cells: |object, now| {
        let owners = field::items(object, &["metadata", "ownerReferences"]);
        let owner = owners.iter().find(|owner| field::flag(owner, &["controller"]));
        let owner = owner.map_or_else(
            || "<none>".to_owned(),
            |owner| {
                let kind = field::text_or_empty(owner, &["kind"]).to_lowercase();
                let group = field::text_or_empty(owner, &["apiVersion"]).split_once('/').map_or("", |(group, _)| group);
                let dot = if group.is_empty() { "" } else { "." };
                format!("{kind}{dot}{group}/{}", field::text_or_empty(owner, &["name"]))
            },
        );

        vec![name(object), owner.into(), count(object, &["revision"]), age(object, now)]
    },
};

pub(crate) static WORKLOADS: Printer = Printer {
    reads: "spec status",
    columns: &[
        NAME,
        text("Ready", "Running replicas of desired replicas."),
        integer("Pending", "Replicas without a node."),
        integer("Failed", "Replicas that failed."),
        AGE,
        wide("Image", "Image of the replicas."),
        wide("Command", "Command of the replicas."),
        wide("Quilt Name", "Name in the Quilt API."),
    ],
    cells: |object, now| {
        let command: Vec<&str> = field::items(object, &["spec", "command"]).iter().filter_map(Value::as_str).collect();
        vec![
            name(object),
            ready_of_desired(object, "running"),
            count(object, &["status", "pending"]),
            count(object, &["status", "failed"]),
            age(object, now),
            cell_or(object, &["spec", "image"], "<none>"),
            command.join(" ").into(),
            cell(object, &["spec", "name"]),
        ]
    },
};

pub(crate) fn entries(object: &Value, path: &[&str]) -> usize {
    field::map(object, path).map_or(0, Map::len)
}
