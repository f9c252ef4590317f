//! `/api/clusters/{c}/workloads`: creates, lists, replaces and deletes workloads. A workload is either a Workload
//! object, which the Quilt API *owns*, or is *projected* from another Kubernetes object that owns Pods, such as a
//! Deployment.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quilt_api_types::workloads::{Workload, Workloads};
use quilt_kube_api::access::authn::secret::fresh_id;
use quilt_kube_api::http::problem::{Code, Problem};
use quilt_kube_api::store::index::Indexes;
use quilt_kube_api::store::{self, PODS, StoredObject, WORKLOADS, kind_of};
use quilt_kube_api::write::admission::Part;
use quilt_kube_api::write::delete::DeleteOptions;
use quilt_objects::kinds::Kind;
use quilt_proto::{Key, KeyPrefix, Revision};
use quilt_raft::{Consistency, View};
use quilt_values::field;
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use super::naming::{is_object_name, slug};
use super::projection::{Projection, own_workload, slots};
use super::view::workload::Source;
use super::workload_index::{WorkloadIndex, project_matching};
use super::workload_spec::WorkloadSpec;
use crate::request::call::Call;
use crate::request::objects::ObjectTarget;
use crate::response::refuse;
use crate::response::reply::Reply;

/// The namespace of the Workload objects that the Quilt API creates.
const NAMESPACE: &str = "default";
/// How long a response waits for the scheduler.
const SCHEDULING_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a response that waits for the scheduler sleeps after a change before it checks again, so that one check
/// covers Pods that are bound in quick succession.
const SETTLE: Duration = Duration::from_millis(10);

