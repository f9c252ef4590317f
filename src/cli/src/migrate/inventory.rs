//! [`Inventory`]: all objects of a cluster, and [`Object`], one of them.

use std::collections::BTreeMap;
use std::fmt;

use quilt_host::add_ons::BuiltIn;
use quilt_host::exit::Failure;
use quilt_objects::kinds::registry::registry;
use quilt_objects::kinds::split_api_version;
use quilt_values::{field, manifest, well_known};
use serde_json::{Value, json};

pub(super) const CLAIM: &str = "PersistentVolumeClaim";
pub(super) const CRD: &str = "CustomResourceDefinition.apiextensions.k8s.io";
pub(super) const STORAGE_CLASS: &str = "StorageClass.storage.k8s.io";
pub(super) const DEPLOYMENT: &str = "Deployment.apps";
pub(super) const STATEFUL_SET: &str = "StatefulSet.apps";
pub(super) const DAEMON_SET: &str = "DaemonSet.apps";
pub(super) const REPLICA_SET: &str = "ReplicaSet.apps";
pub(super) const CRON_JOB: &str = "CronJob.batch";
pub(super) const JOB: &str = "Job.batch";

/// The manifests that k3s writes into its directory at each start, without their extension.
pub(super) const K3S_MANIFESTS: &str = "ccm coredns gateway-api-crd local-storage rolebindings runtimes traefik \
    aggregated-metrics-reader auth-delegator auth-reader metrics-apiservice metrics-server-deployment \
    metrics-server-service resource-reader";

#[derive(Clone, Debug)]
pub(super) struct Object {
    /// The kind with its group, such as `Deployment.apps`.
    kind: String,
    pub(super) value: Value,
}

/// Returns the kind with its group, of an object or of a reference to one.
fn qualify_kind(typed: &Value) -> String {
    let kind = field::text_or_empty(typed, &["kind"]);
    match split_api_version(field::text_or_empty(typed, &["apiVersion"])) {
        ("", _) => kind.to_owned(),
        (group, _) => format!("{kind}.{group}"),
    }
}

impl Object {
    pub(super) fn new(value: Value) -> Self {
        Self { kind: qualify_kind(&value), value }
    }

    pub(super) fn kind(&self) -> &str {
        &self.kind
    }

    pub(super) fn group_and_version(&self) -> (&str, &str) {
        split_api_version(self.text(&["apiVersion"]))
    }

    /// The text at `path`, empty if absent.
    pub(super) fn text(&self, path: &[&str]) -> &str {
        field::text_or_empty(&self.value, path)
    }

    pub(super) fn items(&self, path: &[&str]) -> &[Value] {
        field::items(&self.value, path)
    }

    pub(super) fn name(&self) -> &str {
        self.text(&["metadata", "name"])
    }

    pub(super) fn namespace(&self) -> &str {
        self.text(&["metadata", "namespace"])
    }

    pub(super) fn annotation(&self, key: &str) -> Option<&str> {
        field::text(&self.value, &["metadata", "annotations", key])
    }

    pub(super) fn label(&self, key: &str) -> Option<&str> {
        field::text(&self.value, &["metadata", "labels", key])
    }

    pub(super) fn owners(&self) -> &[Value] {
        self.items(&["metadata", "ownerReferences"])
    }

    /// The namespace of the Helm release to which the object belongs.
    pub(super) fn release_namespace(&self) -> Option<&str> {
        self.annotation("meta.helm.sh/release-namespace")
    }

    /// The Pod itself, or the template of a workload's Pods. `Null` for other kinds.
    pub(super) fn pod(&self) -> &Value {
        let path: &[&str] = match self.kind() {
            "Pod" => &[],
            DEPLOYMENT | STATEFUL_SET | DAEMON_SET | REPLICA_SET | JOB | "ReplicationController" => {
                &["spec", "template"]
            }
            CRON_JOB => &["spec", "jobTemplate", "spec", "template"],
            _ => return &Value::Null,
        };
        field::at(&self.value, path)
    }

