//! The columns that `kubectl get` shows for Services, Endpoints, Ingresses, Nodes, Namespaces, ConfigMaps, Secrets and
//! Events.

use quilt_values::{condition, field};
use serde_json::Value;

use super::apps::entries;
use super::{AGE, Column, NAME, Printer, Shown, age, cell, cell_or, joined, labels_text, name, since, text, wide};

/// Maximum number of addresses, ports or hosts in one cell.
const SHOWN_MAX: usize = 3;

pub(crate) static SERVICES: Printer = Printer {
    reads: "spec status.loadBalancer",
    columns: &[
        NAME,
        text("Type", "Type of the service."),
        text("Cluster-IP", "Address inside the cluster."),
        text("External-IP", "Addresses outside the cluster."),
        text("Port(s)", "Ports, and node ports if any."),
        AGE,
        wide("Selector", "Selector of the service's pods."),
    ],
    cells: |object, now| {
        vec![
            name(object),
            cell(object, &["spec", "type"]),
            cell_or(object, &["spec", "clusterIP"], "<none>"),
            external_ips(object).into(),
            joined(field::items(object, &["spec", "ports"]).iter().map(service_port)).into(),
            age(object, now),
            labels_text(field::get(object, &["spec", "selector"])).into(),
        ]
    },
};

fn external_ips(service: &Value) -> String {
    let listed = field::items(service, &["spec", "externalIPs"]).iter().filter_map(Value::as_str).map(str::to_owned);
    match field::text_or_empty(service, &["spec", "type"]) {
        "ExternalName" => field::text(service, &["spec", "externalName"]).unwrap_or("<none>").to_owned(),
        "LoadBalancer" => {
            let addresses: Vec<String> = load_balancer(service).chain(listed).collect();
            if addresses.is_empty() { "<pending>".to_owned() } else { addresses.join(",") }
        }
        _ => joined(listed),
    }
}

fn load_balancer(object: &Value) -> impl Iterator<Item = String> {
    let ingress = field::items(object, &["status", "loadBalancer", "ingress"]).iter();
    ingress
        .filter_map(|entry| field::text(entry, &["ip"]).or_else(|| field::text(entry, &["hostname"])))
        .map(str::to_owned)
}

fn service_port(port: &Value) -> String {
    let number = field::int(port, &["port"]).unwrap_or(0);
    let protocol = field::text(port, &["protocol"]).unwrap_or("TCP");
    match field::int(port, &["nodePort"]).unwrap_or(0) {
        0 => format!("{number}/{protocol}"),
        node_port => format!("{number}:{node_port}/{protocol}"),
    }
}

/// Joins the first few of `texts`, followed by the number of the rest.
fn join_first_few(texts: &[String]) -> String {
    match texts.get(..SHOWN_MAX) {
        Some(shown) if texts.len() > SHOWN_MAX => format!("{} + {} more...", shown.join(","), texts.len() - SHOWN_MAX),
        _ => joined(texts),
    }
}

pub(crate) static ENDPOINTS: Printer = Printer {
    reads: "subsets.addresses.ip subsets.ports",
    columns: &[NAME, text("Endpoints", "Ready addresses with their ports."), AGE],
    cells: |object, now| {
        let mut texts = Vec::new();
        for subset in field::items(object, &["subsets"]) {
            let addresses = field::items(subset, &["addresses"]);
            let ports = field::items(subset, &["ports"]);
            for address in addresses.iter().filter_map(|address| field::text(address, &["ip"])) {
                if ports.is_empty() {
                    texts.push(address.to_owned());
                }
                texts
                    .extend(ports.iter().map(|port| format!("{address}:{}", field::int(port, &["port"]).unwrap_or(0))));
            }
        }

        vec![name(object), join_first_few(&texts).into(), age(object, now)]
    },
};

pub(crate) static ENDPOINT_SLICES: Printer = Printer {
    reads: "addressType ports endpoints.addresses",
    columns: &[
        NAME,
        text("AddressType", "Family of the addresses."),
        text("Ports", "Ports of the endpoints."),
        text("Endpoints", "Addresses of the endpoints."),
        AGE,
    ],
    cells: |object, now| {
        let ports: Vec<String> = field::items(object, &["ports"])
            .iter()
            .map(|port| field::int(port, &["port"]).map_or_else(|| "*".to_owned(), |number| number.to_string()))
            .collect();
        let addresses: Vec<String> = field::items(object, &["endpoints"])
            .iter()
            .flat_map(|endpoint| field::items(endpoint, &["addresses"]))
            .filter_map(Value::as_str)
            .map(str::to_owned)
            .collect();

        let ports = if ports.is_empty() { "<unset>".to_owned() } else { join_first_few(&ports) };
        let addresses = if addresses.is_empty() { "<unset>".to_owned() } else { join_first_few(&addresses) };
        vec![name(object), cell(object, &["addressType"]), ports.into(), addresses.into(), age(object, now)]
    },
};

