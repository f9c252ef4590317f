//! `/api/clusters` and `/api/clusters/{c}`: creates, lists and shows the clusters of a tenant, and lets an operator
//! change their settings. A cluster exists once it has a record in the *directory*, the list of all clusters.

use quilt_api_types::clusters::{self, CLUSTER_TTL_SECS_MAX, ClusterSettings, Clusters, NewCluster};
use quilt_api_types::tenants::PodSecurityLevel;
use quilt_kube_api::access::authn::secret::fresh_id;
use quilt_kube_api::http::problem::{Code, Problem};
use quilt_kube_api::store::cidr::Ipv4Block;
use quilt_kube_api::store::commit::WritePlan;
use quilt_kube_api::store::directory::{
    self, Cluster, Expiry, LOAD_BALANCER_CIDR, NODE_CIDR_PREFIX, NODE_TIMEOUT_SECS, PLACEMENT_GRACE_SECS,
    POD_TOLERATION_SECS,
};
use quilt_kube_api::store::{NODES, put_record, record, tenant_range};
use quilt_kube_api::write::bootstrap;
use quilt_proto::Compare;
use quilt_raft::{Feature, View};
use serde_json::{Map, Value, json};

use super::admin::policies;
use super::deletion::sweep;
use super::service_ranges;
use crate::request::call::Call;
use crate::request::fields::{self, check_length, in_range};
use crate::request::lookup::list_clusters;
use crate::request::peering;
use crate::response::refuse::{self, clip};
use crate::response::reply::Reply;

const OTHER_NAME: &str = "choose another name or delete the old cluster";

pub(crate) fn render(cluster: &Cluster) -> clusters::Cluster {
    clusters::Cluster {
        id: cluster.id.clone(),
        tenant_id: cluster.tenant_id.clone(),
        name: cluster.name.clone(),
        pod_cidr: cluster.pod_cidr.clone(),
        service_cidr: cluster.service_cidr.clone(),
        node_cidr_prefix: cluster.node_cidr_prefix.into(),
        node_timeout_secs: cluster.node_timeout_secs,
        placement_grace_secs: cluster.placement_grace_secs,
        pod_toleration_secs: Some(cluster.toleration_secs()),
        wireguard: cluster.wireguard,
        created_at: cluster.created_at,
        expires_at: cluster.expiry.map(|expiry| expiry.unix_secs),
    }
}

pub(crate) async fn list(call: &Call<'_>) -> Result<Reply, Problem> {
    call.read(|view| {
        let tenant = call.tenant(view)?;
        let mut clusters = list_clusters(view, |cluster| cluster.tenant_id == tenant.id && tenant.sees(&cluster.id))?;
        clusters.sort_by(|one, two| two.created_at.cmp(&one.created_at).then_with(|| one.id.cmp(&two.id)));
        Ok(Reply::ok(&Clusters { clusters: clusters.iter().map(render).collect() }))
    })
    .await
}

pub(crate) async fn get(call: &Call<'_>, id: &str) -> Result<Reply, Problem> {
    call.read(|view| Ok(Reply::ok(&render(&call.tenant_cluster(view, id)?.1.cluster)))).await
}

fn compute_expiry(call: &Call<'_>, ttl_secs: Option<i64>) -> Result<Option<Expiry>, Problem> {
    let Some(secs) = ttl_secs else { return Ok(None) };
    let secs = in_range("ttl_secs", secs, 1, CLUSTER_TTL_SECS_MAX)?.unsigned_abs();

    let replica = call.replica();
    Ok(Some(Expiry { cluster_ms: replica.cluster_time_ms() + secs * 1000, unix_secs: replica.wall_ms() / 1000 + secs }))
}

