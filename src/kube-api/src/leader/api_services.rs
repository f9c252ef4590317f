//! The leader's loop for APIServices, which register aggregated APIs. It probes their servers, keeps their condition
//! `Available` up to date, and stores the list of resources that each server offers. So a discovery request waits for
//! no server, and gets the same response on all replicas.
//!
//! Each cluster in which an APIService names a Service has a task of its own, so that its servers delay no other
//! cluster. The loop also maintains each cluster's ConfigMap `extension-apiserver-authentication`, which tells those
//! servers which certificates to trust.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use quilt_objects::views::api_services;
use quilt_proto::{Compare, KeyPrefix, Op, Revision};
use quilt_raft::{Consistency, View};
use quilt_values::{condition, field};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::extension_authentication;
use crate::access::authn::certificate_authority::AUTHORITIES;
use crate::access::authn::token::INTERNAL_GROUP;
use crate::control_plane::Roster;
use crate::http::problem::Problem;
use crate::leader::rounds::{ClusterCheck, Rounds};
use crate::outbound::aggregation::{API_SERVICES, ApiService, DISCOVERIES};
use crate::store::commit::WritePlan;
use crate::store::directory::Cluster;
use crate::store::{CONFIG_MAPS, ENDPOINT_SLICES, ENDPOINTS, SERVICES, put, put_record, record};
use crate::write::{Attempts, Writer};

/// The time between two checks. A check of a cluster in which nothing has changed reads nothing from the store.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often a server is probed, as in upstream. A server that has just failed is probed sooner, with exponential
/// backoff.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The most servers of one cluster that are probed at a time.
const PROBES_MAX: usize = 8;
const WRITE_DEADLINE: Duration = Duration::from_secs(5);
/// The largest list of resources that is stored. A server with a larger list is shown as stale in aggregated discovery.
const RESOURCES_BYTES_MAX: usize = 1 << 20;

/// Runs whenever this replica leads, until `stop` completes.
pub async fn run(writer: Arc<Writer>, stop: impl Future<Output = ()> + Send) {
    let writer = &writer;
    let lead = |_| async move {
        let mut rounds = Rounds::default();
        loop {
            // Sleep before the first check too. That check reads every cluster, and would compete with the requests
            // that have queued up during the election.
            sleep(quilt_raft::until_next_check(CHECK_INTERVAL)).await;
            if let Err(cause) = Box::pin(run_round(&mut rounds, writer)).await {
                tracing::debug!(%cause, "reading the clusters failed and is retried");
            }
        }
    };
    writer.store.replica.while_leading(stop, lead).await;
}

/// The state of one cluster: the revisions at which its ConfigMap `extension-apiserver-authentication` and its
/// APIServices were last checked, and the task that probes the APIServices.
#[derive(Default)]
struct ClusterState {
    config_map: Option<Revision>,
    services: Option<Revision>,
    /// Dropping the set ends its one task.
    task: Option<JoinSet<()>>,
}

fn has_changed(view: &View, prefixes: &[Option<KeyPrefix>], since: Option<Revision>) -> bool {
    since.is_none_or(|since| prefixes.iter().flatten().any(|prefix| !view.is_unchanged(prefix, since)))
}

fn internal_prefix(cluster: &str, resource: &str) -> Option<KeyPrefix> {
    KeyPrefix::resource(cluster, INTERNAL_GROUP, resource).ok()
}

/// Commits the transaction that `plan` builds if it has something to write, and returns whether it had. `plan` is first
/// called on `view`, because finding out during a commit that there is nothing to write would cost a linearizable read.
async fn commit(
    writer: &Arc<Writer>,
    view: &View,
    plan: impl Fn(&View) -> Result<WritePlan<()>, Problem>,
) -> Result<bool, Problem> {
    let is_due = matches!(plan(view)?, WritePlan::Commit(_));
    if is_due {
        Box::pin(Attempts::new(writer).commit_own(WRITE_DEADLINE, plan)).await?;
    }
    Ok(is_due)
}

async fn run_round(rounds: &mut Rounds<ClusterState>, writer: &Arc<Writer>) -> Result<(), Problem> {
    let view = writer.store.replica.read(Consistency::Stale, WRITE_DEADLINE).await?;
    Ok(rounds.run_round(writer, &view).await?)
}

impl ClusterCheck for ClusterState {
    type Context = Arc<Writer>;

    async fn check(&mut self, writer: &Arc<Writer>, view: &View, cluster: &Cluster) {
        let services = self.check_services(writer, view, &cluster.id).await;
        let config_map = self.check_config_map(writer, view, &cluster.id).await;
        if let Err(cause) = services.and(config_map) {
            tracing::debug!(cluster = cluster.id, %cause, "updating what APIServices need failed and is retried");
        }
    }
}

