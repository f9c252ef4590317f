//! `pods/{name}/eviction`: a deletion that a PodDisruptionBudget may refuse.

use axum::body::Body;
use bytes::Bytes;
use http::{Response, StatusCode};
use quilt_objects::admission::review::Operation;
use quilt_objects::kinds::registry::registry;
use quilt_objects::kinds::{Kind, Target};
use quilt_proto::{Compare, Key, KeyPrefix, Op, Revision};
use quilt_raft::View;
use quilt_values::disruption::Disruption;
use quilt_values::label_selector::LabelSelector;
use quilt_values::status::{Reason, Status};
use quilt_values::{condition, field, phase};
use serde_json::{Value, json};

use crate::http::negotiate::Encoding;
use crate::http::problem::Problem;
use crate::http::query::DryRun;
use crate::kubernetes::body;
use crate::kubernetes::cluster_request::ClusterRequest;
use crate::kubernetes::render::respond_value;
use crate::kubernetes::request::KubeRequest;
use crate::store::commit::WritePlan;
use crate::store::{PAGE, records};
use crate::write::delete::{self, DeleteOptions};
use crate::write::{ObjectWrite, metadata};

/// The `Retry-After` while the status of a PodDisruptionBudget is still about an earlier spec. It is short, because
/// Quilt's controller updates that status within milliseconds.
const RETRY_SECONDS: u32 = 1;
/// A budget with more entries in `disruptedPods` allows no eviction until its controller has caught up.
const DISRUPTED_PODS_MAX: usize = 2_000;

fn target() -> Target<'static> {
    registry().target("policy", "v1", "Eviction").expect("the kinds table has Eviction: a test checks it")
}

fn budgets() -> &'static Kind {
    let kind = registry().resource("policy", "v1", "poddisruptionbudgets");
    kind.expect("the kinds table has disruption budgets: a test checks it")
}

/// Decodes an Eviction. Older clients that drain nodes send `policy/v1beta1`, which has the same fields.
fn decode(request: &ClusterRequest, bytes: &Bytes) -> Result<Value, Problem> {
    let as_beta = |first| body::decode(request, bytes, Target { version: "v1beta1", ..target() }).map_err(|_| first);
    let mut eviction = body::decode(request, bytes, target()).or_else(as_beta)?.object;
    field::set(&mut eviction, &["apiVersion"], "policy/v1");
    Ok(eviction)
}

/// Returns the `DeleteOptions` inside an Eviction.
pub(crate) fn parse_options(request: &ClusterRequest, bytes: &Bytes) -> Result<DeleteOptions, Problem> {
    let eviction = decode(request, bytes)?;
    let named = field::text_or_empty(&eviction, &["metadata", "name"]);
    if !named.is_empty() && named != request.name {
        return Err(Problem::bad_request(format!("name in URL does not match name in Eviction object: {named:?}")));
    }

    let document = field::get(&eviction, &["deleteOptions"]).cloned().unwrap_or_default();
    DeleteOptions::from_document(&document)
}

pub(crate) async fn create(request: &KubeRequest, bytes: Bytes) -> Result<Response<Body>, Problem> {
    let options = parse_options(request, &bytes)?;
    let dry_run = if request.query.dry_run()? == DryRun::All { DryRun::All } else { options.dry_run() };
    let eviction = request.review(Operation::Create, dry_run, decode(request, &bytes)?).await?;
    let options = DeleteOptions::from_document(field::get(&eviction, &["deleteOptions"]).unwrap_or(&Value::Null))?;

    let now = request.api.store.now();
    request
        .write(dry_run, |write, view| {
            let mut plan = delete::plan_with(write, view, &options, |pod| Disruption::Eviction.record(pod, &now))?;
            if let WritePlan::Commit(change) = &mut plan
                && let Some((compare, op)) = spend_budget(write, view, &now)?
            {
                change.compares.push(compare);
                change.ops.push(op);
            }
            Ok(plan)
        })
        .await?;
    respond_value(StatusCode::CREATED, Encoding::Json, &Status::created())
}

