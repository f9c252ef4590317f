//! Objects that every cluster has. They are created with the cluster or namespace, and again if they are deleted.
//!
//! One control plane serves many virtual Kubernetes clusters. The *built-in cluster* is the one that exists from the
//! start.

pub mod addresses;
mod roles;
pub mod served;

use std::net::Ipv4Addr;
use std::sync::LazyLock;

use memchr::memmem::Finder;
use quilt_values::field;
use quilt_values::well_known::{DEFAULT_CLASS, LOCAL_VOLUMES};
use serde_json::{Value, json};

/// Port of the API on the control-plane replicas.
pub const API_PORT: u16 = 6443;

/// Namespaces that the control plane needs: they cannot be deleted.
pub const SYSTEM_NAMESPACES: [&str; 3] = ["default", "kube-system", "kube-public"];
/// Name of the service account that every namespace has, for Pods that name no other.
pub const SERVICE_ACCOUNT: &str = "default";
/// Name of the ConfigMap with the CA of the API's certificates. Every namespace has it, for its Pods.
pub const ROOT_CA: &str = "kube-root-ca.crt";
/// The issuer of service-account tokens in the built-in cluster, and an audience of the API in every cluster.
pub const API_ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

/// Namespace and name of the ConfigMap from which a new node learns the address and the CA of the API.
pub const CLUSTER_INFO: (&str, &str) = ("kube-public", "cluster-info");
pub const KUBEADM_CONFIG: (&str, &str) = ("kube-system", "kubeadm-config");
pub const KUBELET_CONFIG: (&str, &str) = ("kube-system", "kubelet-config");
/// The ConfigMap from which the servers of APIServices learn which CAs and clients to trust.
pub const EXTENSION_AUTHENTICATION: (&str, &str) = ("kube-system", "extension-apiserver-authentication");
/// The ConfigMaps that `kubeadm join` reads.
pub const JOIN_CONFIG_MAPS: [(&str, &str); 3] = [CLUSTER_INFO, KUBEADM_CONFIG, KUBELET_CONFIG];
/// The group of bootstrap tokens with which kubelets join. `kubeadm token create` gives it by default.
pub const JOINING_NODES: &str = "system:bootstrappers:kubeadm:default-node-token";

/// The address of the API's Service: the first of the cluster's range. `None` if `service_cidr` is not valid.
#[must_use]
pub fn api_address(service_cidr: &str) -> Option<Ipv4Addr> {
    let (address, prefix) = service_cidr.split_once('/')?;
    let address = u32::from(address.parse::<Ipv4Addr>().ok()?);
    let host_bits = 32_u32.checked_sub(prefix.parse().ok()?)?;
    let mask = u32::MAX.checked_shl(host_bits).unwrap_or(0);
    Some(Ipv4Addr::from((address & mask).saturating_add(1)))
}

/// The address of the cluster's DNS: the tenth of the range, as with kubeadm. `None` if `service_cidr` is not valid.
#[must_use]
pub fn dns_address(service_cidr: &str) -> Option<Ipv4Addr> {
    api_address(service_cidr).map(|first| Ipv4Addr::from(u32::from(first).saturating_add(9)))
}

#[must_use]
pub fn service_account(metadata: &Value) -> Value {
    json!({ "metadata": metadata })
}

#[must_use]
pub fn root_ca(metadata: &Value, data: &Value) -> Value {
    json!({ "metadata": metadata, "data": data })
}

#[must_use]
pub fn api_service(mut metadata: Value, address: Ipv4Addr) -> Value {
    field::set(&mut metadata, &["labels"], json!({"component": "apiserver", "provider": "kubernetes"}));
    let address = address.to_string();
    json!({
        "metadata": metadata,
        "spec": {
            "type": "ClusterIP", "clusterIP": address, "clusterIPs": [address], "ipFamilies": ["IPv4"],
            "ipFamilyPolicy": "SingleStack", "internalTrafficPolicy": "Cluster", "sessionAffinity": "None",
            "ports": [{"name": "https", "protocol": "TCP", "port": 443, "targetPort": API_PORT}],
        },
        "status": {"loadBalancer": {}},
    })
}