    /// The names of the claims that [`Object::pod`] mounts.
    pub(super) fn claims(&self) -> impl Iterator<Item = &str> {
        let volumes = field::items(self.pod(), &["spec", "volumes"]);
        volumes.iter().filter_map(|volume| field::text(volume, &["persistentVolumeClaim", "claimName"]))
    }

    pub(super) fn is_live_pod(&self) -> bool {
        self.kind == "Pod" && !["Succeeded", "Failed"].contains(&self.text(&["status", "phase"]))
    }

    /// Whether the object is a Pod that ends when a move stops its workload.
    pub(super) fn is_stoppable_pod(&self) -> bool {
        let is_workload = |owner: &Value| {
            [REPLICA_SET, STATEFUL_SET, DAEMON_SET, "ReplicationController"].contains(&qualify_kind(owner).as_str())
        };
        self.is_live_pod() && self.owners().iter().any(is_workload)
    }

    /// Whether k3s or Kubernetes has created the object for itself.
    pub(super) fn is_system(&self) -> bool {
        let source = self.annotation("objectset.rio.cattle.io/owner-name").unwrap_or_default();
        let source_kind = self.annotation("objectset.rio.cattle.io/owner-gvk").unwrap_or_default();
        let is_packaged = K3S_MANIFESTS.split(' ').any(|name| name == source)
            && matches!(self.namespace(), "" | "kube-system")
            && self.kind != "HelmChartConfig.helm.cattle.io";
        let is_generated = source_kind.ends_with("Kind=HelmChart") || source_kind.ends_with("Kind=Service");
        let is_traefik = self.release_namespace() == Some("kube-system")
            && matches!(
                self.annotation("meta.helm.sh/release-name"),
                Some("traefik" | "traefik-crd" | "gateway-api-crd")
            );
        let has_system_name = self.namespace().is_empty()
            && self.kind != "Node"
            && (["system:", "system-", "k3s-"].iter().any(|start| self.name().starts_with(start))
                || self.name().ends_with(".cattle.io"));

        is_packaged
            || is_generated
            || is_traefik
            || has_system_name
            || self.group_and_version().0 == "k3s.cattle.io"
            || self.label("kubernetes.io/bootstrapping").is_some()
            || self.annotation("apf.kubernetes.io/autoupdate-spec").is_some()
    }
}

/// Such as `deployment.apps/web in shop`.
impl fmt::Display for Object {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.kind.to_ascii_lowercase(), self.name())?;
        match self.namespace() {
            "" => Ok(()),
            namespace => write!(formatter, " in {namespace}"),
        }
    }
}

#[derive(Debug)]
pub(super) struct Unread {
    pub(super) what: String,
    pub(super) why: String,
}

#[derive(Debug, Default)]
pub(super) struct Inventory {
    /// By kind, and then by namespace and name.
    kinds: BTreeMap<String, BTreeMap<(String, String), Object>>,
    pub(super) unread: Vec<Unread>,
}

impl Extend<Object> for Inventory {
    fn extend<T: IntoIterator<Item = Object>>(&mut self, objects: T) {
        for object in objects {
            let key = (object.namespace().to_owned(), object.name().to_owned());
            self.kinds.entry(object.kind.clone()).or_default().insert(key, object);
        }
    }
}