pub(crate) static INGRESSES: Printer = Printer {
    reads: "spec.rules.host spec.tls spec.ingressClassName status",
    columns: &[
        NAME,
        text("Class", "Controller that serves it."),
        text("Hosts", "Host names."),
        text("Address", "Addresses it is reached at."),
        text("Ports", "Ports it is reached at."),
        AGE,
    ],
    cells: |object, now| {
        let hosts: Vec<String> = field::items(object, &["spec", "rules"])
            .iter()
            .filter_map(|rule| field::text(rule, &["host"]))
            .filter(|host| !host.is_empty())
            .map(str::to_owned)
            .collect();
        let hosts = if hosts.is_empty() { "*".to_owned() } else { join_first_few(&hosts) };
        let ports = if field::items(object, &["spec", "tls"]).is_empty() { "80" } else { "80, 443" };
        let addresses: Vec<String> = load_balancer(object).collect();

        vec![
            name(object),
            cell_or(object, &["spec", "ingressClassName"], "<none>"),
            hosts.into(),
            addresses.join(",").into(),
            ports.into(),
            age(object, now),
        ]
    },
};

pub(crate) static INGRESS_CLASSES: Printer = Printer {
    reads: "spec",
    columns: &[
        NAME,
        text("Controller", "Controller of the class."),
        text("Parameters", "Object that configures it."),
        AGE,
    ],
    cells: |object, now| {
        let parameters = field::get(object, &["spec", "parameters"]).map_or_else(
            || "<none>".to_owned(),
            |reference| {
                let group = field::text_or_empty(reference, &["apiGroup"]);
                let dot = if group.is_empty() { "" } else { "." };
                let kind = field::text_or_empty(reference, &["kind"]);
                format!("{kind}{dot}{group}/{}", field::text_or_empty(reference, &["name"]))
            },
        );
        vec![name(object), cell(object, &["spec", "controller"]), parameters.into(), age(object, now)]
    },
};

pub(crate) static NETWORK_POLICIES: Printer = Printer {
    reads: "spec.podSelector",
    columns: &[NAME, text("Pod-Selector", "Pods it applies to."), AGE],
    cells: |object, now| {
        let selector =
            quilt_values::label_selector::LabelSelector::from_object(field::get(object, &["spec", "podSelector"]));
        let text = selector.map(|selector| selector.to_string()).unwrap_or_default();
        vec![name(object), if text.is_empty() { "<none>".into() } else { text.into() }, age(object, now)]
    },
};

pub(crate) static NAMESPACES: Printer = Printer {
    reads: "status.phase",
    columns: &[NAME, text("Status", "Active or Terminating."), AGE],
    cells: |object, now| vec![name(object), cell(object, &["status", "phase"]), age(object, now)],
};

pub(crate) static NODES: Printer = Printer {
    reads: "metadata.labels spec.unschedulable status.nodeInfo status.addresses status.conditions.type \
        status.conditions.status",
    columns: &[
        NAME,
        text("Status", "Whether the node is ready and schedulable."),
        text("Roles", "Roles by label."),
        AGE,
        text("Version", "Version of the node's agent."),
        wide("Internal-IP", "Address inside the cluster's network."),
        wide("External-IP", "Address outside the cluster's network."),
        wide("OS-Image", "Operating system."),
        wide("Kernel-Version", "Kernel."),
        wide("Container-Runtime", "Runtime of containers."),
    ],
    cells: |object, now| {
        let info = |field: &str| cell_or(object, &["status", "nodeInfo", field], "<unknown>");
        vec![
            name(object),
            node_status(object).into(),
            node_roles(object).into(),
            age(object, now),
            cell(object, &["status", "nodeInfo", "kubeletVersion"]),
            node_address(object, "InternalIP").into(),
            node_address(object, "ExternalIP").into(),
            info("osImage"),
            info("kernelVersion"),
            info("containerRuntimeVersion"),
        ]
    },
};

fn node_status(node: &Value) -> String {
    let ready = condition::get(node, "Ready");
    let mut words = match ready.and_then(|ready| field::text(ready, &["status"])) {
        Some("True") => "Ready".to_owned(),
        Some(_) => "NotReady".to_owned(),
        None => "Unknown".to_owned(),
    };
    if field::flag(node, &["spec", "unschedulable"]) {
        words.push_str(",SchedulingDisabled");
    }
    words
}

