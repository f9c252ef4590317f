//! The default RBAC roles and their bindings, with the names and rules that they have in Kubernetes.

use std::iter::{from_fn, once};

use quilt_values::field;
use serde_json::{Map, Value, json};

use super::{CLUSTER_INFO, JOINING_NODES, KUBEADM_CONFIG, KUBELET_CONFIG, SystemObject};

pub(super) const GROUP: &str = "rbac.authorization.k8s.io";

/// A rule of a role. Each field is a list of words separated by spaces. The group `core` stands for the empty group
/// name.
struct Rule {
    verbs: &'static str,
    groups: &'static str,
    resources: &'static str,
    names: &'static str,
    urls: &'static str,
}

const fn on(verbs: &'static str, groups: &'static str, resources: &'static str) -> Rule {
    Rule { verbs, groups, resources, names: "", urls: "" }
}

const fn named(verbs: &'static str, groups: &'static str, resources: &'static str, names: &'static str) -> Rule {
    Rule { verbs, groups, resources, names, urls: "" }
}

const fn paths(urls: &'static str) -> Rule {
    Rule { verbs: "get", groups: "", resources: "", names: "", urls }
}

const READ: &str = "get list watch";
const WRITE: &str = "create delete deletecollection patch update";
const READ_WRITE: &str = "create delete deletecollection get list patch update watch";
const EVENTS: Rule = on("create patch update", "core events.k8s.io", "events");
const TOKEN_REVIEWS: Rule = on("create", "authentication.k8s.io", "tokenreviews");
const ACCESS_REVIEWS: Rule = on("create", "authorization.k8s.io", "subjectaccessreviews");
const CREATE_LEASES: Rule = on("create", "coordination.k8s.io", "leases");

/// The role that comes with metrics-server.
const METRICS_READER: &str = "system:aggregated-metrics-reader";

/// A role that is the union of all ClusterRoles with a label.
struct AggregatedRole {
    name: &'static str,
    /// The label of the roles whose rules it aggregates.
    gathers: &'static str,
    /// Its own label, by which another role aggregates it. Empty if it has none.
    label: &'static str,
    /// The roles whose rules it has in a new cluster, in the order in which they are gathered.
    parts: &'static [&'static str],
}

const AGGREGATED: [AggregatedRole; 3] = [
    AggregatedRole {
        name: "admin",
        gathers: "aggregate-to-admin",
        label: "",
        parts: &["system:aggregate-to-edit", "system:aggregate-to-view", METRICS_READER, "system:aggregate-to-admin"],
    },
    AggregatedRole {
        name: "edit",
        gathers: "aggregate-to-edit",
        label: "aggregate-to-admin",
        parts: &["system:aggregate-to-edit", "system:aggregate-to-view", METRICS_READER],
    },
    AggregatedRole {
        name: "view",
        gathers: "aggregate-to-view",
        label: "aggregate-to-edit",
        parts: &["system:aggregate-to-view", METRICS_READER],
    },
];

