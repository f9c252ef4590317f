//! The columns that `kubectl get` shows for quotas, disruption budgets, roles, leases, autoscalers, webhooks, resource
//! definitions, signing requests and metrics.

use quilt_values::{condition, field};
use serde_json::Value;

use super::{
    AGE, CREATED_AT, Cell, NAME, Printer, age, cell, cell_or, column, count, created_at, duration_text, integer, name,
    text, wide,
};

/// The name and the creation time, for kinds that have no columns of their own in Kubernetes.
pub(crate) static CREATED: Printer =
    Printer { reads: "", columns: &[NAME, CREATED_AT], cells: |object, _| vec![name(object), created_at(object)] };

pub(crate) static RESOURCE_QUOTAS: Printer = Printer {
    reads: "spec.hard status",
    columns: &[
        NAME,
        text("Request", "Used and allowed requests and counts."),
        text("Limit", "Used and allowed limits."),
        AGE,
    ],
    cells: |object, now| {
        let hard = field::map(object, &["status", "hard"]).or_else(|| field::map(object, &["spec", "hard"]));
        let mut requests = Vec::new();
        let mut limits = Vec::new();
        for (resource, allowed) in hard.into_iter().flatten() {
            let used = field::text(object, &["status", "used", resource]).unwrap_or("0");
            let line = format!("{resource}: {used}/{}", allowed.as_str().unwrap_or_default());
            if resource.starts_with("limits") { limits.push(line) } else { requests.push(line) }
        }

        vec![name(object), requests.join(", ").into(), limits.join(", ").into(), age(object, now)]
    },
};

pub(crate) static ROLE_BINDINGS: Printer = Printer {
    reads: "roleRef subjects",
    columns: &[
        NAME,
        text("Role", "Role that is granted."),
        AGE,
        wide("Users", "Users it is granted to."),
        wide("Groups", "Groups it is granted to."),
        wide("ServiceAccounts", "Service accounts it is granted to."),
    ],
    cells: |object, now| {
        let role = format!(
            "{}/{}",
            field::text_or_empty(object, &["roleRef", "kind"]),
            field::text_or_empty(object, &["roleRef", "name"])
        );

        let subjects = |kind: &str| -> Value {
            let subjects = field::items(object, &["subjects"]).iter();
            let texts: Vec<String> = subjects
                .filter(|subject| field::text(subject, &["kind"]) == Some(kind))
                .map(|subject| {
                    let name = field::text_or_empty(subject, &["name"]);
                    let namespace = field::text_or_empty(subject, &["namespace"]);
                    if kind == "ServiceAccount" { format!("{namespace}/{name}") } else { name.to_owned() }
                })
                .collect();
            texts.join(", ").into()
        };

        vec![
            name(object),
            role.into(),
            age(object, now),
            subjects("User"),
            subjects("Group"),
            subjects("ServiceAccount"),
        ]
    },
};

/// Returns the cell of a value that is a count or a percentage.
fn count_or_percentage(object: &Value, path: &[&str]) -> Value {
    match field::get(object, path) {
        Some(Value::String(text)) => text.as_str().into(),
        Some(number) => number.to_string().into(),
        None => "N/A".into(),
    }
}

pub(crate) static POD_DISRUPTION_BUDGETS: Printer = Printer {
    reads: "spec status.disruptionsAllowed",
    columns: &[
        NAME,
        text("Min Available", "Pods that must be available."),
        text("Max Unavailable", "Pods that may be unavailable."),
        integer("Allowed Disruptions", "Pods that may be evicted now."),
        AGE,
    ],
    cells: |object, now| {
        vec![
            name(object),
            count_or_percentage(object, &["spec", "minAvailable"]),
            count_or_percentage(object, &["spec", "maxUnavailable"]),
            count(object, &["status", "disruptionsAllowed"]),
            age(object, now),
        ]
    },
};

