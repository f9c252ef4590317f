//! Tests with planted bugs (mutants), which show that the checks would catch such a bug. A bug is planted by changing
//! the real server's requests or responses, so that the product needs no switch for it.
//!
//! This file plants a bug into the registration of nodes, `urls` into authorization, and `watches` into watches. A node
//! registers with a *join token*, which is valid for a limited number of *uses*.

mod urls;
mod watches;

use futures::future::join_all;
use quilt_kube_api::access::authn::secret::Digest;
use quilt_kube_api::access::authn::token;
use quilt_kube_api::store::put_record;
use quilt_proto::{Op, Txn};
use serde_json::{Value, json};

use super::{LONG, Plane, registration};

/// The number of interleavings tried. Each has another number of token uses and joining nodes.
const SEEDS: u64 = 12;

/// Reports a planted bug that was caught, for `./scripts/chaos --mutants`, and fails the test for one that survived.
#[track_caller]
fn must_be_caught(area: &str, name: &str, caught: Option<String>) {
    let Some(by) = caught else { panic!("{name} survived") };
    println!("caught    {area:<14} {name:<50} by {by}");
}

/// Registers a node. Returns whether it was admitted.
async fn join(plane: &Plane, cluster: &str, token: &str, node: Value) -> bool {
    plane.try_register(cluster, token, node).await.status == 201
}

/// Like `join`, but with the planted bug: it checks that the join token has a use left before the transaction that
/// registers the node, and counts the use only after that transaction.
async fn join_in_steps(plane: &Plane, cluster: &str, token: &str, node: Value) -> bool {
    let view = plane.view().await;
    let now_ms = plane.replica.cluster_time_ms();
    let Some(found) = token::join_token(&view, cluster, &Digest::from_plain(token), now_ms).expect("read") else {
        return false;
    };

    // Register with a fresh token, to simulate a transaction that does not check the token that all nodes share.
    let own = plane.join_token(cluster, 1).await;
    let admitted = join(plane, cluster, &own, node).await;

    let counted = if found.uses_left == 1 {
        Op::delete(&found.key)
    } else {
        let mut record = found.record;
        record["uses_left"] = json!(found.uses_left - 1);
        put_record(&found.key, &record)
    };
    plane.replica.propose(Txn::new(vec![], vec![counted]), LONG).await.expect("proposed");

    admitted
}

/// Registers nodes concurrently with one token, through two API servers with the same state. Returns the token's number
/// of uses and the number of nodes that were registered.
async fn join_concurrently(seed: u64, join: impl AsyncFn(&Plane, &str, &str, Value) -> bool) -> (u64, u64) {
    let plane = Plane::start().await;
    let other = plane.other();
    let uses = 1 + seed % 3;
    let nodes = 4 + seed % 5;
    let id = plane.cluster("c", "10.42.0.0/16", 24).await;
    let token = plane.join_token(&id, u32::try_from(uses).expect("small")).await;

    let joining = (0..nodes).map(|number| {
        let through = if (seed >> (number % 3)) & 1 == number & 1 { &plane } else { &other };
        join(through, &id, &token, registration(&format!("n{number}")))
    });
    let admitted = join_all(joining).await.into_iter().filter(|admitted| *admitted).count();

    (uses, u64::try_from(admitted).expect("few"))
}

#[tokio::test]
async fn a_token_admits_as_many_as_it_has_uses_through_two_replicas() {
    for seed in 0..SEEDS {
        let (uses, admitted) = join_concurrently(seed, join).await;
        assert_eq!(admitted, uses, "seed {seed}");
    }
}

#[tokio::test]
async fn a_token_checked_outside_the_transaction_is_caught() {
    let mut caught = None;
    for seed in 0..SEEDS {
        let (uses, admitted) = join_concurrently(seed, join_in_steps).await;
        if admitted > uses {
            caught = Some(format!("seed {seed}: a token with {uses} uses admitted {admitted} nodes"));
            break;
        }
    }

    must_be_caught("product", "token checked outside the entry", caught);
}