impl ClusterState {
    async fn check_config_map(&mut self, writer: &Arc<Writer>, view: &View, cluster: &str) -> Result<(), Problem> {
        let sources = [CONFIG_MAPS.prefix(cluster), internal_prefix(cluster, AUTHORITIES), Roster::root_key_prefix()];
        if has_changed(view, &sources, self.config_map) {
            let plan = |view: &View| extension_authentication::plan(&writer.store, view, cluster);
            commit(writer, view, plan).await?;
            self.config_map = Some(view.revision());
        }
        Ok(())
    }

    /// Starts or ends the task of the cluster, and deletes the stored probe results of APIServices that are gone.
    async fn check_services(&mut self, writer: &Arc<Writer>, view: &View, cluster: &str) -> Result<(), Problem> {
        if !has_changed(view, &[API_SERVICES.prefix(cluster)], self.services) {
            return Ok(());
        }

        let is_needed = !ApiService::all(view, cluster)?.is_empty();
        if !is_needed {
            self.task = None;
        } else if self.task.is_none() {
            self.task.insert(JoinSet::new()).spawn(follow_api_services(Arc::clone(writer), cluster.to_owned()));
        }

        let plan = |view: &View| {
            let Some(prefix) = internal_prefix(cluster, DISCOVERIES) else { return Ok(WritePlan::Unchanged(())) };
            let mut unused: HashMap<_, _> = view.revisions(&prefix)?.into_iter().collect();
            for key in ApiService::all(view, cluster)?.iter().filter_map(ApiService::discovery_key) {
                unused.remove(&key);
            }
            let Some((key, revision)) = unused.into_iter().next() else { return Ok(WritePlan::Unchanged(())) };
            Ok(WritePlan::commit(vec![Compare::at(&key, revision)], vec![Op::delete(&key)], ()))
        };
        // Each check deletes only one stale probe result, so the cluster counts as checked only when none is left.
        let has_deleted = commit(writer, view, plan).await?;
        if !has_deleted {
            self.services = Some(view.revision());
        }
        Ok(())
    }
}

/// The last probe of an APIService.
struct LastProbe {
    /// The uid and spec of the APIService, and the endpoints of its Service. The server is probed again if they change.
    inputs: String,
    is_available: bool,
    pause: Duration,
    next: Instant,
}

/// Probes the APIServices of a cluster whenever they change or a probe is due. Never returns.
async fn follow_api_services(writer: Arc<Writer>, cluster: String) {
    let prefixes = [API_SERVICES, SERVICES, ENDPOINTS, ENDPOINT_SLICES].map(|kind| kind.prefix(&cluster));
    let mut probed = HashMap::<String, LastProbe>::new();
    let mut since = None;
    loop {
        let view = writer.store.replica.own_view();
        let is_due = has_changed(&view, &prefixes, since) || probed.values().any(|last| last.next <= Instant::now());
        if is_due && let Ok(services) = ApiService::all(&view, &cluster) {
            let mut checks = Vec::new();
            for service in services {
                let last = probed.remove(service.stored.name());
                checks.push(check_api_service(&writer, service, last));
            }
            since = Some(view.revision());
            probed = futures::stream::iter(checks).buffer_unordered(PROBES_MAX).collect().await;
        }

        drop(view);
        sleep(CHECK_INTERVAL).await;
    }
}