#[cfg(test)]
thread_local! {
    /// Whether the requests on this thread wait for the scheduler until their deadline, ignoring `SCHEDULING_TIMEOUT`.
    pub(crate) static WAITS_UNTIL_DEADLINE: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

pub(crate) async fn list(
    index: &Arc<Indexes<WorkloadIndex>>,
    call: &Call<'_>,
    cluster: &str,
    query: &str,
) -> Result<Reply, Problem> {
    let query = call.parse_query(cluster, query).await?;
    let word = query.all("match").next();
    if word.is_some() {
        call.build_tenant_index(index, cluster).await?;
    }

    call.read(|view| {
        let (_, entry) = call.tenant_cluster(view, cluster)?;
        let projection = match word {
            Some(word) => project_matching(index, view, &entry.cluster.id, word)?,
            None => Projection::read(view, &entry.cluster.id)?,
        };
        Ok(Reply::ok(&Workloads { workloads: projection.workloads(cluster) }))
    })
    .await
}

pub(crate) async fn get(
    index: &Arc<Indexes<WorkloadIndex>>,
    call: &Call<'_>,
    cluster: &str,
    id: &str,
) -> Result<Reply, Problem> {
    let own = call.read(|view| {
        let (_, entry) = call.tenant_cluster(view, cluster)?;
        let workload = find_own(call, view, &entry.cluster.id, id)?;
        Ok(workload.map(|workload| own_workload(view, cluster, workload)).transpose()?)
    });
    if let Some(workload) = own.await? {
        return Ok(Reply::ok(&workload));
    }

    call.build_tenant_index(index, cluster).await?;
    call.read(|view| {
        let (_, entry) = call.tenant_cluster(view, cluster)?;
        let shown = project_matching(index, view, &entry.cluster.id, id)?.workload(cluster, id);
        shown.as_ref().map(Reply::ok).ok_or_else(|| refuse::not_found("workload"))
    })
    .await
}

/// Finds the Workload object with this id, unless it is being deleted.
fn find_own(call: &Call<'_>, view: &View, cluster: &str, id: &str) -> Result<Option<StoredObject>, Problem> {
    Ok(call.api.store.by_uid.workload(view, cluster, id)?.filter(|workload| !workload.is_terminating()))
}

/// Returns the Workload object with this id.
///
/// # Errors
/// 404, and 409 if the workload is a projected Kubernetes object.
pub(crate) fn own_or_refuse(call: &Call<'_>, view: &View, cluster: &str, id: &str) -> Result<StoredObject, Problem> {
    if let Some(workload) = find_own(call, view, cluster, id)? {
        return Ok(workload);
    }

    let projection = Projection::read(view, cluster)?;
    Err(projection.source(id).map_or_else(|| refuse::not_found("workload"), managed_by_kubernetes))
}

pub(crate) async fn create(call: &Call<'_>, cluster: &str, body: &Map<String, Value>) -> Result<Reply, Problem> {
    call.check(|view| call.tenant(view)).await?;
    let spec = WorkloadSpec::read(body)?;
    let id = fresh_id();

    let written = call
        .write(|view| {
            let (tenant, entry) = call.tenant_cluster(view, cluster)?;
            spec.check()?;

            let name = free_name(view, &entry.cluster.id, spec.name(), &id)?;
            let key = WORKLOADS.key(cluster, NAMESPACE, &name).ok_or_else(|| refuse::internal("workload key"))?;
            let object = json!({"metadata": {"name": name, "namespace": NAMESPACE}, "spec": spec.document()});

            let target = ObjectTarget::new(call, tenant.authorized(entry), WORKLOADS.kind(), NAMESPACE, &name);
            let plan = target.create(view, object, &id)?.map(|value| StoredObject::new(key, value));
            call.record_provisional_reply(plan, |made| Reply::created(&Source::Own(made.clone()).render(cluster, &[])))
        })
        .await?;

    Ok(Reply::created(&render_scheduled(call, cluster, written.answer, written.last).await))
}

/// Returns `name` if it is a valid and free object name, or else a name made from it and the id.
fn free_name(view: &View, cluster: &str, name: &str, id: &str) -> Result<String, Problem> {
    let is_free = is_object_name(name) && WORKLOADS.get(view, cluster, NAMESPACE, name)?.is_none();
    Ok(if is_free { name.into() } else { slug(name, id) })
}

pub(crate) async fn replace(
    call: &Call<'_>,
    cluster: &str,
    id: &str,
    body: &Map<String, Value>,
) -> Result<Reply, Problem> {
    call.check(|view| call.tenant(view)).await?;
    let spec = WorkloadSpec::read(body)?;

    let written = call
        .write(|view| {
            let (tenant, entry) = call.tenant_cluster(view, cluster)?;
            let Some(workload) = find_own(call, view, &entry.cluster.id, id)? else {
                let projection = Projection::read(view, &entry.cluster.id)?;
                let source = projection.source(id).ok_or_else(|| refuse::not_found("workload"))?;
                spec.check()?;
                return Err(managed_by_kubernetes(source));
            };
            spec.check()?;

            let target = ObjectTarget::new(
                call,
                tenant.authorized(entry),
                WORKLOADS.kind(),
                workload.namespace(),
                workload.name(),
            );
            let changed = |workload: &mut Value| {
                workload["spec"] = spec.document();
                Ok(())
            };
            Ok(target.update(view, Part::Main, changed)?.map(|value| StoredObject::new(workload.key, value)))
        })
        .await?;

    Ok(Reply::ok(&render_scheduled(call, cluster, written.answer, written.last).await))
}

fn managed_by_kubernetes(source: &Source) -> Problem {
    let kind = match source {
        Source::Own(_) => "Workload",
        Source::Projected { kind, .. } | Source::Foreign { kind, .. } => kind,
    };
    refuse::with(Code::ManagedByKubernetes, format!("this workload is managed by a Kubernetes object of kind {kind}"))
        .hint("change the Kubernetes object instead")
}

pub(crate) async fn delete(call: &Call<'_>, cluster: &str, id: &str) -> Result<Reply, Problem> {
    call.write(|view| {
        let (tenant, entry) = call.tenant_cluster(view, cluster)?;
        let (kind, object) = match find_own(call, view, &entry.cluster.id, id)? {
            Some(workload) => (WORKLOADS.kind(), workload),
            None => match Projection::read(view, &entry.cluster.id)?.source(id) {
                None | Some(Source::Own(_)) => return Err(refuse::not_found("workload")),
                Some(source) => source_object(view, &entry.cluster.id, source)?,
            },
        };

        let target = ObjectTarget::new(call, tenant.authorized(entry), kind, object.namespace(), object.name());
        target.delete(view, &DeleteOptions::background(object.uid()))
    })
    .await?;
    Ok(Reply::success())
}

/// Returns the Kubernetes object that is shown as a workload, and its kind.
fn source_object(view: &View, cluster: &str, source: &Source) -> Result<(&'static Kind, StoredObject), Problem> {
    let found = match source {
        Source::Own(object) => Some((WORKLOADS.kind(), object.clone())),
        Source::Projected { api_version, kind, object } => {
            kind_of(api_version, kind).map(|kind| (kind, object.clone()))
        }
        Source::Foreign { api_version, kind, namespace, name, uid, .. } => {
            let Some(kind) = kind_of(api_version, kind) else { return Err(managed_by_kubernetes(source)) };
            let Ok(key) = Key::new(cluster, &kind.storage_group, &kind.plural, namespace, name) else {
                return Err(managed_by_kubernetes(source));
            };

            let object = view.get(&key)?.map(|record| store::parse(&key, &record)).transpose()?;
            object.filter(|object| object.uid() == uid).map(|object| (kind, object))
        }
    };

    found.ok_or_else(|| managed_by_kubernetes(source))
}

/// Waits until every replica of the workload is scheduled or known to be unschedulable, and renders the workload. A
/// timeout or an error is not returned, because the write of the workload is committed, so the request must succeed.
/// After an error, the workload is rendered as it was written.
async fn render_scheduled(
    call: &Call<'_>,
    cluster: &str,
    workload: StoredObject,
    written: Option<Revision>,
) -> Workload {
    match wait_for_scheduler(call, cluster, &workload, written).await {
        Ok(Some(shown)) => shown,
        Ok(None) | Err(_) => Source::Own(workload).render(cluster, &[]),
    }
}

/// Watches the workload and its Pods until all are scheduled, and renders it. `None` if the workload was deleted
/// meanwhile.
async fn wait_for_scheduler(
    call: &Call<'_>,
    cluster: &str,
    workload: &StoredObject,
    written: Option<Revision>,
) -> Result<Option<Workload>, Problem> {
    let key = &workload.key;
    let generation = workload.value["metadata"]["generation"].as_u64().unwrap_or(1);
    let until = call.deadline.min(Instant::now() + SCHEDULING_TIMEOUT);
    #[cfg(test)]
    let until = if WAITS_UNTIL_DEADLINE.get() { call.deadline } else { until };
    let seen = written.map_or(Consistency::Stale, Consistency::AtLeast);
    let mut view = call.replica().read(seen, until.saturating_duration_since(Instant::now())).await?;

    let pods = KeyPrefix::namespace(cluster, "", "pods", workload.namespace()).map_err(refuse::internal)?;
    let mut workload_changes = call.replica().watch(KeyPrefix::exact(key), view.revision());
    let mut pod_changes = call.replica().watch(pods, view.revision());

    let mut scheduled = BTreeSet::new();
    while !is_scheduled(&view, cluster, key, generation, &mut scheduled)? {
        let changed = tokio::select! {
            changed = workload_changes.next() => changed.is_ok(),
            changed = pod_changes.next() => changed.is_ok(),
            () = tokio::time::sleep_until(until) => false,
        };
        if !changed || Instant::now() >= until {
            break;
        }

        tokio::time::sleep(SETTLE).await;
        view = call.replica().read(Consistency::Stale, call.remaining()).await?;
    }

    let stored = view.get(key)?.map(|record| store::parse(key, &record)).transpose()?;
    let stored = stored.filter(|stored| stored.uid() == workload.uid());
    Ok(stored.map(|stored| own_workload(&view, cluster, stored)).transpose()?)
}

/// Whether each Pod of the workload is bound or known to be unschedulable. `scheduled` collects the names of such Pods,
/// so that later calls do not read them again.
pub(crate) fn is_scheduled(
    view: &View,
    cluster: &str,
    key: &Key,
    generation: u64,
    scheduled: &mut BTreeSet<String>,
) -> Result<bool, Problem> {
    let Some(record) = view.get(key)? else { return Ok(true) };
    let workload = store::parse(key, &record)?;
    let observed = field::get(&workload.value, &["status", "observed_generation"]).and_then(Value::as_u64).unwrap_or(0);
    let wanted = field::get(&workload.value, &["spec", "replicas"]).and_then(Value::as_u64).unwrap_or(0);
    if observed < generation || slots(&workload).count() as u64 != wanted {
        return Ok(false);
    }

    for slot in slots(&workload) {
        if scheduled.contains(slot.pod_name) {
            continue;
        }
        let pod = PODS.get(view, cluster, workload.namespace(), slot.pod_name)?;
        if !pod.is_some_and(|pod| is_bound_or_unschedulable(&pod.value)) {
            return Ok(false);
        }
        scheduled.insert(slot.pod_name.to_owned());
    }

    Ok(true)
}

fn is_bound_or_unschedulable(pod: &Value) -> bool {
    let conditions = field::items(pod, &["status", "conditions"]).iter();
    let refused = |condition: &Value| {
        condition["type"] == "PodScheduled" && condition["status"] == "False" && condition["reason"] == "Unschedulable"
    };
    !field::text_or_empty(pod, &["spec", "nodeName"]).is_empty() || conditions.into_iter().any(refused)
}