/// The namespace whose reconciliation creates the [`cluster_objects`] that are missing.
pub const CLUSTER_OBJECTS_NAMESPACE: &str = "kube-system";

/// The annotation of default roles and bindings. Unless its value is `false`, the control plane adds the default rules,
/// subjects and labels that the stored role or binding lacks.
const AUTO_UPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";

/// The system priority classes and their values.
pub const PRIORITY_CLASSES: [(&str, i64); 2] =
    [("system-cluster-critical", 2_000_000_000), ("system-node-critical", 2_000_001_000)];

/// The storage class of volumes in directories of nodes, with the name that k3s gives it.
const STORAGE_CLASS: &str = "local-path";

/// An object that every cluster has.
#[derive(Debug)]
pub struct SystemObject {
    pub group: &'static str,
    pub resource: &'static str,
    /// Empty for cluster-scoped kinds.
    pub namespace: &'static str,
    pub name: &'static str,
    /// Everything except the name, the namespace, the uid and the time of creation.
    pub content: Value,
    /// Fragments of JSON that a stored role or binding contains if nothing is missing in it.
    marks: Vec<Finder<'static>>,
}

static OBJECTS: LazyLock<Vec<SystemObject>> = LazyLock::new(|| {
    let classes = PRIORITY_CLASSES.iter().map(|(name, value)| {
        let content = json!({
            "metadata": {"generation": 1}, "value": value, "preemptionPolicy": "PreemptLowerPriority",
            "description": "For Pods that the cluster needs in order to work.",
        });
        SystemObject::new("scheduling.k8s.io", "priorityclasses", name, content)
    });

    let volumes = json!({
        "metadata": {"annotations": {(DEFAULT_CLASS): "true"}}, "provisioner": LOCAL_VOLUMES,
        "reclaimPolicy": "Delete", "volumeBindingMode": "WaitForFirstConsumer",
    });
    let volumes = SystemObject::new("storage.k8s.io", "storageclasses", STORAGE_CLASS, volumes);

    let for_controllers = roles::for_controllers();
    roles::all().into_iter().chain(classes).chain([volumes]).chain(for_controllers).chain(served::all()).collect()
});

/// Returns the objects of every cluster: roles, their bindings, priority classes, the storage class, APIServices and
/// the objects of flow control.
#[must_use]
pub fn cluster_objects() -> &'static [SystemObject] {
    &OBJECTS
}

/// Whether this is one of the [`cluster_objects`].
#[must_use]
pub fn is_cluster_object(group: &str, resource: &str, name: &str) -> bool {
    OBJECTS.iter().any(|own| own.name == name && own.resource == resource && own.group == group)
}

impl SystemObject {
    fn new(group: &'static str, resource: &'static str, name: &'static str, content: Value) -> Self {
        let fields = |value: Option<&Value>, except: &[&str]| {
            let fields = value.and_then(Value::as_object).into_iter().flatten();
            let fields = fields.filter(|(field, _)| !except.contains(&field.as_str()));
            fields.map(|(field, value)| format!("\"{field}\":{value}")).collect::<Vec<_>>()
        };

        // The rules of an aggregated role come from other roles, so they are left out of `marks`.
        let except: &[&str] =
            if content.get("aggregationRule").is_some() { &["metadata", "rules"] } else { &["metadata"] };
        let marks = match group {
            roles::GROUP => {
                [fields(field::get(&content, &["metadata", "labels"]), &[]), fields(Some(&content), except)]
            }
            _ => [Vec::new(), Vec::new()],
        };

        let marks = marks.iter().flatten().map(|mark| Finder::new(mark).into_owned()).collect();
        Self { group, resource, namespace: "", name, content, marks }
    }

    /// Returns the object as it is created. `own` is the new object's metadata: its name, uid, time of creation and,
    /// for a namespaced kind, its namespace.
    #[must_use]
    pub fn create(&self, own: &Value) -> Value {
        identify(self.content.clone(), own, self.namespace)
    }

