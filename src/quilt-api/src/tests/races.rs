//! Tests writes that race with other writes, or that fail when they are committed: too large, in a deleted cluster, or
//! with an unknown outcome.
//!
//! To *plan* a write is to read the state and build a transaction from it. The transaction's *compares* are its
//! preconditions. If one fails at the commit, the write is planned again.

use std::cell::Cell;
use std::sync::Arc;

use http::{HeaderMap, HeaderValue};
use quilt_kube_api::Api;
use quilt_kube_api::access::audit::PendingEvent;
use quilt_kube_api::access::authn::{PresentedKeys, Role};
use quilt_kube_api::http::problem::{Code, Problem};
use quilt_kube_api::store::commit::WritePlan;
use quilt_kube_api::store::records::OBJECT_BYTES_MAX;
use quilt_kube_api::store::{NODES, PODS, WORKLOADS, put};
use quilt_kube_api::write::Attempts;
use quilt_proto::leader_service::{SpreadReply, SpreadRequest};
use quilt_proto::{Compare, Txn};
use quilt_raft::{Consistency, ProposeError};
use quilt_values::canonical;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{LONG, Plane};
use crate::request::call::Call;
use crate::response::refuse;

fn call<'a>(api: &'a Arc<Api>, headers: &'a HeaderMap, tenant_keys: &'a PresentedKeys) -> Call<'a> {
    Call {
        api,
        headers,
        tenant_keys,
        deadline: Instant::now() + LONG,
        stale: false,
        idempotency: None,
        attempts: Box::leak(Box::new(Arc::new(Attempts::new(&api.writer)))),
        audit_event: Box::leak(Box::<PendingEvent>::default()),
        role: Role::View,
        client_address: None,
    }
}

/// If a cluster is deleted after a write in it was planned, the error is the same as for a request after the deletion.
#[tokio::test]
async fn a_write_in_a_deleted_cluster_fails() {
    write_in_deleted_cluster(true).await;
    write_in_deleted_cluster(false).await;
}

/// Deletes a cluster between the planning and the commit of a write. With `now` the cluster is deleted permanently, and
/// must then refuse even a write without compares.
async fn write_in_deleted_cluster(now: bool) {
    let plane = Plane::start().await;
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;
    let node = plane.register(&id, "n", json!({})).await;

    let mut headers = HeaderMap::new();
    for (name, value) in [("x-api-key", &plane.key), ("x-quilt-node-token", &node.token)] {
        headers.insert(name, HeaderValue::from_str(value).expect("a header"));
    }
    let api = super::api(&plane.replica);
    let tenant_keys = PresentedKeys::for_tenant(&headers, 0);
    let call = call(&api, &headers, &tenant_keys);
    let guards = call.agent(&plane.view().await, &id, &node.id).expect("a node").authorized().identity.guards;
    let guards = if now { Vec::new() } else { guards };

    plane.tenant("DELETE", &format!("/api/clusters/{id}?now={now}"), Value::Null).await.expect(200);

    let late = || {
        let key = NODES.key(&id, "", "late").expect("key");
        Ok(WritePlan::commit(guards.clone(), vec![put(&key, &json!({"metadata": {"name": "late"}}))], ()))
    };
    // The first attempt returns the outdated plan, and the retry is planned by `replan`.
    let refusal = async |replan: &dyn Fn(&quilt_raft::View) -> Result<WritePlan<()>, Problem>| {
        let has_planned = Cell::new(false);
        let plan = |view: &quilt_raft::View| {
            let is_retry = has_planned.replace(true);
            if is_retry { replan(view) } else { late() }
        };
        match call.write(plan).await.map(|_| ()) {
            Err(problem) => problem.envelope().code,
            Ok(()) => panic!("a write in a deleted cluster"),
        }
    };

    let tenant = refusal(&|view| call.tenant_cluster(view, &id).map(|_| WritePlan::Unchanged(()))).await;
    assert_eq!(tenant, Code::NotFound);

    let agent = refusal(&|view| call.agent(view, &id, &node.id).map(|_| WritePlan::Unchanged(()))).await;
    assert_eq!(agent, Code::Unauthorized);
}