const ROLES: &[(&str, &[Rule])] = &[
    ("cluster-admin", &[on("*", "*", "*"), Rule { verbs: "*", ..paths("*") }]),
    ("kubeadm:get-nodes", &[on("get", "core", "nodes")]),
    (
        "system:aggregate-to-admin",
        &[
            on("create", "authorization.k8s.io", "localsubjectaccessreviews"),
            on(READ_WRITE, GROUP, "rolebindings roles"),
        ],
    ),
    (
        "system:aggregate-to-edit",
        &[
            on(READ, "core", "pods/attach pods/exec pods/portforward pods/proxy secrets services/proxy"),
            on("impersonate", "core", "serviceaccounts"),
            on(WRITE, "core", "pods pods/attach pods/exec pods/portforward pods/proxy"),
            on("create", "core", "pods/eviction"),
            on(
                WRITE,
                "core",
                "configmaps events persistentvolumeclaims replicationcontrollers replicationcontrollers/scale secrets \
                 serviceaccounts services services/proxy",
            ),
            on("create", "core", "serviceaccounts/token"),
            on(
                WRITE,
                "apps",
                "daemonsets deployments deployments/rollback deployments/scale replicasets replicasets/scale \
                 statefulsets statefulsets/scale",
            ),
            on(WRITE, "autoscaling", "horizontalpodautoscalers"),
            on(WRITE, "batch", "cronjobs jobs"),
            on(WRITE, "policy", "poddisruptionbudgets"),
            on(WRITE, "networking.k8s.io", "ingresses networkpolicies"),
            on(READ_WRITE, "coordination.k8s.io", "leases"),
            on(WRITE, "resource.k8s.io", "resourceclaims resourceclaimtemplates"),
            // Workload is this control plane's own kind, which its REST API (the Quilt API) also serves.
            on(WRITE, "quilt.sh", "workloads"),
        ],
    ),
    (
        "system:aggregate-to-view",
        &[
            on(
                READ,
                "core",
                "configmaps endpoints persistentvolumeclaims persistentvolumeclaims/status pods replicationcontrollers \
                 replicationcontrollers/scale serviceaccounts services services/status",
            ),
            on(
                READ,
                "core",
                "bindings events limitranges namespaces/status pods/log pods/status replicationcontrollers/status \
                 resourcequotas resourcequotas/status",
            ),
            on(READ, "core", "namespaces"),
            on(READ, "discovery.k8s.io", "endpointslices"),
            on(
                READ,
                "apps",
                "controllerrevisions daemonsets daemonsets/status deployments deployments/scale deployments/status \
                 replicasets replicasets/scale replicasets/status statefulsets statefulsets/scale statefulsets/status",
            ),
            on(READ, "autoscaling", "horizontalpodautoscalers horizontalpodautoscalers/status"),
            on(READ, "batch", "cronjobs cronjobs/status jobs jobs/status"),
            on(READ, "policy", "poddisruptionbudgets poddisruptionbudgets/status"),
            on(READ, "networking.k8s.io", "ingresses ingresses/status networkpolicies"),
            on(READ, "resource.k8s.io", "resourceclaims resourceclaims/status resourceclaimtemplates"),
            on(READ, "quilt.sh", "workloads workloads/status"),
        ],
    ),
    (METRICS_READER, &[on(READ, "metrics.k8s.io", "nodes pods")]),
    ("system:auth-delegator", &[TOKEN_REVIEWS, ACCESS_REVIEWS]),
    (
        "system:basic-user",
        &[
            on("create", "authorization.k8s.io", "selfsubjectaccessreviews selfsubjectrulesreviews"),
            on("create", "authentication.k8s.io", "selfsubjectreviews"),
        ],
    ),
    (
        "system:certificates.k8s.io:certificatesigningrequests:nodeclient",
        &[on("create", "certificates.k8s.io", "certificatesigningrequests/nodeclient")],
    ),
    (
        "system:certificates.k8s.io:certificatesigningrequests:selfnodeclient",
        &[on("create", "certificates.k8s.io", "certificatesigningrequests/selfnodeclient")],
    ),
    (
        "system:certificates.k8s.io:kube-apiserver-client-approver",
        &[named("approve", "certificates.k8s.io", "signers", "kubernetes.io/kube-apiserver-client")],
    ),
    (
        "system:certificates.k8s.io:kube-apiserver-client-kubelet-approver",
        &[named("approve", "certificates.k8s.io", "signers", "kubernetes.io/kube-apiserver-client-kubelet")],
    ),
    (
        "system:certificates.k8s.io:kubelet-serving-approver",
        &[named("approve", "certificates.k8s.io", "signers", "kubernetes.io/kubelet-serving")],
    ),
    (
        "system:certificates.k8s.io:legacy-unknown-approver",
        &[named("approve", "certificates.k8s.io", "signers", "kubernetes.io/legacy-unknown")],
    ),
    (
        "system:discovery",
        &[paths("/api /api/* /apis /apis/* /healthz /livez /openapi /openapi/* /readyz /version /version/")],
    ),
    (
        "system:kube-controller-manager",
        &[
            EVENTS,
            CREATE_LEASES,
            named("get update", "coordination.k8s.io", "leases", "kube-controller-manager"),
            on("create", "core", "secrets serviceaccounts"),
            on("delete", "core", "secrets"),
            on("get", "core", "configmaps namespaces secrets serviceaccounts"),
            on("update", "core", "secrets serviceaccounts"),
            TOKEN_REVIEWS,
            ACCESS_REVIEWS,
            on("list watch", "*", "*"),
            on("create", "core", "serviceaccounts/token"),
        ],
    ),
    ("system:kube-dns", &[on("list watch", "core", "endpoints services")]),
    (
        "system:kube-scheduler",
        &[
            EVENTS,
            CREATE_LEASES,
            named("get update", "coordination.k8s.io", "leases", "kube-scheduler"),
            on(READ, "core", "namespaces nodes"),
            on("delete get list watch", "core", "pods"),
            on("create", "core", "bindings pods/binding"),
            on("patch update", "core", "pods/status"),
            on(READ, "core", "persistentvolumeclaims persistentvolumes replicationcontrollers services"),
            on(READ, "apps", "replicasets statefulsets"),
            on(READ, "policy", "poddisruptionbudgets"),
            TOKEN_REVIEWS,
            ACCESS_REVIEWS,
            on(READ, "storage.k8s.io", "csidrivers csinodes csistoragecapacities volumeattachments"),
            on(READ, "resource.k8s.io", "deviceclasses resourceclaims resourceslices"),
            on("patch update", "resource.k8s.io", "resourceclaims resourceclaims/status"),
        ],
    ),
    (
        "system:kubelet-api-admin",
        &[
            on(READ, "core", "nodes"),
            on("proxy", "core", "nodes"),
            on("*", "core", "nodes/log nodes/metrics nodes/proxy nodes/spec nodes/stats"),
        ],
    ),
    ("system:monitoring", &[paths("/healthz /healthz/* /livez /livez/* /metrics /metrics/slis /readyz /readyz/*")]),
    (
        "system:node",
        &[
            TOKEN_REVIEWS,
            on("create", "authorization.k8s.io", "localsubjectaccessreviews subjectaccessreviews"),
            on(READ, "core", "configmaps pods secrets services"),
            on("create get list patch update watch", "core", "nodes"),
            on("patch update", "core", "nodes/status pods/status"),
            on("create patch update", "core", "events"),
            on("create delete", "core", "pods"),
            on("create", "core", "pods/eviction serviceaccounts/token"),
            on("get", "core", "endpoints persistentvolumeclaims persistentvolumes"),
            on("get patch update", "core", "persistentvolumeclaims/status"),
            on("create get list watch", "certificates.k8s.io", "certificatesigningrequests"),
            on("create delete get patch update", "coordination.k8s.io", "leases"),
            on("get", "storage.k8s.io", "volumeattachments"),
            on(READ, "storage.k8s.io", "csidrivers"),
            on("create delete get patch update", "storage.k8s.io", "csinodes"),
            on(READ, "node.k8s.io", "runtimeclasses"),
            on("get", "resource.k8s.io", "resourceclaims"),
            on(READ_WRITE, "resource.k8s.io", "resourceslices"),
        ],
    ),
    ("system:node-bootstrapper", &[on("create get list watch", "certificates.k8s.io", "certificatesigningrequests")]),
    ("system:node-problem-detector", &[on("get", "core", "nodes"), on("patch", "core", "nodes/status"), EVENTS]),
    (
        "system:node-proxier",
        &[
            on("list watch", "core", "endpoints services"),
            on(READ, "core", "nodes"),
            EVENTS,
            on("list watch", "discovery.k8s.io", "endpointslices"),
            on("list watch", "networking.k8s.io", "servicecidrs"),
        ],
    ),
    (
        "system:persistent-volume-provisioner",
        &[
            on("create delete get list watch", "core", "persistentvolumes"),
            on("get list update watch", "core", "persistentvolumeclaims"),
            on(READ, "storage.k8s.io", "storageclasses"),
            on("watch", "core", "events"),
            EVENTS,
        ],
    ),
    ("system:public-info-viewer", &[paths("/healthz /livez /readyz /version /version/")]),
    ("system:service-account-issuer-discovery", &[paths("/.well-known/openid-configuration /openid/v1/jwks")]),
    (
        "system:volume-scheduler",
        &[
            on("get list patch update watch", "core", "persistentvolumeclaims persistentvolumes"),
            on(READ, "storage.k8s.io", "storageclasses"),
        ],
    ),
];