    /// Whether nothing is missing in the stored object, judged by a search for substrings. A new Raft leader checks the
    /// default roles of all clusters, and parsing them would take too long.
    #[must_use]
    pub fn is_intact(&self, stored: &[u8]) -> bool {
        self.marks.iter().all(|mark| mark.find(stored).is_some())
    }

    /// Adds the missing parts to a stored role or binding, as Kubernetes does at each start.
    ///
    /// The additions of users stay. Returns false if there is nothing to add, or if the annotation `AUTO_UPDATE` is
    /// `false`.
    #[must_use]
    pub fn repair(&self, stored: &mut Value) -> bool {
        if self.group != roles::GROUP || field::text(stored, &["metadata", "annotations", AUTO_UPDATE]) == Some("false")
        {
            return false;
        }

        let before = stored.clone();
        for part in ["labels", "annotations"] {
            for (key, value) in field::map(&self.content, &["metadata", part]).into_iter().flatten() {
                field::set(stored, &["metadata", part, key], value.clone());
            }
        }

        // Do not add rules to an aggregated role, because a controller maintains them.
        let is_aggregated = self.content.get("aggregationRule").is_some();
        let lists = [&["aggregationRule", "clusterRoleSelectors"][..], &["subjects"], &["rules"]];
        for path in lists.into_iter().filter(|path| !(is_aggregated && path.contains(&"rules"))) {
            for wanted in field::items(&self.content, path) {
                if !field::items(stored, path).iter().any(|own| own == wanted || covers(own, wanted)) {
                    field::push(stored, path, wanted.clone());
                }
            }
        }

        *stored != before
    }

    /// Whether the stored binding binds another role. A binding cannot change its role, so it has to be replaced.
    #[must_use]
    pub fn binds_another_role(&self, stored: &Value) -> bool {
        let is_protected = field::text(stored, &["metadata", "annotations", AUTO_UPDATE]) == Some("false");
        !is_protected && field::get(&self.content, &["roleRef"]) != field::get(stored, &["roleRef"])
    }
}

/// Whether a built-in binding gives this service account the role of one of Kubernetes' controllers.
#[must_use]
pub fn is_controller_account(namespace: &str, name: &str) -> bool {
    let is_bound = |own: &SystemObject| {
        own.resource == "clusterrolebindings" && own.name.strip_prefix("system:controller:") == Some(name)
    };
    namespace == "kube-system" && cluster_objects().iter().any(is_bound)
}

/// Copies the name, uid and time of creation from the metadata `own` to a new object, and also the namespace unless
/// `namespace` is empty. The object's conditions get the time of creation.
fn identify(mut object: Value, own: &Value, namespace: &str) -> Value {
    for field in ["name", "uid", "creationTimestamp"] {
        field::set_or_remove(&mut object, &["metadata", field], own.get(field).cloned());
    }
    if !namespace.is_empty() {
        field::set_or_remove(&mut object, &["metadata", "namespace"], own.get("namespace").cloned());
    }

    for condition in field::items_mut(&mut object, &["status", "conditions"]) {
        field::set_or_remove(condition, &["lastTransitionTime"], own.get("creationTimestamp").cloned());
    }
    object
}

