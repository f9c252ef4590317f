//! Creates the first records of a new control plane, and the objects that every new cluster has.
//!
//! Each function here is idempotent, and can run again at any time and on any replica. Existing objects are left as
//! they are, except that `publish_ca` updates the ConfigMaps `kube-root-ca.crt`.

use std::time::Duration;

use quilt_api_types::tenants::PodSecurityLevel;
use quilt_objects::codec::record::put_back;
use quilt_objects::rules::system_objects::{self, addresses};
use quilt_proto::{ClusterId, Compare, Key, Op};
use quilt_raft::{Consistency, ProposeError, ReadError, Replica, View};
use quilt_values::timestamp::Timestamp;
use quilt_values::{field, well_known};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::access::authn::Digest;
use crate::access::authn::credential::{TenantRecord, admin_key_record, api_key_record};
use crate::access::authn::secret::fresh_id;
use crate::access::authn::token::internal;
use crate::access::limits::Settings;
use crate::http::problem::Refusal;
use crate::http::query::DryRun;
use crate::store::cidr::Ipv4Block;
use crate::store::commit::{WritePlan, plan_and_commit};
use crate::store::directory::{
    self, Cluster, LOAD_BALANCER_CIDR, NODE_CIDR_PREFIX, NODE_TIMEOUT_SECS, PLACEMENT_GRACE_SECS, POD_TOLERATION_SECS,
    restriction_key, stored_ids,
};
use crate::store::tenant_policy::{BUILT_IN_TENANT, enforcement_key};
use crate::store::{CONFIG_MAPS, NAMESPACES, SERVICE_ACCOUNTS, SERVICES, put, put_record, tenant_range};
use crate::write::kubeadm;

/// Namespaces every cluster has.
pub const NAMESPACE_NAMES: [&str; 4] = ["default", "kube-system", "kube-public", "kube-node-lease"];

#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    #[error("reading the existing objects")]
    Read(#[from] ReadError),
    #[error("writing the first objects: {0:?}")]
    Propose(ProposeError),
    /// Other writers kept changing the same objects.
    #[error("the first objects were not created before the deadline")]
    Deadline,
    #[error("pod CIDR '{0}' is not an IPv4 network with a prefix of 8 to 24")]
    PodCidr(String),
}

impl From<ProposeError> for BootstrapError {
    fn from(error: ProposeError) -> Self {
        Self::Propose(error)
    }
}

impl Refusal for BootstrapError {}

impl From<BootstrapError> for crate::http::problem::Problem {
    fn from(error: BootstrapError) -> Self {
        match error {
            BootstrapError::Read(error) => error.into(),
            BootstrapError::Propose(error) => error.into(),
            BootstrapError::Deadline => {
                Self::unavailable("the first objects were not created in time; send the request again")
            }
            BootstrapError::PodCidr(_) => Self::internal(&error.to_string()),
        }
    }
}

/// The settings with which a new control plane starts. The first API keys are given as digests, so only their creator
/// knows their plain text.
#[derive(Clone, Debug)]
pub struct ControlPlane {
    pub admin_key: Digest,
    /// An API key for tenant `default`.
    pub tenant_key: Option<Digest>,
    /// The address ranges of the built-in cluster, `default`. They are ignored if that cluster exists already.
    pub pod_cidr: String,
    pub service_cidr: String,
    /// The CA that signs the serving certificates.
    pub serving_ca_pem: String,
    /// The limits on users' requests.
    pub limits: Settings,
}