fn node_roles(node: &Value) -> String {
    let labels = field::map(node, &["metadata", "labels"]);
    joined(labels.into_iter().flatten().filter_map(|(key, value)| {
        key.strip_prefix("node-role.kubernetes.io/")
            .filter(|role| !role.is_empty())
            .or_else(|| if key == "kubernetes.io/role" { value.as_str().filter(|role| !role.is_empty()) } else { None })
    }))
}

fn node_address(node: &Value, address_type: &str) -> String {
    let addresses = field::items(node, &["status", "addresses"]);
    let found = addresses.iter().find(|address| field::text(address, &["type"]) == Some(address_type));
    found.and_then(|address| field::text(address, &["address"])).unwrap_or("<none>").to_owned()
}

pub(crate) static CONFIG_MAPS: Printer = Printer {
    reads: "data binaryData",
    columns: &[NAME, text("Data", "Number of entries."), AGE],
    cells: |object, now| {
        let data = entries(object, &["data"]) + entries(object, &["binaryData"]);
        vec![name(object), data.into(), age(object, now)]
    },
};

pub(crate) static SECRETS: Printer = Printer {
    reads: "type data",
    columns: &[NAME, text("Type", "Type of the secret."), text("Data", "Number of entries."), AGE],
    cells: |object, now| {
        vec![name(object), cell(object, &["type"]), entries(object, &["data"]).into(), age(object, now)]
    },
};

pub(crate) static SERVICE_ACCOUNTS: Printer = Printer {
    reads: "secrets",
    columns: &[NAME, text("Secrets", "Number of listed secrets."), AGE],
    cells: |object, now| vec![name(object), field::items(object, &["secrets"]).len().into(), age(object, now)],
};

pub(crate) static EVENTS: Printer = Printer {
    reads: "type reason message note involvedObject regarding series count deprecatedCount source deprecatedSource \
        reportingComponent reportingController eventTime firstTimestamp lastTimestamp deprecatedFirstTimestamp \
        deprecatedLastTimestamp reportingInstance",
    columns: &[
        text("Last Seen", "Time since the last occurrence."),
        text("Type", "Normal or Warning."),
        text("Reason", "Short reason, for machines."),
        text("Object", "Object that the event is about."),
        wide("Subobject", "Part of the object."),
        wide("Source", "Component that reported it."),
        text("Message", "What happened."),
        wide("First Seen", "Time since the first occurrence."),
        wide("Count", "Number of occurrences."),
        Column { shown: Shown::Wide, ..NAME },
    ],
    cells: event_cells,
};

/// Returns the cells of an Event of either group. `events.k8s.io` calls the object `regarding` and the message `note`.
fn event_cells(event: &Value, now: i64) -> Vec<Value> {
    let either = |paths: &[&[&str]]| {
        paths.iter().find_map(|path| field::text(event, path)).filter(|text| !text.is_empty()).map(str::to_owned)
    };

    let involved = ["involvedObject", "regarding"].iter().find_map(|key| field::get(event, &[key]));
    let involved = involved.unwrap_or(&Value::Null);
    let object = match ["kind", "name"].map(|part| field::text_or_empty(involved, &[part])) {
        [kind, ""] => kind.to_lowercase(),
        [kind, name] => format!("{}/{name}", kind.to_lowercase()),
    };

    let first = either(&[&["firstTimestamp"], &["deprecatedFirstTimestamp"], &["eventTime"]]);
    let last = either(&[&["series", "lastObservedTime"], &["lastTimestamp"], &["deprecatedLastTimestamp"]]);
    let last = last.or_else(|| first.clone());

    let source =
        either(&[&["source", "component"], &["reportingComponent"], &["reportingController"]]).unwrap_or_default();
    let host = either(&[&["source", "host"], &["deprecatedSource", "host"], &["reportingInstance"]]);
    let source = host.map_or_else(|| source.clone(), |host| format!("{source}, {host}"));

    let times = [&["series", "count"][..], &["count"], &["deprecatedCount"]];
    let times = times.iter().find_map(|path| field::int(event, path)).unwrap_or(1);

    vec![
        since(last.as_deref(), now).into(),
        cell(event, &["type"]),
        cell(event, &["reason"]),
        object.into(),
        field::text_or_empty(involved, &["fieldPath"]).into(),
        source.into(),
        either(&[&["message"], &["note"]]).unwrap_or_default().trim().into(),
        since(first.as_deref(), now).into(),
        times.into(),
        name(event),
    ]
}