pub(crate) static HORIZONTAL_POD_AUTOSCALERS: Printer = Printer {
    reads: "spec status",
    columns: &[
        NAME,
        text("Reference", "What is scaled."),
        text("Targets", "Current and target values."),
        text("MinPods", "Lower limit of pods."),
        text("MaxPods", "Upper limit of pods."),
        text("Replicas", "Existing pods."),
        AGE,
    ],
    cells: |object, now| {
        let reference = format!(
            "{}/{}",
            field::text_or_empty(object, &["spec", "scaleTargetRef", "kind"]),
            field::text_or_empty(object, &["spec", "scaleTargetRef", "name"])
        );
        let min =
            field::int(object, &["spec", "minReplicas"]).map_or_else(|| "<unset>".to_owned(), |min| min.to_string());

        vec![
            name(object),
            reference.into(),
            autoscaler_targets(object).into(),
            min.into(),
            count(object, &["spec", "maxReplicas"]),
            count(object, &["status", "currentReplicas"]),
            age(object, now),
        ]
    },
};

/// Describes the current and target values of an autoscaler's first two metrics.
fn autoscaler_targets(object: &Value) -> String {
    if let Some(target) = field::int(object, &["spec", "targetCPUUtilizationPercentage"]) {
        let now = field::int(object, &["status", "currentCPUUtilizationPercentage"]);
        return format!("cpu: {}/{target}%", now.map_or_else(|| "<unknown>".to_owned(), |now| format!("{now}%")));
    }

    let metrics = field::items(object, &["spec", "metrics"]);
    let current = field::items(object, &["status", "currentMetrics"]);
    let shown = metrics.iter().take(2).enumerate().map(|(index, metric)| describe_metric(metric, current.get(index)));
    let shown = shown.collect::<Vec<_>>().join(", ");
    match metrics.len() {
        0 => "<none>".to_owned(),
        1 | 2 => shown,
        count => format!("{shown} + {} more...", count - 2),
    }
}

fn describe_metric(metric: &Value, current: Option<&Value>) -> String {
    let sources = ["resource", "containerResource", "pods", "object", "external"];
    let Some(source) = sources.into_iter().find(|source| metric.get(source).is_some()) else {
        return "<unknown type>".to_owned();
    };

    let fields = ["averageValue", "averageUtilization", "value"];
    let field =
        fields.into_iter().find(|field| field::get(metric, &[source, "target", field]).is_some()).unwrap_or("value");

    let show = |value: Option<&Value>| match value {
        Some(Value::String(quantity)) => quantity.clone(),
        Some(percent) => format!("{percent}%"),
        None => "<unknown>".to_owned(),
    };
    let now = show(current.and_then(|current| field::get(current, &[source, "current", field])));
    let amounts = format!("{now}/{}", show(field::get(metric, &[source, "target", field])));
    match (field::text(metric, &[source, "name"]), source, field) {
        (Some(resource), ..) => format!("{resource}: {amounts}"),
        (None, "object" | "external", "averageValue") => format!("{amounts} (avg)"),
        _ => amounts,
    }
}

pub(crate) static LEASES: Printer = Printer {
    reads: "spec.holderIdentity",
    columns: &[NAME, text("Holder", "Holder of the lease."), AGE],
    cells: |object, now| vec![name(object), cell(object, &["spec", "holderIdentity"]), age(object, now)],
};

pub(crate) static PRIORITY_CLASSES: Printer = Printer {
    reads: "value globalDefault preemptionPolicy",
    columns: &[
        NAME,
        integer("Value", "Priority of its pods."),
        column("Global-Default", Cell::Flag, "Whether it is the default for pods without a class."),
        AGE,
        text("PreemptionPolicy", "Whether its pods may preempt others."),
    ],
    cells: |object, now| {
        vec![
            name(object),
            count(object, &["value"]),
            field::flag(object, &["globalDefault"]).into(),
            age(object, now),
            cell_or(object, &["preemptionPolicy"], "<none>"),
        ]
    },
};

