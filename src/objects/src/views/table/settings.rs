//! The columns that `kubectl get` shows for address ranges, admission policies, flow control and devices.

use quilt_values::{condition, field};
use serde_json::Value;

use super::{AGE, NAME, Printer, age, cell, cell_or, integer, joined, name, text};

pub(crate) static SERVICE_CIDRS: Printer = Printer {
    reads: "spec",
    columns: &[NAME, text("CIDRs", "Ranges of cluster IPs."), AGE],
    cells: |object, now| {
        let cidrs = field::items(object, &["spec", "cidrs"]).iter().filter_map(Value::as_str);
        vec![name(object), joined(cidrs).into(), age(object, now)]
    },
};

pub(crate) static IP_ADDRESSES: Printer = Printer {
    reads: "spec",
    columns: &[NAME, text("ParentRef", "Object that has the address.")],
    cells: |object, _| {
        let part = |field| field::text_or_empty(object, &["spec", "parentRef", field]);
        let resource = join_parts([part("resource"), part("group")], ".").to_lowercase();
        vec![name(object), join_parts([&resource, part("namespace"), part("name")], "/").into()]
    },
};

fn join_parts<const N: usize>(parts: [&str; N], separator: &str) -> String {
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(separator)
}

pub(crate) static VALIDATING_POLICIES: Printer = Printer {
    reads: "spec.paramKind spec.validations",
    columns: &[
        NAME,
        integer("Validations", "Number of validations."),
        text("ParamKind", "Kind of its parameters."),
        AGE,
    ],
    cells: |object, now| describe_policy(object, "validations", now),
};

pub(crate) static MUTATING_POLICIES: Printer = Printer {
    reads: "spec.paramKind spec.mutations",
    columns: &[NAME, integer("Mutations", "Number of mutations."), text("ParamKind", "Kind of its parameters."), AGE],
    cells: |object, now| describe_policy(object, "mutations", now),
};

fn describe_policy(object: &Value, list: &str, now: i64) -> Vec<Value> {
    let part = |field| field::text(object, &["spec", "paramKind", field]);
    let kind = part("apiVersion").zip(part("kind")).map(|(version, kind)| format!("{version}/{kind}"));
    let count = field::items(object, &["spec", list]).len();
    vec![name(object), count.into(), kind.as_deref().unwrap_or("<unset>").into(), age(object, now)]
}

pub(crate) static POLICY_BINDINGS: Printer = Printer {
    reads: "spec.policyName spec.paramRef",
    columns: &[NAME, text("PolicyName", "Policy that it applies."), text("ParamRef", "Its parameters."), AGE],
    cells: |object, now| {
        let part = |field| field::text(object, &["spec", "paramRef", field]);
        let selector = field::get(object, &["spec", "paramRef", "selector"]);
        let parameters = match (part("name"), selector) {
            (Some(name), _) => format!("{}/{name}", part("namespace").unwrap_or("*")),
            (None, Some(_)) => quilt_values::label_selector::LabelSelector::from_object(selector)
                .map(|own| own.to_string())
                .unwrap_or_default(),
            (None, None) => "<unset>".to_owned(),
        };
        vec![name(object), cell(object, &["spec", "policyName"]), parameters.into(), age(object, now)]
    },
};

pub(crate) static FLOW_SCHEMAS: Printer = Printer {
    reads: "spec.priorityLevelConfiguration spec.matchingPrecedence spec.distinguisherMethod status",
    columns: &[
        NAME,
        text("PriorityLevel", "Level of its requests."),
        text("MatchingPrecedence", "The lowest matching one is chosen."),
        text("DistinguisherMethod", "What tells flows apart."),
        AGE,
        text("MissingPL", "Whether its level is missing."),
    ],
    cells: |object, now| {
        let dangling = condition::get(object, "Dangling").and_then(|own| field::text(own, &["status"]));
        vec![
            name(object),
            cell(object, &["spec", "priorityLevelConfiguration", "name"]),
            super::count(object, &["spec", "matchingPrecedence"]),
            cell_or(object, &["spec", "distinguisherMethod", "type"], "<none>"),
            age(object, now),
            dangling.unwrap_or("?").into(),
        ]
    },
};

pub(crate) static PRIORITY_LEVELS: Printer = Printer {
    reads: "spec",
    columns: &[
        NAME,
        text("Type", "Limited or Exempt."),
        text("NominalConcurrencyShares", "Its share of the requests at once."),
        text("Queues", "Number of queues."),
        text("HandSize", "Queues that one flow may use."),
        text("QueueLengthLimit", "Requests that may wait in a queue."),
        AGE,
    ],
    cells: |object, now| {
        let limited = |path: &[&str]| {
            field::get(object, &[&["spec", "limited"][..], path].concat()).cloned().unwrap_or_else(|| "<none>".into())
        };
        let queuing =
            ["queues", "handSize", "queueLengthLimit"].map(|field| limited(&["limitResponse", "queuing", field]));
        let first = [name(object), cell(object, &["spec", "type"]), limited(&["nominalConcurrencyShares"])];
        first.into_iter().chain(queuing).chain([age(object, now)]).collect()
    },
};

pub(crate) static RESOURCE_CLAIMS: Printer = Printer {
    reads: "status.allocation status.reservedFor",
    columns: &[NAME, text("State", "Whether it is allocated and reserved."), AGE],
    cells: |object, now| {
        let when = |path: &[&str], word| if field::get(object, path).is_some() { word } else { "" };
        let states = [
            when(&["metadata", "deletionTimestamp"], "deleted"),
            when(&["status", "allocation"], "allocated"),
            when(&["status", "reservedFor"], "reserved"),
        ];
        let state = join_parts(states, ",");
        vec![name(object), if state.is_empty() { "pending".into() } else { state.into() }, age(object, now)]
    },
};

pub(crate) static RESOURCE_SLICES: Printer = Printer {
    reads: "spec.nodeName spec.driver spec.pool",
    columns: &[
        NAME,
        text("Node", "Node of its devices."),
        text("Driver", "Their driver."),
        text("Pool", "Their pool."),
        AGE,
    ],
    cells: |object, now| {
        let spec =
            [&["spec", "nodeName"][..], &["spec", "driver"], &["spec", "pool", "name"]].map(|path| cell(object, path));
        [name(object)].into_iter().chain(spec).chain([age(object, now)]).collect()
    },
};

pub(crate) static ATTRIBUTES_CLASSES: Printer = Printer {
    reads: "driverName",
    columns: &[NAME, text("DriverName", "Driver of its volumes."), AGE],
    cells: |object, now| vec![name(object), cell(object, &["driverName"]), age(object, now)],
};