/// The roles that have a binding of the same name, each with its subjects: users, groups (`@`) or service accounts
/// (`namespace/name`).
const BINDINGS: [(&str, &str); 12] = [
    ("cluster-admin", "@system:masters"),
    ("system:basic-user", "@system:authenticated"),
    ("system:discovery", "@system:authenticated"),
    ("system:kube-controller-manager", "system:kube-controller-manager"),
    ("system:kube-dns", "kube-system/kube-dns"),
    ("system:kube-scheduler", "system:kube-scheduler"),
    ("system:monitoring", "@system:monitoring"),
    // This binding has no subjects, because nodes have an authorizer of their own.
    ("system:node", ""),
    ("system:node-proxier", "system:kube-proxy"),
    ("system:public-info-viewer", "@system:authenticated @system:unauthenticated"),
    ("system:service-account-issuer-discovery", "@system:serviceaccounts"),
    ("system:volume-scheduler", "system:kube-scheduler"),
];

/// The bindings for the API keys of tenants (the owners of clusters), each with its role. A key with the role `ROLE`
/// authenticates as a member of the group `quilt:keys:ROLE`.
const KEY_BINDINGS: [(&str, &str); 3] =
    [("quilt:keys:view", "view"), ("quilt:keys:edit", "edit"), ("quilt:keys:admin", "admin")];