/// Takes one disruption from the budget that covers the Pod, or refuses the eviction when none is left.
fn spend_budget(write: &ObjectWrite<'_>, view: &View, now: &str) -> Result<Option<(Compare, Op)>, Problem> {
    let root_key = &write.store().root_key;
    let Some(record) = view.get(&write.key(write.name)?)? else { return Ok(None) };
    let pod = records::parse(root_key, write.kind, &record)?;
    let phase = field::text_or_empty(&pod, &["status", "phase"]);
    if matches!(phase, "Pending" | "") || phase::terminal(phase).is_some() || metadata::is_deleting(&pod) {
        return Ok(None);
    }

    let mut covering = find_covering_budgets(write, view, &pod)?;
    let (key, revision, mut budget) = match covering.len() {
        0 => return Ok(None),
        1 => covering.remove(0),
        _ => {
            let message =
                "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.";
            return Err(Status::new(Reason::InternalError, message).into());
        }
    };

    if !condition::is_true(&pod, "Ready") && allows_unready(&budget) {
        return Ok(None);
    }

    take_disruption(&mut budget, write.name, now)?;
    let put = records::put(write.store(), budgets(), &key, &budget)?;
    Ok(Some((Compare::at(&key, Revision::new(revision)), put)))
}

/// Returns the key, the revision and the object of each PodDisruptionBudget that selects the Pod.
fn find_covering_budgets(write: &ObjectWrite<'_>, view: &View, pod: &Value) -> Result<Vec<(Key, u64, Value)>, Problem> {
    let kind = budgets();
    let prefix = KeyPrefix::namespace(&write.cluster.id, &kind.storage_group, &kind.plural, write.namespace)
        .map_err(|error| Problem::bad_request(error.to_string()))?;

    let mut covering = Vec::new();
    let mut after = None;
    loop {
        let page = view.scan(&prefix, after.as_ref(), PAGE)?;
        for (key, record) in &page.records {
            let budget = records::parse(&write.store().root_key, kind, record)?;
            let selector = LabelSelector::from_object(field::get(&budget, &["spec", "selector"]))
                .map_err(|error| Problem::internal(&error.to_string()))?;
            if field::get(&budget, &["spec", "selector"]).is_some() && selector.matches_object(pod) {
                covering.push((key.clone(), record.mod_revision, budget));
            }
        }

        match page.records.last() {
            Some((key, _)) if page.more => after = Some(key.clone()),
            _ => return Ok(covering),
        }
    }
}

/// Counts the eviction of a Pod in the status of a budget, if the budget allows it.
fn take_disruption(budget: &mut Value, pod: &str, now: &str) -> Result<(), Status> {
    let name = field::text_or_empty(budget, &["metadata", "name"]);
    let count = |name: &str| field::int(budget, &["status", name]).unwrap_or(0);
    let seen = count("observedGeneration");
    let allowed = count("disruptionsAllowed");

    let refusal = Status::disruption_budget(name, RETRY_SECONDS);
    let failure = condition::get(budget, "DisruptionAllowed").filter(|known| known["reason"] == "SyncFailed");
    if seen < field::int(budget, &["metadata", "generation"]).unwrap_or(0) && (failure.is_none() || allowed > 0) {
        return Err(refusal);
    }
    if field::map(budget, &["status", "disruptedPods"]).is_some_and(|pods| pods.len() > DISRUPTED_PODS_MAX) {
        return Err(Status::forbidden(budgets().into(), name, "too many evictions are not confirmed yet"));
    }
    if allowed <= 0 {
        let why = match failure {
            Some(failure) => format!("cannot count its Pods: {}", field::text_or_empty(failure, &["message"])),
            None => {
                format!("needs {} healthy pods and has {} currently", count("desiredHealthy"), count("currentHealthy"))
            }
        };
        // The `Retry-After` is removed from the refusal. With it, a client would try ten times before it informs its
        // user.
        let refusal = Status { details: None, ..refusal };
        return Err(refusal.with_cause("DisruptionBudget", format!("The disruption budget {name} {why}"), ""));
    }

    field::set(budget, &["status", "disruptionsAllowed"], allowed - 1);
    field::set(budget, &["status", "disruptedPods", pod], now);
    if allowed == 1 {
        let exhausted = json!({
            "type": "DisruptionAllowed", "status": "False", "reason": "InsufficientPods", "message": "",
            "observedGeneration": seen, "lastTransitionTime": now,
        });
        condition::set(budget, exhausted);
    }
    Ok(())
}

/// Whether a Pod that is not ready can be evicted without taking from the budget.
fn allows_unready(budget: &Value) -> bool {
    let count = |name: &str| field::int(budget, &["status", name]).unwrap_or(0);
    match field::text_or_empty(budget, &["spec", "unhealthyPodEvictionPolicy"]) {
        "AlwaysAllow" => true,
        _ => count("desiredHealthy") > 0 && count("currentHealthy") >= count("desiredHealthy"),
    }
}
