//! The clients that an overload must not stop, although they belong to the overloaded tenant: an agent with its
//! heartbeats, controllers with their Leases, and watchers that read.

use std::cell::Cell;
use std::convert::Infallible;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use futures::future::try_join_all;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use reqwest::Method;
use serde_json::json;

use super::kind::config_map;
use crate::client::Client;
use crate::tenant::Node;

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
pub(super) const WATCHED: &str = "/api/v1/namespaces/kube-system/configmaps";
const SIGN_EVERY: Duration = Duration::from_millis(250);
const EVENT_EVERY: Duration = Duration::from_millis(50);
const EVENT_BYTES: usize = 10_000;
const WATCHERS_PER_REPLICA: usize = 4;

/// Heartbeats and renewals of Leases.
pub(super) struct SignsOfLife<'a> {
    node: &'a Node<'a>,
    replicas: &'a [Client],
    /// The longest time that one of them has taken.
    pub(super) slowest: Cell<Duration>,
}

impl<'a> SignsOfLife<'a> {
    pub(super) async fn prepare(node: &'a Node<'a>, replicas: &'a [Client]) -> Result<Self> {
        for (number, client) in replicas.iter().enumerate() {
            client.post(LEASES, &json!({"metadata": {"name": format!("l{number}")}})).await?.expect(201)?;
        }
        Ok(Self { node, replicas, slowest: Cell::default() })
    }

    /// Sends them through each replica, until one fails.
    pub(super) async fn send(&self) -> Result<Infallible> {
        let leases = self.replicas.iter().enumerate().map(|(number, client)| {
            self.repeat(async move |round| {
                let spec = json!({"spec": {"holderIdentity": round.to_string()}});
                let renewed = client.patch(&format!("{LEASES}/l{number}"), &spec).await?;
                renewed.expect(200).map(drop).context("a Lease was not renewed")
            })
        });
        let heartbeats = self.repeat(async |_| self.node.beat().await);
        tokio::try_join!(try_join_all(leases), heartbeats).map(|(_, never)| never)
    }

    async fn repeat(&self, send: impl AsyncFn(usize) -> Result<()>) -> Result<Infallible> {
        let mut round = 0;
        loop {
            tokio::time::sleep(SIGN_EVERY).await;
            let began = Instant::now();
            send(round).await?;
            self.slowest.set(self.slowest.get().max(began.elapsed()));
            round += 1;
        }
    }
}

/// Watchers that read all they get, of objects that are created at a fixed rate.
#[derive(Default)]
pub(super) struct Watchers {
    bytes: Cell<usize>,
}

impl Watchers {
    /// Writes and watches through each replica, until a write or a watch fails.
    pub(super) async fn run(&self, replicas: &[Client]) -> Result<Infallible> {
        let create = async |round: usize| {
            let map = config_map(&format!("e{round}"), EVENT_BYTES);
            let created = replicas[round % replicas.len()].post(WATCHED, &map).await?;
            created.expect(201).map(drop).context("a write for the watchers that read has failed")
        };
        let rounds = stream::iter(0..).then(|round| tokio::time::sleep(EVENT_EVERY).map(move |()| Ok(round)));
        let writes = rounds.try_for_each_concurrent(None, create);

        let watches =
            replicas.iter().cycle().take(WATCHERS_PER_REPLICA * replicas.len()).map(|client| self.watch(client));
        tokio::try_join!(try_join_all(watches), writes)?;
        bail!("the watchers have ended")
    }

    async fn watch(&self, client: &Client) -> Result<Infallible> {
        let request = client.request(Method::GET, &format!("{WATCHED}?watch=true"));
        let mut response = request.send().await?.error_for_status()?;
        while let Some(chunk) = response.chunk().await? {
            self.bytes.set(self.bytes.get() + chunk.len());
        }
        bail!("the watch of a client that reads has ended")
    }

    /// Returns the events per second that the watchers get in the next `time`.
    pub(super) async fn measure_rate(&self, time: Duration) -> f64 {
        let before = self.bytes.get();
        tokio::time::sleep(time).await;
        ((self.bytes.get() - before) / EVENT_BYTES) as f64 / time.as_secs_f64()
    }
}