/// Bindings of [`JOINING_NODES`] and their roles, with the names that `kubeadm init` gives them.
const JOINING_NODE_BINDINGS: [(&str, &str); 3] = [
    ("kubeadm:get-nodes", "kubeadm:get-nodes"),
    ("kubeadm:kubelet-bootstrap", "system:node-bootstrapper"),
    ("kubeadm:node-autoapprove-bootstrap", "system:certificates.k8s.io:certificatesigningrequests:nodeclient"),
];

/// The roles for reading a ConfigMap of `kubeadm join`: the name, the ConfigMap, and the groups that a binding of the
/// same name binds.
const CONFIG_READERS: [(&str, (&str, &str), &[&str]); 3] = [
    ("kubeadm:bootstrap-signer-clusterinfo", CLUSTER_INFO, &["system:unauthenticated", JOINING_NODES]),
    ("kubeadm:kubelet-config", KUBELET_CONFIG, &["system:nodes", JOINING_NODES]),
    ("kubeadm:nodes-kubeadm-config", KUBEADM_CONFIG, &["system:nodes", JOINING_NODES]),
];

/// The Role that extension API servers look for. It lets them read the ConfigMap by which they verify the API's
/// requests.
const READER: &str = "extension-apiserver-authentication-reader";

fn words(text: &str) -> Vec<&str> {
    text.split_whitespace().map(|word| if word == "core" { "" } else { word }).collect()
}

impl Rule {
    fn to_json(&self) -> Value {
        let lists = [
            ("apiGroups", self.groups),
            ("nonResourceURLs", self.urls),
            ("resourceNames", self.names),
            ("resources", self.resources),
            ("verbs", self.verbs),
        ];
        let set = lists.into_iter().filter(|(_, text)| !text.is_empty());
        Value::Object(set.map(|(field, text)| (field.to_owned(), json!(words(text)))).collect::<Map<_, _>>())
    }
}

fn rules(rules: &[Rule]) -> Value {
    rules.iter().map(Rule::to_json).collect()
}

/// Returns the metadata of a default role or binding. `label` says which aggregated role gathers the rules of this
/// role.
fn metadata(label: &str) -> Value {
    let mut labels = Map::from_iter([("kubernetes.io/bootstrapping".to_owned(), json!("rbac-defaults"))]);
    if !label.is_empty() {
        labels.insert(format!("{GROUP}/{label}"), json!("true"));
    }
    json!({"annotations": {(super::AUTO_UPDATE): "true"}, "labels": labels})
}

fn group(name: &str) -> Value {
    json!({"apiGroup": GROUP, "kind": "Group", "name": name})
}

fn subject(text: &str) -> Value {
    if let Some(name) = text.strip_prefix('@') {
        return group(name);
    }
    match text.split_once('/') {
        Some((namespace, name)) => json!({"kind": "ServiceAccount", "name": name, "namespace": namespace}),
        None => json!({"apiGroup": GROUP, "kind": "User", "name": text}),
    }
}

fn binding(name: &'static str, role: &str, subjects: impl Iterator<Item = Value>) -> SystemObject {
    let mut content = json!({
        "metadata": metadata(""), "roleRef": {"apiGroup": GROUP, "kind": "ClusterRole", "name": role},
    });
    let subjects: Vec<Value> = subjects.collect();
    if !subjects.is_empty() {
        field::set(&mut content, &["subjects"], subjects);
    }

    SystemObject::new(GROUP, "clusterrolebindings", name, content)
}

fn role_binding(
    namespace: &'static str,
    name: &'static str,
    role: &str,
    subjects: impl Iterator<Item = Value>,
) -> SystemObject {
    let content = json!({
        "metadata": metadata(""), "roleRef": {"apiGroup": GROUP, "kind": "Role", "name": role},
        "subjects": subjects.collect::<Value>(),
    });
    SystemObject { namespace, ..SystemObject::new(GROUP, "rolebindings", name, content) }
}

