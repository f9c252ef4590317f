//! The cases of the comparison with upstream Kubernetes: what each needs to be prepared, and what it does in one
//! *slice*, which is one short measurement of one *side* (quiltd or upstream).

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use serde_json::json;

use super::answers::{self, APPLY, JSON, MERGE, METADATA, PROTOBUF_FIRST, STRATEGIC, Selector, patch};
use super::calm::{self, Operation};
use super::plane::Loss;
use super::side::{CREATED, FILLED, Side};
use super::watcher::Watcher;
use super::{CPU, Figure, Sizes, failover, kubelets, manifests};
use crate::bench::counts::Through;
use crate::bench::histogram::Histogram;
use crate::client::Client;
use crate::cluster::condition;

/// All cases, by the name of their row in the results.
///
/// Except for `deployment`, those that change or add Pods come after those that read them. Those that create objects
/// come late, since the faster side creates more, and the sides' states then differ.
pub(super) const CASES: [(&str, Work); 32] = [
    ("deployment", Work::Deployment),
    ("memory", Work::Memory),
    ("get", Work::Send(Request::Get)),
    ("list-json", Work::List(Request::List(JSON))),
    ("list-protobuf", Work::List(Request::List(PROTOBUF_FIRST))),
    ("list-table", Work::List(Request::Table)),
    ("list-metadata", Work::List(Request::List(METADATA))),
    ("list-by-label", Work::Send(Request::ListByLabel)),
    ("list-by-node", Work::Send(Request::ListByNode)),
    ("watch-by-label", Work::WatchByLabel),
    ("watch-by-node", Work::WatchByNode),
    ("apply-unchanged", Work::Send(Request::Apply)),
    ("merge-patch", Work::Send(Request::MergePatch)),
    ("status-update", Work::Send(Request::Status)),
    ("create-latency", Work::Latency),
    ("create-configmap", Work::Send(Request::CreateConfigMap)),
    ("create-custom", Work::Send(Request::CreateCustom)),
    ("create-pod", Work::Send(Request::CreatePod)),
    ("calm-idle", Work::Calm(Operation::Idle)),
    ("calm-read-leader", Work::Calm(Operation::Read(Through::Leader))),
    ("calm-read-follower", Work::Calm(Operation::Read(Through::Follower))),
    ("calm-write-leader", Work::Calm(Operation::Write(Through::Leader))),
    ("calm-write-follower", Work::Calm(Operation::Write(Through::Follower))),
    ("calm-replace-pod", Work::Calm(Operation::ReplacePod)),
    ("cluster-create", Work::CreateClusters),
    ("cluster-idle", Work::IdleClusters),
    ("failover-clusters", Work::Failover(State::ManyClusters, Loss::Killed)),
    ("failover-clusters-silent", Work::Failover(State::ManyClusters, Loss::Silent)),
    ("kubelets", Work::Kubelets),
    ("failover-pods", Work::Failover(State::ManyPods, Loss::Killed)),
    ("failover-pods-silent", Work::Failover(State::ManyPods, Loss::Silent)),
    ("failover-repeated", Work::RepeatedFailover),
];

pub(super) const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/created/deployments";
const CONFIG_MAPS: &str = "/api/v1/namespaces/created/configmaps";
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const WIDGETS: &str = "/apis/bench.example/v1/namespaces/created/widgets";

/// The Deployments of all slices together add a fifth to the number of Pods, but at most this many Pods.
const DEPLOYED_MAX: usize = 2_000;
const WATCHED_GROUP: &str = "watched";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Work {
    /// Many clients repeat a request.
    Send(Request),
    /// A client of each server lists all Pods. The CPU time of the clients is reported too.
    List(Request),
    /// One client creates ConfigMaps, through the servers in turn.
    Latency,
    /// The cost from a new Deployment until all its Pods are bound.
    Deployment,
    Memory,
    /// New Pods, each of which all watchers get.
    WatchByLabel,
    /// New Pods, each of which one watcher gets.
    WatchByNode,
    Kubelets,
    CreateClusters,
    IdleClusters,
    /// One operation at a time, in a cluster in which nothing else happens.
    Calm(Operation),
    Failover(State, Loss),
    /// Many kills in a row, with many Pods and many clusters. Upstream is left out.
    RepeatedFailover,
}