/// Creates tenant `default`, cluster `default` with its objects, and the first API keys.
///
/// # Errors
/// See [`BootstrapError`]. Another call continues where this one stopped.
pub async fn control_plane(replica: &Replica, first: &ControlPlane, deadline: Duration) -> Result<(), BootstrapError> {
    let block = Ipv4Block::parse(&first.pod_cidr);
    let fits = block.as_ref().is_ok_and(|block| (8..=NODE_CIDR_PREFIX).contains(&block.prefix()));
    if !fits {
        return Err(BootstrapError::PodCidr(first.pod_cidr.clone()));
    }

    let created_at = replica.wall_ms() / 1000;
    let id = ClusterId::built_in().0;
    let cluster = Cluster {
        id: id.clone(),
        tenant_id: BUILT_IN_TENANT.into(),
        name: id.clone(),
        pod_cidr: first.pod_cidr.clone(),
        node_cidr_prefix: NODE_CIDR_PREFIX,
        node_timeout_secs: NODE_TIMEOUT_SECS,
        placement_grace_secs: PLACEMENT_GRACE_SECS,
        pod_toleration_secs: Some(POD_TOLERATION_SECS),
        pod_security_floor: PodSecurityLevel::Privileged,
        service_cidr: first.service_cidr.clone(),
        load_balancer_cidr: LOAD_BALANCER_CIDR.into(),
        wireguard: false,
        expiry: None,
        created_at,
    };

    let until = Instant::now() + deadline;
    // If the cluster is already stored, use its record: a replica that has joined or was restored does not know the
    // address ranges with which the control plane was first started.
    let view = replica.read(Consistency::Linearizable, deadline).await?;
    let stored = directory::find(&view, &id)?;
    drop(view);
    let cluster = stored.map_or(cluster, |entry| entry.cluster);
    cluster_objects(replica, &cluster, &first.serving_ca_pem, deadline).await?;

    let tenant = json!(TenantRecord {
        id: BUILT_IN_TENANT.into(),
        name: BUILT_IN_TENANT.into(),
        created_at,
        ..TenantRecord::default()
    });

    // The request limits, and the records that turn on budgets and the restriction of node networks, are created only
    // together with the first tenant. So a control plane that predates them keeps working without them.
    let limits = Settings::key().map(|key| (key, json!(first.limits)));
    let switches = [restriction_key(), enforcement_key()].into_iter().flatten();
    let settings = limits.into_iter().chain(switches.map(|key| (key, json!({})))).collect();

    let tenant_key = first.tenant_key.as_ref().map(|digest| {
        (tenant_range("credentials", "", digest.as_str()), api_key_record(BUILT_IN_TENANT, &fresh_id(), created_at))
    });
    let records = [
        (tenant_range("tenants", "", BUILT_IN_TENANT), tenant),
        (tenant_range("tenantnames", "", BUILT_IN_TENANT), json!({"tenant_id": BUILT_IN_TENANT})),
        (tenant_range("clusters", "", &id), json!(cluster)),
        (tenant_range("clusternames", BUILT_IN_TENANT, &id), json!({"cluster_id": id})),
        (tenant_range("credentials", "", first.admin_key.as_str()), admin_key_record(&fresh_id(), created_at)),
    ];

    let mut wanted: Vec<WantedObject> = records
        .into_iter()
        .chain(tenant_key)
        .filter_map(|(key, record)| {
            key.map(|key| WantedObject { op: put_record(&key, &record), key, records: Vec::new() })
        })
        .collect();
    if let Some(tenant) = wanted.first_mut() {
        tenant.records = settings;
    }

    create_missing(replica, &wanted, until).await
}

/// Creates the objects that every new cluster has.
///
/// # Errors
/// See [`BootstrapError`]. Another call continues where this one stopped.
pub async fn cluster_objects(
    replica: &Replica,
    cluster: &Cluster,
    serving_ca_pem: &str,
    deadline: Duration,
) -> Result<(), BootstrapError> {
    let now = Timestamp(replica.wall_ms()).rfc3339();
    let mut wanted = Vec::new();
    let mut want = |key: Option<Key>, value: &Value, records: Vec<(Key, Value)>| {
        if let Some(key) = key {
            let op = put(&key, value);
            wanted.push(WantedObject { key, op, records });
        }
    };
    let metadata = |name: &str, namespace: Option<&str>| {
        let mut metadata = json!({"name": name, "uid": fresh_id(), "creationTimestamp": now});
        if let Some(namespace) = namespace {
            metadata["namespace"] = json!(namespace);
        }
        metadata
    };

    for namespace in NAMESPACE_NAMES {
        let mut labelled = metadata(namespace, None);
        labelled["labels"] = json!({"kubernetes.io/metadata.name": namespace});
        let object =
            json!({"metadata": labelled, "spec": {"finalizers": ["kubernetes"]}, "status": {"phase": "Active"}});
        want(NAMESPACES.key(&cluster.id, "", namespace), &object, Vec::new());

        let account = system_objects::service_account(&metadata(system_objects::SERVICE_ACCOUNT, Some(namespace)));
        want(SERVICE_ACCOUNTS.key(&cluster.id, namespace, system_objects::SERVICE_ACCOUNT), &account, Vec::new());

        if !serving_ca_pem.is_empty() {
            let map = system_objects::root_ca(
                &metadata(system_objects::ROOT_CA, Some(namespace)),
                &json!({"ca.crt": serving_ca_pem}),
            );
            want(CONFIG_MAPS.key(&cluster.id, namespace, system_objects::ROOT_CA), &map, Vec::new());
        }
    }

    for ((namespace, name), data) in kubeadm::initial(cluster, serving_ca_pem) {
        let map = json!({"metadata": metadata(name, Some(namespace)), "data": data});
        want(CONFIG_MAPS.key(&cluster.id, namespace, name), &map, Vec::new());
    }

    // The Service `kubernetes`, and the records that reserve its address.
    if let Some(address) = system_objects::api_address(&cluster.service_cidr) {
        let (namespace, name) = well_known::API_SERVICE;
        let key = |(group, resource): (&str, &str), name: &str| Key::new(&cluster.id, group, resource, "", name).ok();
        let range = addresses::default_range(&metadata(addresses::DEFAULT_RANGE, None), &cluster.service_cidr);
        want(key(addresses::SERVICE_CIDRS, addresses::DEFAULT_RANGE), &range, Vec::new());
        let ip = address.to_string();
        let held = addresses::ip_address(&metadata(&ip, None), &metadata(name, Some(namespace)));
        want(key(addresses::IP_ADDRESSES, &ip), &held, Vec::new());

        let service = system_objects::api_service(metadata(name, Some(namespace)), address);
        let taken = internal(&cluster.id, "serviceips", &address.to_string())
            .map(|key| (key, json!({"namespace": namespace, "name": name})));
        want(SERVICES.key(&cluster.id, namespace, name), &service, taken.into_iter().collect());
    }

    for object in system_objects::cluster_objects() {
        let key = Key::new(&cluster.id, object.group, object.resource, object.namespace, object.name).ok();
        want(key, &object.create(&metadata(object.name, Some(object.namespace))), Vec::new());
    }

    // The objects that list the addresses of the API.
    let view = replica.read(Consistency::Linearizable, deadline).await?;
    for (resource, name, mut object) in crate::store::api_addresses::initial_objects(&view)? {
        let labels = object["metadata"]["labels"].take();
        object["metadata"] = metadata(&name, Some("default"));
        object["metadata"]["labels"] = labels;
        want(resource.key(&cluster.id, "default", &name), &object, Vec::new());
    }

    create_missing(replica, &wanted, Instant::now() + deadline).await
}