/// Validates the values and sets them in `cluster`.
fn apply_settings(settings: &ClusterSettings, cluster: &mut Cluster) -> Result<(), Problem> {
    if let Some(timeout) = settings.node_timeout_secs {
        let timeout = in_range("node_timeout_secs", timeout, 5, 3600)?;
        cluster.node_timeout_secs = u32::try_from(timeout).unwrap_or(NODE_TIMEOUT_SECS);
    }
    if let Some(grace) = settings.placement_grace_secs {
        let grace = in_range("placement_grace_secs", grace, 0, 3600)?;
        cluster.placement_grace_secs = u32::try_from(grace).unwrap_or(PLACEMENT_GRACE_SECS);
    }
    if let Some(toleration) = settings.pod_toleration_secs {
        cluster.pod_toleration_secs = u32::try_from(in_range("pod_toleration_secs", toleration, 0, 3600)?).ok();
    }
    cluster.wireguard = settings.wireguard.unwrap_or(cluster.wireguard);
    Ok(())
}

async fn require_features(call: &Call<'_>, settings: &ClusterSettings) -> Result<(), Problem> {
    if settings.wireguard == Some(true) {
        policies::require_feature(call, Feature::WireGuard, "WireGuard").await?;
    }
    Ok(())
}

/// Fails if WireGuard would cut a node of the cluster off from the others.
fn check_keys(view: &View, cluster: &str) -> Result<(), Problem> {
    const NAMES_MAX: usize = 10;

    let mut keyless = Vec::new();
    NODES.each(view, cluster, |node| {
        if !node.is_terminating() && peering::lacks_key(&node.value) {
            keyless.push(node.name().to_owned());
        }
    })?;
    if keyless.is_empty() {
        return Ok(());
    }

    let count = keyless.len();
    keyless.truncate(NAMES_MAX);
    let message = format!("nodes have no key for WireGuard ({count}): {}", keyless.join(", "));
    Err(refuse::with(Code::Conflict, message)
        .hint("upgrade and start their agents, or delete these nodes; kubelets have no keys"))
}

fn parse_pod_cidr(text: &str) -> Result<Ipv4Block, Problem> {
    let invalid = |message: String| {
        refuse::invalid("pod_cidr", message, &["an IPv4 network with a prefix of 8 to 30"], clip(text))
    };

    let block = Ipv4Block::parse(text).map_err(|error| invalid(format!("pod_cidr {error}")))?;
    if (8..=30).contains(&block.prefix()) {
        Ok(block)
    } else {
        Err(invalid(format!("pod_cidr must have a prefix of 8 to 30, not {}", block.prefix())))
    }
}

