//! Tests that slow and large transfers of backup files leave room for other tenants. Their buffers come from two
//! *pools*, limited amounts of memory that all tenants share: one for the bytes that nodes upload, and one for
//! transfers to and from the S3 bucket.

use std::convert::Infallible;

use axum::body::Body;
use bytes::Bytes;
use futures::future::{join_all, pending};
use futures::{StreamExt, stream};
use quilt_shares::PoolUsage;
use serde_json::Value;
use tokio::task::{JoinSet, yield_now};
use tokio::time::timeout;

use super::customer::{Customer, name_file};
use crate::tests::LONG;

/// Returns a body that sends `content` and then never ends.
fn stall_after(content: Bytes) -> Body {
    Body::from_stream(stream::iter([Ok::<_, Infallible>(content)]).chain(stream::once(pending())))
}

/// Waits until `is_reached` holds for the usage of the pools of uploads and of transfers.
async fn wait_for_pools(customer: &Customer, is_reached: impl Fn(&PoolUsage, &PoolUsage) -> bool) {
    let measure = |name: &str| {
        customer.plane.replica.pools().measure().into_iter().rfind(|pool| pool.spec.name == name).expect("a pool")
    };
    let waiting = async {
        while !is_reached(&measure("backup_uploads"), &measure("backup_transfers")) {
            yield_now().await;
        }
    };
    timeout(6 * LONG, waiting).await.expect("the pools reach that state");
}

#[tokio::test]
async fn a_stalled_upload_holds_what_it_has_sent_until_its_client_leaves() {
    let customer = Customer::start().await;
    let upload = tokio::spawn(customer.request("POST", &name_file("data", b""), stall_after(vec![0; 64 << 10].into())));
    wait_for_pools(&customer, |uploads, transfers| (uploads.used, transfers.used) == (64 << 10, 0)).await;

    upload.abort();
    wait_for_pools(&customer, |uploads, _| uploads.used == 0).await;
}

#[tokio::test]
async fn four_tenants_with_stalled_transfers_leave_room_for_a_fifth() {
    let quiet = Customer::start().await;
    let content = Bytes::from(vec![1; 4 << 20]);
    let file = name_file("data", &content);

    let mut stalled = JoinSet::new();
    for name in ["a", "b", "c", "d"] {
        let rude = Customer::join(&quiet.plane, &quiet.store, name).await;
        assert_eq!(rude.send("POST", "data", &content).await, 200);
        for _ in 0..20 {
            stalled.spawn(rude.request("GET", &file, Body::empty()));
        }
        for _ in 0..6 {
            stalled.spawn(rude.request("POST", &file, stall_after(content.clone())));
        }
    }
    wait_for_pools(&quiet, |uploads, transfers| uploads.used >= 64 << 20 && transfers.waiting >= 16).await;

    let pack = vec![2; 11 << 20];
    let work = async {
        assert_eq!(quiet.send("POST", "snapshots", &pack).await, 200);
        assert!(quiet.download(&name_file("snapshots", &pack)).await == pack);
        assert_eq!(quiet.list("").await[0]["claim"], "data");
    };
    // This timeout is shorter than the time after which the stalled transfers lose their part of the pools.
    timeout(6 * LONG, Box::pin(work)).await.expect("the fifth tenant does not wait for the others");
}

#[tokio::test]
async fn more_uploads_than_the_pool_holds_all_arrive() {
    let customer = Customer::start().await;
    let content = Bytes::from(vec![1; 4 << 20]);
    let file = name_file("data", &content);

    for response in join_all((0..24).map(|_| customer.request("POST", &file, content.clone().into()))).await {
        assert_eq!(response.status(), 200);
    }
}

#[tokio::test]
async fn a_file_of_several_parts_with_a_wrong_hash_never_appears() {
    let customer = Customer::start().await;
    let response = customer.request("POST", &name_file("index", b"other"), vec![0; 6 << 20].into()).await;

    assert_eq!(response.status(), 400);
    assert_eq!(customer.download("index/").await, "[]");
}

#[tokio::test]
async fn a_list_of_several_chunks_is_whole() {
    let customer = Customer::start().await;
    for number in 0..600 {
        customer.store.put(format!("{}/default/data/index/{number}", customer.node.cluster), "x".into());
    }

    let listed: Vec<Value> = serde_json::from_slice(&customer.download("index/").await).expect("JSON");
    assert_eq!(listed.len(), 600);
}