/// Returns the roles and bindings that kubelets and kube-proxy need in order to join.
fn for_nodes() -> impl Iterator<Item = SystemObject> {
    let joining = JOINING_NODE_BINDINGS.iter().map(|(name, role)| binding(name, role, once(group(JOINING_NODES))));
    let proxy = binding("kubeadm:node-proxier", "system:node-proxier", once(subject("kube-system/kube-proxy")));
    let readers = CONFIG_READERS.into_iter().flat_map(|(name, (namespace, map), groups)| {
        let role = json!({"metadata": metadata(""), "rules": rules(&[named("get", "core", "configmaps", map)])});
        let role = SystemObject { namespace, ..SystemObject::new(GROUP, "roles", name, role) };
        [role, role_binding(namespace, name, name, groups.iter().copied().map(group))]
    });

    joining.chain([proxy]).chain(readers)
}

pub(super) fn all() -> Vec<SystemObject> {
    let aggregated = AGGREGATED.iter().map(|AggregatedRole { name, gathers, label, parts }| {
        let selector = json!({"matchLabels": {(format!("{GROUP}/{gathers}")): "true"}});
        let parts = parts.iter().flat_map(|part| ROLES.iter().filter(move |(name, _)| name == part));
        let rules: Value = parts.flat_map(|(_, rules)| *rules).map(Rule::to_json).collect();
        let aggregation = json!({"clusterRoleSelectors": [selector]});
        let content = json!({"metadata": metadata(label), "aggregationRule": aggregation, "rules": rules});
        SystemObject::new(GROUP, "clusterroles", name, content)
    });

    let roles = ROLES.iter().map(|(name, own)| {
        let label = match *name {
            // The label for `view` is enough, because the roles `edit` and `admin` aggregate the rules of `view`.
            METRICS_READER => "aggregate-to-view",
            _ => name.strip_prefix("system:").filter(|label| label.starts_with("aggregate-to-")).unwrap_or_default(),
        };
        SystemObject::new(GROUP, "clusterroles", name, json!({"metadata": metadata(label), "rules": rules(own)}))
    });

    let bindings =
        BINDINGS.iter().map(|(name, subjects)| binding(name, name, subjects.split_whitespace().map(subject)));
    let keys = KEY_BINDINGS.iter().map(|(name, role)| binding(name, role, once(group(name))));

    let names = "extension-apiserver-authentication";
    let reader = json!({"metadata": metadata(""), "rules": rules(&[named(READ, "core", "configmaps", names)])});
    let reader = SystemObject { namespace: "kube-system", ..SystemObject::new(GROUP, "roles", READER, reader) };

    aggregated.chain(roles).chain(bindings).chain(keys).chain([reader]).chain(for_nodes()).collect()
}

/// Returns the roles of Kubernetes' own controllers, which the file `kinds/controllers.roles` lists, and their
/// bindings.
pub(super) fn for_controllers() -> Vec<SystemObject> {
    let table = include_str!("../../../kinds/controllers.roles");
    let mut lines = table.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).peekable();
    let mut objects = Vec::new();

    while let Some(line) = lines.next() {
        let (role, subjects) = line.split_once(' ').unwrap_or((line, ""));
        let (namespace, name) = role.split_once('/').unwrap_or(("", role));
        let own: Vec<Rule> = from_fn(|| lines.next_if(|line| line.starts_with('\t'))).map(parse_rule).collect();
        let content = json!({"metadata": metadata(""), "rules": rules(&own)});
        let resource = if namespace.is_empty() { "clusterroles" } else { "roles" };
        objects.push(SystemObject { namespace, ..SystemObject::new(GROUP, resource, name, content) });

        let subjects = match (subjects, name.rsplit_once(':')) {
            ("", _) => continue,
            ("self", Some((_, account))) => format!("kube-system/{account}"),
            _ => subjects.to_owned(),
        };
        let subjects = subjects.split_whitespace().map(subject);
        objects.push(match namespace {
            "" => binding(name, name, subjects),
            _ => role_binding(namespace, name, name, subjects),
        });
    }

    let readers = ["system:kube-controller-manager", "system:kube-scheduler"].into_iter().map(subject);
    objects.push(role_binding("kube-system", "system::extension-apiserver-authentication-reader", READER, readers));
    objects
}

fn parse_rule(line: &'static str) -> Rule {
    let mut lists = line.split(';').map(str::trim);
    match std::array::from_fn::<_, 4, _>(|_| lists.next().unwrap_or_default()) {
        ["events", ..] => EVENTS,
        [verbs, groups, resources, names] => named(verbs, groups, resources, names),
    }
}