/// What the servers hold while a case is measured. The servers are started anew for each of these states.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Filled,
    Calm,
    ManyClusters,
    /// Cases add Pods until they have enough, so that the failovers need not create those of the kubelets again.
    ManyPods,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Request {
    Get,
    /// A list of all Pods with this `Accept` header.
    List(&'static str),
    Table,
    ListByLabel,
    ListByNode,
    Apply,
    MergePatch,
    Status,
    CreateConfigMap,
    CreateCustom,
    CreatePod,
}

impl Work {
    pub(super) const fn state(self) -> State {
        match self {
            Self::Calm(_) => State::Calm,
            Self::Kubelets | Self::RepeatedFailover => State::ManyPods,
            Self::CreateClusters | Self::IdleClusters => State::ManyClusters,
            Self::Failover(state, _) => state,
            _ => State::Filled,
        }
    }

    /// Whether the case has counts that depend only on the requests, and not on how long they take. These are the CPU
    /// instructions of the server, or what a calm cluster counts.
    pub(super) const fn is_counted(self) -> bool {
        matches!(self, Self::Send(_) | Self::List(_) | Self::WatchByLabel | Self::WatchByNode | Self::Calm(_))
    }

    pub(super) const fn is_failover(self) -> bool {
        matches!(self, Self::Failover(..) | Self::RepeatedFailover)
    }

    /// Returns how many slices of each side the case has.
    pub(super) fn count_slices(self, sizes: &Sizes) -> usize {
        match self {
            Self::RepeatedFailover => sizes.kills,
            // Upstream waits out the same timeouts each time, which take about a minute.
            Self::Failover(_, Loss::Silent) => sizes.pairs.min(2),
            Self::Kubelets | Self::IdleClusters | Self::Failover(..) => sizes.slow_pairs(),
            _ => sizes.pairs,
        }
    }

    pub(super) async fn prepare(self, side: &mut Side) -> Result<()> {
        match self {
            Self::Send(request) | Self::List(request) => {
                if request == Request::CreateCustom {
                    define_widgets(side).await?;
                }
                // A server may build a cache or an index for its first request.
                for client in side.clients() {
                    request.send(side, client).await?;
                }
            }
            Self::WatchByLabel => {
                let selector = |_| Selector::Group(WATCHED_GROUP.to_owned());
                side.watchers = Watcher::open(side, side.sizes.label_watchers(), selector).await?;
            }
            Self::WatchByNode => {
                side.add_nodes(side.sizes.watchers).await?;
                side.watchers = Watcher::open(side, side.sizes.watchers, Selector::node).await?;
            }
            Self::Kubelets => Box::pin(kubelets::prepare(side)).await?,
            Self::CreateClusters => Box::pin(failover::prepare_clusters(side)).await?,
            Self::Calm(_) => Box::pin(calm::prepare(side)).await?,
            Self::Failover(State::ManyPods, _) => Box::pin(failover::prepare(side, side.sizes.failover_pods)).await?,
            Self::RepeatedFailover => Box::pin(failover::prepare_repeated(side)).await?,
            Self::Latency | Self::Deployment | Self::Memory | Self::IdleClusters | Self::Failover(..) => {}
        }
        Ok(())
    }

    pub(super) async fn measure(self, side: &mut Side, slice: usize) -> Result<Vec<Figure>> {
        let cost = match self {
            Self::Send(request) => side.measure_cost(request.repeat(side, side.at_once().min(side.sizes.pods))).await?,
            Self::Deployment => side.measure_cost(deploy(side, slice)).await?,
            Self::WatchByLabel | Self::WatchByNode => side.measure_cost(self.create_watched(side)).await?,
            Self::List(request) => {
                let cost = side.measure_cost(request.repeat(side, side.clients().len())).await?;
                let mut figures = vec![("", side.unit(), cost.servers), ("/client", "ms of client CPU", cost.client)];
                if side.unit() == CPU {
                    figures.push(("/both", "ms of server and client CPU", cost.servers + cost.client));
                }
                return Ok(figures);
            }
            Self::Latency => return Ok(vec![("", "ms", measure_latency(side).await?)]),
            Self::Memory => return Ok(vec![("", "MiB", side.measure_mib()?)]),
            Self::Kubelets => return Box::pin(kubelets::measure(side, slice)).await,
            Self::CreateClusters => return Box::pin(failover::create_clusters(side, slice)).await,
            Self::IdleClusters => return failover::measure_idle_clusters(side, slice).await,
            Self::Calm(operation) => return Box::pin(calm::measure(side, operation)).await,
            Self::Failover(_, loss) => return Box::pin(failover::measure(side, loss)).await,
            Self::RepeatedFailover => return Box::pin(failover::measure_repeated(side)).await,
        };

        Ok(vec![("", side.unit(), cost.servers)])
    }

    /// Creates Pods and waits until the watchers have them. Returns how many.
    async fn create_watched(self, side: &Side) -> Result<usize> {
        let count = side.sizes.label_watchers();
        let watchers = &side.watchers;
        let pod = |_| {
            let number = side.take_number();
            if self == Self::WatchByLabel {
                for watcher in watchers {
                    watcher.expect(1);
                }
                manifests::pod(number, WATCHED_GROUP, number % side.filled_nodes())
            } else {
                watchers[number % watchers.len()].expect(1);
                manifests::pod(number, "created", number % watchers.len())
            }
        };

        // When instructions are counted, create one Pod at a time. Otherwise the machine's speed would decide how many
        // events the server sends to a watcher in one batch.
        let together = if side.at_once() == 1 { 1 } else { count };
        for _ in 0..count / together {
            side.create_all(CREATED, together, pod).await?;
            try_join_all(watchers.iter().map(Watcher::wait)).await?;
        }
        Ok(count)
    }
}

impl Request {
    /// Lets each client send this request until the slice is over. Returns how many were answered.
    async fn repeat(self, side: &Side, clients: usize) -> Result<usize> {
        let begun = Instant::now();
        let repeat = |number| async move {
            let mut answered = 0;
            while answered == 0 || begun.elapsed() < side.sizes.slice {
                self.send(side, side.client(number)).await?;
                answered += 1;
            }
            anyhow::Ok(answered)
        };
        let answered: Vec<usize> = try_join_all((0..clients).map(repeat)).await?;
        Ok(answered.iter().sum())
    }

    /// Sends this request for the next object, and checks the answer. Lists have `resourceVersion=0`, which allows
    /// upstream to answer from its watch cache.
    async fn send(self, side: &Side, client: &Client) -> Result<()> {
        let number = side.take_number();
        let pods = side.sizes.pods;
        let name = manifests::pod_name(number % pods);

        match self {
            Self::Get => {
                let pod = answers::get_pod(client, &format!("{FILLED}/{name}")).await?;
                ensure!(pod.metadata.name == name && pod.spec.is_some(), "not {name}: {pod:?}");
                Ok(())
            }
            Self::List(accept) => {
                let listed = answers::list_pods(client, &format!("{FILLED}?resourceVersion=0"), accept).await?;
                let is_right = |pod: &answers::Pod| {
                    pod.metadata.labels.contains_key("group") && pod.spec.is_none() == (accept == METADATA)
                };
                check_items(&listed, pods, is_right)
            }
            Self::Table => {
                let rows = answers::list_rows(client, &format!("{FILLED}?resourceVersion=0")).await?;
                check_items(&rows, pods, |row| row.cells.first().is_some_and(|name| *name == row.object.metadata.name))
            }
            Self::ListByLabel => {
                let group = number % side.groups();
                let expected = (pods - group).div_ceil(side.groups());
                list_selected(client, FILLED, &Selector::Group(group.to_string()), expected).await
            }
            Self::ListByNode => {
                let node = number % (side.filled_nodes() / 2) * 2;
                let expected = (pods - node).div_ceil(side.filled_nodes());
                list_selected(client, "/api/v1/pods", &Selector::node(node), expected).await
            }
            Self::Apply => {
                let path = format!("{DEPLOYMENTS}/applied?fieldManager=bench");
                let applied =
                    patch(client, &path, APPLY, &manifests::deployment("applied", 0), "/spec/replicas").await?;
                ensure!(applied["metadata"]["generation"] == 1, "the Deployment has changed: {applied}");
                Ok(())
            }
            Self::MergePatch => {
                let change = json!({"metadata": {"annotations": {"turn": number.to_string()}}});
                patch(client, &format!("{FILLED}/{name}"), MERGE, &change, "/metadata/annotations/turn").await.map(drop)
            }
            Self::Status => {
                let path = format!("{FILLED}/{name}/status");
                let status = manifests::pod_status(number);
                patch(client, &path, STRATEGIC, &status, "/status/containerStatuses/0/restartCount").await.map(drop)
            }
            Self::CreateConfigMap => answers::create(client, CONFIG_MAPS, &manifests::config_map(number)).await,
            Self::CreateCustom => answers::create(client, WIDGETS, &manifests::widget(number)).await,
            Self::CreatePod => {
                answers::create(client, CREATED, &manifests::pod(number, "created", number % side.filled_nodes())).await
            }
        }
    }
}

fn check_items<T: std::fmt::Debug>(items: &[T], expected: usize, is_right: impl Fn(&T) -> bool) -> Result<()> {
    ensure!(items.len() == expected, "a list has {} items instead of {expected}", items.len());
    let wrong = items.iter().find(|item| !is_right(item));
    ensure!(wrong.is_none(), "a list has a wrong item: {wrong:?}");
    Ok(())
}

async fn list_selected(client: &Client, path: &str, selector: &Selector, expected: usize) -> Result<()> {
    let listed = answers::list_pods(client, &format!("{path}?resourceVersion=0&{}", selector.query()), JSON).await?;
    check_items(&listed, expected, |pod| selector.selects(pod))
}

async fn define_widgets(side: &Side) -> Result<()> {
    answers::create(side.client(0), DEFINITIONS, &manifests::definition()).await?;
    let path = format!("{DEFINITIONS}/widgets.bench.example");
    side.client(0).wait_until("an established definition", &path, |found| condition(found, "Established")).await?;

    for client in side.clients() {
        client.wait_for(WIDGETS, 200).await?;
    }
    Ok(())
}

/// Creates a Deployment and waits until its Pods are bound. Returns their number.
async fn deploy(side: &Side, slice: usize) -> Result<usize> {
    let name = format!("deployed-{slice}");
    let pods = (((side.sizes.pods / 5).min(DEPLOYED_MAX) + slice) / side.sizes.pairs).max(1);
    let watcher = Watcher::open(side, 1, |_| Selector::Bound(name.clone())).await?.pop().context("a watcher")?;
    watcher.expect(pods);

    answers::create(side.client(slice), DEPLOYMENTS, &manifests::deployment(&name, pods)).await?;
    watcher.wait().await?;
    Ok(pods)
}

/// Creates one ConfigMap after the other for a slice, and returns the median latency in milliseconds.
async fn measure_latency(side: &Side) -> Result<f64> {
    let begun = Instant::now();
    let mut times = Histogram::default();
    for client in side.clients().iter().cycle() {
        let sent = Instant::now();
        Request::CreateConfigMap.send(side, client).await?;
        times.record(sent.elapsed());
        if begun.elapsed() >= side.sizes.slice {
            break;
        }
    }

    Ok(times.permille(500).context("no request was sent")?.as_secs_f64() * 1e3)
}