/// Puts the CAs of the serving certificates into the ConfigMap `kube-root-ca.crt` of every namespace that has one.
///
/// # Errors
/// See [`BootstrapError`]. Another call continues where this one stopped.
pub async fn publish_ca(replica: &Replica, serving_ca_pem: &str, deadline: Duration) -> Result<(), BootstrapError> {
    let view = replica.read(Consistency::Linearizable, deadline).await?;
    let ids = stored_ids(&view)?;

    let mut result = Ok(());
    for id in ids {
        let view = replica.read(Consistency::Stale, deadline).await?;
        let mut namespaces = Vec::new();
        NAMESPACES.each(&view, &id, |namespace| namespaces.push(namespace.name().to_owned()))?;
        // `kube-system` comes first, because new namespaces copy the CA from it.
        namespaces.sort_by_key(|name| name != "kube-system");

        for namespace in namespaces {
            let plan = |view: &View| plan_ca(view, &id, &namespace, serving_ca_pem);
            let until = Instant::now() + deadline;
            match plan_and_commit(replica, until, DryRun::Off, plan, || BootstrapError::Deadline).await {
                // Go on, and return the error at the end: a tenant that has used up its storage budget must not keep
                // the other tenants from getting the CA.
                Err(error @ BootstrapError::Propose(ProposeError::OverBudget(_))) => result = Err(error),
                Err(error) => return Err(error),
                Ok(_) => {}
            }
        }
    }
    result
}

fn plan_ca(view: &View, cluster: &str, namespace: &str, pem: &str) -> Result<WritePlan<()>, BootstrapError> {
    let Some(mut map) = CONFIG_MAPS.get(view, cluster, namespace, system_objects::ROOT_CA)? else {
        return Ok(WritePlan::Unchanged(()));
    };
    if map.text(&["data", "ca.crt"]) == pem {
        return Ok(WritePlan::Unchanged(()));
    }

    field::set(&mut map.value, &["data", "ca.crt"], pem);
    Ok(WritePlan::commit(vec![Compare::at(&map.key, map.revision)], vec![put_back(&map).into()], ()))
}

/// An object that has to exist, and the records that are created together with it.
struct WantedObject {
    key: Key,
    op: Op,
    records: Vec<(Key, Value)>,
}

/// Creates those objects of `wanted` that do not exist yet, in one transaction.
async fn create_missing(replica: &Replica, wanted: &[WantedObject], until: Instant) -> Result<(), BootstrapError> {
    let plan = |view: &View| plan_missing(view, wanted);
    plan_and_commit(replica, until, DryRun::Off, plan, || BootstrapError::Deadline).await.map(drop)
}

fn plan_missing(view: &View, wanted: &[WantedObject]) -> Result<WritePlan<()>, BootstrapError> {
    let mut compares = Vec::new();
    let mut ops = Vec::new();

    for WantedObject { key, op, records } in wanted {
        if view.get(key)?.is_some() {
            continue;
        }

        compares.push(Compare::absent(key));
        ops.push(op.clone());
        for (key, record) in records {
            if view.get(key)?.is_none() {
                compares.push(Compare::absent(key));
                ops.push(put_record(key, record));
            }
        }
    }

    Ok(if ops.is_empty() { WritePlan::Unchanged(()) } else { WritePlan::commit(compares, ops, ()) })
}