pub(crate) async fn create(call: &Call<'_>, body: &Map<String, Value>) -> Result<Reply, Problem> {
    // The credential is checked before the body, and again when the transaction is applied.
    call.check(|view| call.tenant(view)).await?;
    let NewCluster {
        name,
        pod_cidr: cidr,
        service_cidr,
        node_cidr_prefix: prefix,
        node_timeout_secs,
        placement_grace_secs,
        pod_toleration_secs,
        wireguard,
        ttl_secs,
    } = fields::read(body)?;

    let settings = ClusterSettings { node_timeout_secs, placement_grace_secs, pod_toleration_secs, wireguard };
    require_features(call, &settings).await?;
    check_length("name", &name, 128)?;
    let block = parse_pod_cidr(&cidr)?;
    let prefix = in_range("node_cidr_prefix", prefix.unwrap_or_else(|| i64::from(NODE_CIDR_PREFIX)), 16, 30)?;
    let node_cidr_prefix = u8::try_from(prefix).unwrap_or(NODE_CIDR_PREFIX);
    if block.subnets(node_cidr_prefix) == 0 {
        let expected = format!("an integer from {} to 30", block.prefix());
        let message = format!("node_cidr_prefix {prefix} is shorter than the prefix of pod_cidr {cidr}");
        return Err(refuse::invalid("node_cidr_prefix", message, &[&expected], prefix));
    }

    let mut cluster = Cluster {
        id: fresh_id(),
        tenant_id: String::new(),
        name,
        pod_cidr: block.to_string(),
        node_cidr_prefix,
        node_timeout_secs: NODE_TIMEOUT_SECS,
        placement_grace_secs: PLACEMENT_GRACE_SECS,
        pod_toleration_secs: Some(POD_TOLERATION_SECS),
        pod_security_floor: PodSecurityLevel::Privileged,
        service_cidr: service_ranges::choose_range(call, service_cidr.as_deref(), block).await?,
        load_balancer_cidr: LOAD_BALANCER_CIDR.into(),
        wireguard: false,
        created_at: call.replica().wall_ms() / 1000,
        expiry: compute_expiry(call, ttl_secs)?,
    };
    apply_settings(&settings, &mut cluster)?;

    // Refuse a name that is in use before anything is created.
    call.check(|view| {
        let tenant = call.tenant(view)?;
        service_ranges::check_room(view, &tenant.id, &cluster.service_cidr)?;
        name_is_free(view, &tenant.id, &cluster.name, OTHER_NAME)
    })
    .await?;

    // Create the cluster's initial Kubernetes objects before its directory record, so that they exist when the cluster
    // becomes accessible.
    bootstrap::cluster_objects(call.replica(), &cluster, &call.api.options.serving_ca.get(), call.remaining()).await?;

    let entered = call
        .write(|view| {
            let tenant = call.tenant(view)?;
            let name_key = name_is_free(view, &tenant.id, &cluster.name, OTHER_NAME)?;
            service_ranges::check_room(view, &tenant.id, &cluster.service_cidr)?;

            let mut cluster = cluster.clone();
            let (policy, same_policy) = policies::read(view, &tenant.id)?;
            cluster.pod_security_floor = policy.pod_security_floor;
            cluster.tenant_id = tenant.id;

            let key = tenant_range("clusters", "", &cluster.id).ok_or_else(|| refuse::internal("cluster key"))?;
            let mut compares = tenant.compares;
            compares.extend([Compare::absent(&name_key), Compare::absent(&key), same_policy]);
            let stored = serde_json::to_value(&cluster).map_err(refuse::internal)?;
            let ops = vec![put_record(&key, &stored), put_record(&name_key, &json!({"cluster_id": cluster.id}))];
            call.record_reply(WritePlan::commit(compares, ops, cluster), |cluster| Reply::created(&render(cluster)))
        })
        .await;

    match entered {
        Ok(written) => Ok(Reply::created(&render(&written.answer))),
        Err(refusal) => {
            // The name was taken meanwhile, or the tenant has reached a limit on what it may store. Delete the initial
            // objects again, since no request can reach them without the directory record.
            if refusal.is_answerable() {
                sweep::drop_data(call.replica(), &cluster.id, call.remaining()).await;
            }
            Err(refusal)
        }
    }
}

/// Checks that no cluster of the tenant has this name, and returns the key of the record that would reserve it.
pub(crate) fn name_is_free(view: &View, tenant: &str, name: &str, hint: &str) -> Result<quilt_proto::Key, Problem> {
    let key = tenant_range("clusternames", tenant, name)
        .ok_or_else(|| refuse::invalid("name", "name is too long", &["1 to 128 characters"], clip(name)))?;
    match record(view, &key)? {
        None => Ok(key),
        Some(_) => Err(refuse::name_taken("cluster", name, hint)),
    }
}

/// Handles `PATCH /api/admin/clusters/{c}`, which changes the settings of a cluster.
pub(crate) async fn set(call: &Call<'_>, id: &str, body: &Map<String, Value>) -> Result<Reply, Problem> {
    call.check(|view| call.operator(view)).await?;
    let settings: ClusterSettings = fields::read(body)?;
    require_features(call, &settings).await?;

    let written = call
        .write(|view| {
            let mut compares = call.operator(view)?;
            let entry = directory::find(view, id)?.ok_or_else(|| refuse::not_found("cluster"))?;

            let mut cluster = entry.cluster.clone();
            apply_settings(&settings, &mut cluster)?;
            if cluster == entry.cluster {
                return Ok(WritePlan::Unchanged(cluster));
            }
            if cluster.wireguard && !entry.cluster.wireguard {
                check_keys(view, &cluster.id)?;
            }

            compares.push(Compare::at(&entry.key, entry.revision));
            let stored = serde_json::to_value(&cluster).map_err(refuse::internal)?;
            Ok(WritePlan::commit(compares, vec![put_record(&entry.key, &stored)], cluster))
        })
        .await?;

    Ok(Reply::ok(&render(&written.answer)))
}