/// Whether one rule of a role grants all that `wanted` grants.
fn covers(rule: &Value, wanted: &Value) -> bool {
    let has = |field: &str| {
        let own = field::items(rule, &[field]);
        let wanted = field::items(wanted, &[field]);
        own.iter().any(|item| item == "*") || wanted.iter().all(|item| own.contains(item))
    };

    let names = |rule: &Value| field::items(rule, &["resourceNames"]).len();
    let all_names = names(rule) == 0 || names(wanted) > 0 && has("resourceNames");
    field::get(rule, &["verbs"]).is_some()
        && ["verbs", "apiGroups", "resources", "nonResourceURLs"].into_iter().all(has)
        && all_names
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::registry::registry;

    fn object(resource: &str, name: &str) -> &'static SystemObject {
        let found = cluster_objects().iter().find(|object| object.resource == resource && object.name == name);
        found.expect("in the table")
    }

    /// The objects of every cluster are valid, and recognised in the form in which they are stored.
    #[test]
    fn cluster_objects_are_valid() {
        for own in cluster_objects() {
            let SystemObject { group, resource, namespace, name, .. } = own;
            assert!(is_cluster_object(group, resource, name), "{resource} {name}");
            assert!(!is_cluster_object(group, resource, "other"));

            let kind = registry().stored(group, resource).expect("a kind");
            let mut content = own.content.clone();
            field::set(&mut content, &["metadata", "name"], *name);
            if kind.is_namespaced() {
                field::set(&mut content, &["metadata", "namespace"], *namespace);
            }
            let mut stored = content.clone();

            crate::rules::hooks::complete(kind, &mut content);
            assert_eq!(content, stored, "{resource} {name} has all defaults");
            assert_eq!(crate::rules::validate::create(kind, &content), [], "{resource} {name}");
            assert!(own.is_intact(&quilt_values::canonical::encode(&stored).bytes), "{resource} {name}");
            assert!(!own.repair(&mut stored), "{resource} {name}");
        }
    }

    /// The role of each binding exists, and no list in a rule, such as its verbs, has a duplicate.
    #[test]
    fn bindings_have_roles() {
        for own in cluster_objects().iter().filter(|own| own.resource == "clusterrolebindings") {
            object("clusterroles", field::text_or_empty(&own.content, &["roleRef", "name"]));
        }

        for rule in cluster_objects().iter().flat_map(|own| field::items(&own.content, &["rules"])) {
            for list in rule.as_object().into_iter().flat_map(|rule| rule.values()).filter_map(Value::as_array) {
                assert!(list.iter().enumerate().all(|(at, word)| !list[..at].contains(word)), "{rule}");
            }
        }
    }

    /// A stored role that lacks default rules gets them. The rules that users have added to the role stay.
    #[test]
    fn roles_are_repaired() {
        let view = object("clusterroles", "system:aggregate-to-view");
        let mut stored = json!({"metadata": {"labels": {"own": "x"}}, "rules": [{"verbs": ["get"], "apiGroups": ["a"], "resources": ["b"]}]});
        assert!(!view.is_intact(&quilt_values::canonical::encode(&stored).bytes));
        assert!(view.repair(&mut stored));
        assert_eq!(stored["metadata"]["labels"]["rbac.authorization.k8s.io/aggregate-to-view"], "true");
        assert_eq!(stored["metadata"]["labels"]["own"], "x");
        assert_eq!(field::items(&stored, &["rules"]).len(), field::items(&view.content, &["rules"]).len() + 1);
        assert!(!view.repair(&mut stored), "nothing is missing any more");

        let mut protected = json!({"metadata": {"annotations": {(AUTO_UPDATE): "false"}}, "rules": []});
        assert!(!view.repair(&mut protected));

        let mut all = json!({"rules": [{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]}]});
        assert!(view.repair(&mut all), "its labels are missing");
        assert_eq!(field::items(&all, &["rules"]).len(), 1, "one rule covers the others");

        let binding = object("clusterrolebindings", "system:discovery");
        let mut stored = binding.content.clone();
        assert!(!binding.binds_another_role(&stored));

        stored["subjects"] = json!([]);
        assert!(binding.repair(&mut stored));
        assert_eq!(stored["subjects"], binding.content["subjects"]);

        stored["roleRef"]["name"] = json!("view");
        assert!(binding.binds_another_role(&stored));
    }

    /// The first address of a range, also if the CIDR is written with another address of the range.
    #[test]
    fn first_addresses() {
        let text = |cidr: &str| api_address(cidr).map(|address| address.to_string());
        assert_eq!(text("10.96.0.0/12").as_deref(), Some("10.96.0.1"));
        assert_eq!(text("10.96.7.9/24").as_deref(), Some("10.96.7.1"));
        assert_eq!(text("10.0.0.0/0").as_deref(), Some("0.0.0.1"));
        for nonsense in ["", "10.96.0.0", "10.96.0.0/33", "fd00::/64", "10.96.0.0/x"] {
            assert_eq!(text(nonsense), None, "{nonsense}");
        }
    }
}