impl Inventory {
    /// What a cluster has after its setup with the add-on `traefik`, as far as the checks look.
    pub(super) fn assume_new() -> anyhow::Result<Self> {
        let add_on = BuiltIn::Traefik;
        let mut values = Vec::new();
        for document in manifest::read(&add_on.render(|_| false)?)? {
            let mut value = document.parsed.value;
            field::set(&mut value, &["metadata", "labels", well_known::APPLICATION], add_on.application());
            values.push(value);
        }
        values.push(
            json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "local-path"}}),
        );

        let mut inventory = Self::default();
        inventory.extend(values.into_iter().map(Object::new));
        Ok(inventory)
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Object> {
        self.kinds.values().flat_map(BTreeMap::values)
    }

    pub(super) fn of_kind(&self, kind: &str) -> impl Iterator<Item = &Object> + use<'_> {
        self.kinds.get(kind).into_iter().flat_map(BTreeMap::values)
    }

    pub(super) fn get(&self, kind: &str, namespace: &str, name: &str) -> Option<&Object> {
        self.kinds.get(kind)?.get(&(namespace.to_owned(), name.to_owned()))
    }

    /// Returns the object that has the same kind, namespace and name as one of another cluster.
    pub(super) fn find_twin(&self, object: &Object) -> Option<&Object> {
        self.get(object.kind(), object.namespace(), object.name())
    }

    /// Returns the object that one of the owner references of `dependent` names.
    pub(super) fn find_owner(&self, dependent: &Object, reference: &Value) -> Option<&Object> {
        let kind = qualify_kind(reference);
        let name = field::text_or_empty(reference, &["name"]);
        self.get(&kind, dependent.namespace(), name).or_else(|| self.get(&kind, "", name))
    }

    /// Returns the volume to which a claim is bound.
    pub(super) fn find_volume(&self, claim: &Object) -> Option<&Object> {
        self.get("PersistentVolume", "", claim.text(&["spec", "volumeName"]))
    }

    /// Returns the CRD that serves the object's kind in its version.
    pub(super) fn find_crd(&self, object: &Object) -> Option<&Object> {
        let (group, version) = object.group_and_version();
        self.of_kind(CRD).find(|crd| {
            crd.text(&["spec", "group"]) == group
                && crd.text(&["spec", "names", "kind"]) == object.text(&["kind"])
                && crd.items(&["spec", "versions"]).iter().any(|it| it["name"] == version && it["served"] == true)
        })
    }

    /// Whether a cluster of quiltd with these objects serves the object's kind in its version.
    pub(super) fn serves(&self, object: &Object) -> bool {
        let (group, version) = object.group_and_version();
        let api_service = self.get("APIService.apiregistration.k8s.io", "", &format!("{version}.{group}"));

        registry().kind(group, version, object.text(&["kind"])).is_some()
            || self.find_crd(object).is_some()
            || api_service.is_some_and(|it| !it.text(&["spec", "service", "name"]).is_empty())
    }

    pub(super) fn require_namespace(&self, name: &str) -> Result<&Object, Failure> {
        self.get("Namespace", "", name)
            .ok_or_else(|| Failure::NotFound(format!("the old cluster shows no namespace '{name}'")))
    }
}

#[cfg(test)]
impl Inventory {
    /// Reads a list of objects for a test. An object's `is` stands for its API version, kind, namespace and name, as
    /// in `apps/v1 Deployment shop/web`.
    pub(super) fn from_short(list: &Value) -> Self {
        let expand = |short: &Value| {
            let mut value = short.clone();
            let is = field::remove(&mut value, &["is"]).expect("an object has `is`");
            let words: Vec<&str> = is.as_str().expect("text").split(' ').collect();
            let (namespace, name) = words[2].split_once('/').unwrap_or(("", words[2]));
            field::set(&mut value, &["apiVersion"], words[0]);
            field::set(&mut value, &["kind"], words[1]);
            field::set(&mut value, &["metadata", "namespace"], namespace);
            field::set(&mut value, &["metadata", "name"], name);
            Object::new(value)
        };

        let mut inventory = Self::default();
        inventory.extend(field::items(list, &[]).iter().map(expand));
        inventory
    }

    pub(super) fn from_yaml(text: &str) -> Self {
        Self::from_short(&quilt_values::document::yaml(text.as_bytes()).expect("YAML").value)
    }
}