/// A write that conflicts with other writes in all of its 64 attempts is planned once more, to look for a specific
/// error. If that planning fails, the client gets its error. Otherwise the client gets the same general error as when
/// there is no leader.
#[tokio::test]
async fn the_last_conflict_gets_a_specific_error() {
    let plane = Plane::start().await;
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;
    plane.register(&id, "n", json!({})).await;

    let headers = HeaderMap::new();
    let api = super::api(&plane.replica);
    let tenant_keys = PresentedKeys::for_tenant(&headers, 0);
    let call = call(&api, &headers, &tenant_keys);

    let taken = NODES.key(&id, "", "n").expect("key");
    let planned = Cell::new(0_u32);
    let lost = || {
        planned.set(planned.get() + 1);
        let op = put(&taken, &json!({"metadata": {"name": "n"}}));
        Ok(WritePlan::<()>::commit(vec![Compare::absent(&taken)], vec![op], ()))
    };

    let refused =
        call.write_plain(|_| if planned.get() < 64 { lost() } else { Err(refuse::unauthorized()) }).await.map(|_| ());
    assert_eq!(refused.expect_err("it lost").envelope().code, Code::Unauthorized);
    assert_eq!(planned.get(), 64);

    planned.set(0);
    let beaten = call.write_plain(|_| lost()).await.map(|_| ());
    assert_eq!(
        beaten.expect_err("it lost").envelope().code,
        quilt_kube_api::store::leader::no_leader().envelope().code
    );
    assert_eq!(planned.get(), 65);
}

/// A change that would make an object larger than the limit is refused.
#[tokio::test]
async fn objects_over_the_limit_are_too_large() {
    let plane = Plane::start().await;
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;
    let node = plane.register(&id, "n", json!({})).await;

    let pod = |fill: usize| {
        json!({"metadata": {"name": "p", "namespace": "default", "annotations": {"a": "x".repeat(fill)}},
            "spec": {"nodeName": "n", "containers": [{"name": "main", "image": "i"}]}})
    };
    // The Pod is so close to the size limit that its uid and creation time still fit, but the message of the agent's
    // report does not.
    let fill = OBJECT_BYTES_MAX - canonical::encode(&pod(0)).bytes.len() - 120;
    let uid = plane.make(PODS, &id, pod(fill)).await;

    let report = json!({"state": "running", "message": "m".repeat(1000)});
    let report = plane.agent(&node, "POST", &format!("placements/{uid}/report"), report).await;
    report.refused(413, "PAYLOAD_TOO_LARGE");
}

/// If a replica stops, the outcome of its writes is unknown, so it must not report an error for them.
#[test]
fn a_stopped_replica_reports_no_outcome() {
    for error in [ProposeError::Stopped, ProposeError::Unknown] {
        assert!(!Problem::from(error).is_answerable());
    }
}

/// A rebalance, which spreads a workload's Pods over the nodes again, asks the scheduler how many Pods to move. The
/// controller of a large workload may write the workload's status during each such request, and that must not make the
/// rebalance fail.
#[tokio::test]
async fn a_workload_whose_status_keeps_changing_is_rebalanced() {
    let plane = Plane::start().await;
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;

    let spec = json!({"name": "w", "replicas": 1, "command": ["x"]});
    let uid =
        plane.make(WORKLOADS, &id, json!({"metadata": {"name": "w", "namespace": "default"}, "spec": spec})).await;

    let replica = plane.replica.clone();
    plane.replica.serve_requests(move |request: SpreadRequest| {
        let replica = replica.clone();
        async move {
            let view = replica.read(Consistency::Linearizable, LONG).await.expect("view");
            let mut workload = WORKLOADS.get(&view, &request.cluster, "default", "w").expect("read").expect("stored");
            workload.value["status"]["pending"] = json!(request.revision);
            replica.propose(Txn::new(vec![], vec![put(&workload.key, &workload.value)]), LONG).await.expect("proposed");
            Ok(SpreadReply { moves: 3 })
        }
    });

    let rebalanced = plane.tenant("POST", &format!("/api/clusters/{id}/workloads/{uid}/rebalance"), json!({})).await;
    assert_eq!(rebalanced.expect(200)["moved"], 3);
}