/// The reason and the message of a condition `Available` that is false.
type Unavailable = (&'static str, String);

/// Probes one APIService if that is due, and stores the result. Returns its name with its last probe.
async fn check_api_service(writer: &Arc<Writer>, service: ApiService, last: Option<LastProbe>) -> (String, LastProbe) {
    tokio::task::consume_budget().await;
    let name = service.stored.name().to_owned();
    let endpoints = find_endpoints(&writer.store.replica.own_view(), &service);
    let spec = &service.stored.value["spec"];
    let inputs = format!("{} {spec} {endpoints:?}", service.stored.uid());

    let pause = match last.filter(|last| last.inputs == inputs) {
        Some(last) if last.next > Instant::now() && last.is_available == service.is_available() => return (name, last),
        last => last.map_or(CHECK_INTERVAL, |last| last.pause),
    };

    let found = match endpoints {
        Ok(_) => Box::pin(probe(writer, &service)).await,
        Err(unavailable) => Err(unavailable),
    };

    let written = commit(writer, &writer.store.replica.own_view(), |view| plan(writer, view, &service, &found)).await;
    let pause = if found.is_ok() && written.is_ok() { PROBE_INTERVAL } else { (pause * 2).min(PROBE_INTERVAL / 3) };
    (name, LastProbe { inputs, is_available: found.is_ok(), pause, next: Instant::now() + pause })
}

/// Returns the ready addresses of the APIService's Service.
fn find_endpoints(view: &View, api_service: &ApiService) -> Result<Vec<String>, Unavailable> {
    let ApiService { cluster, service, .. } = api_service;
    let named = format!("service/{} in {:?}", service.name, service.namespace);
    let found = SERVICES.get(view, cluster, &service.namespace, &service.name);
    let found = found.map_err(|error| ("ServiceAccessError", format!("{named} cannot be checked due to: {error}")))?;
    let found = found.ok_or_else(|| ("ServiceNotFound", format!("{named} is not present")))?;

    if found.text(&["spec", "type"]) == "ExternalName" {
        return Ok(Vec::new());
    }

    let port = service.port_name(&found.value);
    let port =
        port.ok_or_else(|| ("ServicePortError", format!("{named} is not listening on port {}", service.port)))?;
    let unreadable = |error| ("EndpointsAccessError", format!("{named} cannot be checked due to: {error}"));
    let ready = service.ready(view, cluster, port).map_err(unreadable)?;

    if !ready.is_empty() {
        return Ok(ready.into_iter().map(|endpoint| endpoint.ip).collect());
    }
    if service.slices(view, cluster).map_err(unreadable)?.is_empty() {
        return Err(("EndpointsNotFound", format!("cannot find endpointslices for {named}")));
    }
    Err(("MissingEndpoints", format!("endpointslices for {named} have no addresses with port name {port:?}")))
}

/// Asks the server for its resources and for the URL of its OpenAPI document. Returns the resources and a hash of that
/// URL, in the form of [`ApiService::discovery`].
async fn probe(writer: &Writer, service: &ApiService) -> Result<Value, Unavailable> {
    let holder = writer.store.replica.find_holder(&service.cluster);
    let _claim = writer.outbound.pools.api_probes.take(&holder, 1).await;

    let path = service.path();
    let url = format!("https://{}:{}{path}", service.host(), service.service.port);
    let failed = |why: String| ("FailedDiscoveryCheck", format!("failing or missing response from {url}: {why}"));
    let answer = timeout(PROBE_TIMEOUT, service.get(&writer.outbound, &path)).await;
    let (status, list) = answer.unwrap_or_else(|_| Err("context deadline exceeded".into())).map_err(failed)?;
    if !status.is_success() {
        return Err(failed(format!("bad status from {url}: {}", status.as_u16())));
    }

    let resources = Some(api_services::resources(&list));
    let resources = resources.filter(|all| list.is_object() && all.to_string().len() <= RESOURCES_BYTES_MAX);

    let index = timeout(PROBE_TIMEOUT, service.get(&writer.outbound, "/openapi/v3")).await;
    let index = index.ok().and_then(Result::ok).map(|(_, index)| index).unwrap_or_default();
    let document = field::text(&index, &["paths", path.trim_start_matches('/'), "serverRelativeURL"]);
    let hash = document.map(|url| hex::encode_upper(ring::digest::digest(&ring::digest::SHA256, url.as_bytes())));
    Ok(json!({"resources": resources, "hash": hash}))
}

/// Builds the transaction that stores the result of a probe, unless the APIService has another spec by now.
fn plan(
    writer: &Writer,
    view: &View,
    checked: &ApiService,
    found: &Result<Value, Unavailable>,
) -> Result<WritePlan<()>, Problem> {
    let stored = API_SERVICES.get(view, &checked.cluster, "", checked.stored.name())?;
    let stored = stored.filter(|stored| stored.value["spec"] == checked.stored.value["spec"]);
    let Some(mut stored) = stored else { return Ok(WritePlan::Unchanged(())) };

    let (status, reason, message) = match found {
        Ok(_) => ("True", "Passed", "all checks passed"),
        Err((reason, message)) => ("False", *reason, message.as_str()),
    };
    let available = json!({"type": "Available", "status": status, "reason": reason, "message": message,
        "lastTransitionTime": writer.store.now()});

    let mut ops = Vec::new();
    let has_changed = condition::set(&mut stored.value, available);
    if has_changed {
        ops.push(put(&stored.key, &stored.value));
    }
    if let (Ok(discovery), Some(key)) = (found, checked.discovery_key())
        && record(view, &key)?.is_none_or(|(known, _)| known != *discovery)
    {
        ops.push(put_record(&key, discovery));
    }

    let unchanged = vec![Compare::at(&stored.key, stored.revision)];
    Ok(if ops.is_empty() { WritePlan::Unchanged(()) } else { WritePlan::commit(unchanged, ops, ()) })
}