pub(crate) static RUNTIME_CLASSES: Printer = Printer {
    reads: "handler",
    columns: &[NAME, text("Handler", "Runtime configuration."), AGE],
    cells: |object, now| vec![name(object), cell(object, &["handler"]), age(object, now)],
};

pub(crate) static WEBHOOK_CONFIGURATIONS: Printer = Printer {
    reads: "webhooks.name",
    columns: &[NAME, integer("Webhooks", "Number of webhooks."), AGE],
    cells: |object, now| vec![name(object), field::items(object, &["webhooks"]).len().into(), age(object, now)],
};

pub(crate) static API_SERVICES: Printer = Printer {
    reads: "spec.service status",
    columns: &[
        NAME,
        text("Service", "Service that serves the group and version."),
        text("Available", "Whether the service is available."),
        AGE,
    ],
    cells: |object, now| {
        let service = field::get(object, &["spec", "service"]).map_or_else(
            || "Local".to_owned(),
            |service| {
                format!(
                    "{}/{}",
                    field::text_or_empty(service, &["namespace"]),
                    field::text_or_empty(service, &["name"])
                )
            },
        );

        let available = condition::get(object, "Available");
        let status = available.and_then(|condition| field::text(condition, &["status"])).unwrap_or("Unknown");
        let reason = available.and_then(|condition| field::text(condition, &["reason"])).unwrap_or_default();
        let status =
            if status == "True" || reason.is_empty() { status.to_owned() } else { format!("{status} ({reason})") };
        vec![name(object), service.into(), status.into(), age(object, now)]
    },
};

pub(crate) static SIGNING_REQUESTS: Printer = Printer {
    reads: "spec.signerName spec.username spec.expirationSeconds status",
    columns: &[
        NAME,
        AGE,
        text("SignerName", "Requested signer."),
        text("Requestor", "User that requested the certificate."),
        text("RequestedDuration", "Requested lifetime of the certificate."),
        text("Condition", "State of the request."),
    ],
    cells: |object, now| {
        let duration = field::int(object, &["spec", "expirationSeconds"]);
        let conditions = field::items(object, &["status", "conditions"]);
        let has = |word: &&str| conditions.iter().any(|condition| condition["type"] == *word);
        let mut words = vec![["Denied", "Approved"].into_iter().find(has).unwrap_or("Pending")];
        if has(&"Failed") {
            words.push("Failed");
        }
        if !field::text_or_empty(object, &["status", "certificate"]).is_empty() {
            words.push("Issued");
        }

        vec![
            name(object),
            age(object, now),
            cell(object, &["spec", "signerName"]),
            cell(object, &["spec", "username"]),
            duration.map_or_else(|| "<none>".to_owned(), duration_text).into(),
            words.join(",").into(),
        ]
    },
};

pub(crate) static NODE_METRICS: Printer = Printer {
    reads: "usage window",
    columns: &[
        NAME,
        text("CPU", "CPU in use."),
        text("Memory", "Memory in use."),
        text("Window", "Length of the measured interval."),
    ],
    cells: |object, _| {
        vec![
            name(object),
            cell(object, &["usage", "cpu"]),
            cell(object, &["usage", "memory"]),
            cell(object, &["window"]),
        ]
    },
};

pub(crate) static POD_METRICS: Printer = Printer {
    reads: "containers window",
    columns: &[
        NAME,
        text("CPU", "CPU in use, over all containers."),
        text("Memory", "Memory in use, over all containers."),
        text("Window", "Length of the measured interval."),
    ],
    cells: |object, _| {
        let sum = |resource: &str| {
            let containers = field::items(object, &["containers"]).iter();
            let amounts = containers.filter_map(|container| field::get(container, &["usage", resource]));
            let amounts = amounts.filter_map(|amount| quilt_values::quantity::Quantity::from_value(amount).ok());
            amounts.fold(quilt_values::quantity::Quantity::ZERO, quilt_values::quantity::Quantity::plus).to_string()
        };
        vec![name(object), sum("cpu").into(), sum("memory").into(), cell(object, &["window"])]
    },
};
