//! The fault [`LargeWrite`]: a client writes one large object. It is harmless on its own, and is combined with link
//! faults: it saturates a link with low bandwidth, and exceeds a limit on the size of packets.

use std::time::{Duration, Instant};

use anyhow::Result;
use quilt_test_support::Rng;
use serde_json::json;

use super::obligation::Obligation;
use super::{Proof, TIMEOUT, Target};
use crate::client::CONFIG_MAPS;
use crate::cluster::Cluster;
use crate::oracle::Promise;
use crate::proxy::Place;

/// How long to wait for a write that the links cannot carry.
pub(crate) const LOST_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct LargeWrite {
    /// The time until the write was acknowledged, or `None` if the links could not carry it.
    pub(crate) took: Option<Duration>,
    pub(super) proof: Proof,
}

impl LargeWrite {
    pub(super) async fn begin(cluster: &Cluster, rng: &mut Rng, through: Target, bytes: usize) -> Result<Self> {
        let leader = super::leader(cluster).await?;
        let id = through.one(cluster, rng).await?;
        let client = cluster.admin(id)?;
        let body = json!({"metadata": {"generateName": "large-"}, "data": {"text": draw_text(rng, bytes)}});
        let write = async { client.post(CONFIG_MAPS, &body).await?.expect(201) };

        if !cluster.network().carries_packet(bytes) {
            let _any_outcome = tokio::time::timeout(LOST_WRITE_TIMEOUT, write).await;
            return Ok(Self { took: None, proof: Proof::took(format!("it was sent to replica {id}")) });
        }

        let link = cluster.network().link(Place::Replica(id), Place::Replica(leader));
        let sent_before = link.passed().bytes;
        let begun = Instant::now();
        let obligation = Obligation::start(cluster, TIMEOUT, Promise::G20, "a large write is acknowledged")?;
        obligation.allow_no_excuse().finish(write).await?;
        let took = begun.elapsed();

        let sent = link.passed().bytes - sent_before;
        let measured = format!("it took {took:.1?}, in which replica {id} sent {sent} bytes to the leader");
        let mut proof = Proof::took(&measured);
        if sent >= 2 * bytes as u64 {
            proof = proof.broken(Promise::G20, "a write is forwarded once", measured);
        }

        Ok(Self { took: Some(took), proof })
    }
}

/// Returns random letters and digits, which hardly compress.
pub(crate) fn draw_text(rng: &mut Rng, length: usize) -> String {
    const ALPHABET: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789";
    (0..length).map(|_| char::from(*rng.one(ALPHABET))).collect()
}
