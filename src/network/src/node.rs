//! [`Node`] is the agent's handle to the task that keeps the host's network up to date.
//!
//! The task writes the nftables *table* `ip quilt` and the routes whenever the cluster or the node's Pods change, and
//! restores them if another program removes them.
//!
//! The *cluster's network* is what the control plane tells this node: the address ranges, the other nodes, the
//! Services, the DNS settings, and the network *policy* of each Pod on this node.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;
use quilt_api_types::network::{ClusterNetwork, NodeRoute, Peering, Protocol};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{MissedTickBehavior, interval, timeout};
use tracing::{info, warn};

use crate::dns;
use crate::health::HealthChecks;
use crate::host::links::{Transport, Uplink};
use crate::host::routes::NextHop;
use crate::host::{self, FORWARDING, Missing, firewall, links, listeners, netfilter, routes};
use crate::layout::{Layout, Settings};
use crate::reachability::{self, Reachability};
use crate::rules::Rules;
use crate::stored::{HostPort, KEY_FILE, LocalPod, Stored};
use crate::wireguard::{self, PrivateKey, PublicKey, WireGuard};

/// How often failed steps are retried, and the table and the routes are checked for changes by other programs.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the host is searched for a new firewall, or for a control plane replica that has started on it.
const SEARCH_INTERVAL: Duration = Duration::from_secs(60);
/// The shorter search interval while a firewall or a conflicting route keeps Pods from being reached.
const SEARCH_AGAIN_INTERVAL: Duration = Duration::from_secs(10);
/// For how long a new Pod waits for the control plane to send its policy.
const POLICY_TIMEOUT: Duration = Duration::from_secs(30);
/// The file that lists the DNS servers of other nodes, which answer this node's Pods while this agent is down.
const NAME_SERVERS_FILE: &str = "name-servers";
/// The steps whose failure makes all Pods of the node unreachable. Routes are not among them, because a route may
/// fail on account of another node.
const CONNECT: &str = "connect pods";
const WRITE_RULES: &str = "write the rules of the node";
const SET_UP_WIREGUARD: &str = "set up WireGuard";

type Reply = oneshot::Sender<Result<(), String>>;

enum Request {
    Update(ClusterNetwork),
    SetReplicas(Vec<SocketAddrV4>),
    AddPod(String, LocalPod, Reply),
    RetainPods(Box<dyn Fn(&str) -> bool + Send>, Reply),
}

/// A handle to the node's network task. The task ends when the last clone is dropped, and leaves the host as it is.
#[derive(Clone, Debug)]
pub struct Node {
    pub layout: Arc<Layout>,
    /// The MTU for the links of Pods.
    pub mtu: u32,
    /// The cluster's complete network. Its maps have no `None` values, which stand for removed entries in an update.
    pub cluster: watch::Receiver<Arc<ClusterNetwork>>,
    /// The reason why Pods cannot be reached, with advice. `None` while they can.
    pub problem: watch::Receiver<Option<String>>,
    public_key: PublicKey,
    reachability: watch::Receiver<Reachability>,
    requests: mpsc::UnboundedSender<Request>,
}

impl Node {
    /// Sets the host up for the `stored` network, which must not be empty, and starts serving DNS. The connections of
    /// Pods to the API arrive at the returned listener. See [`Self::set_replicas`] for `replicas`.
    ///
    /// # Errors
    /// The host lacks something, or would drop the packets of Pods.
    pub async fn open(
        settings: Settings,
        stored: Stored,
        replicas: &[SocketAddrV4],
    ) -> Result<(Self, TcpListener), Missing> {
        let lock = host::lock().map_err(|error| {
            let what = format!("another agent runs containers on this host ({error})");
            Missing::new(what, "stop it, or give each agent a network namespace of its own")
        })?;
        let mut layout = Layout::new(settings, &stored.cluster.borrow())?;

        let peers = routes::peers(&layout, &stored.cluster.borrow());
        let overlap = routes::check_overlaps(&layout, &peers).await;
        let connected = overlap.clone().and(firewall::check(layout.pod_cidr).await);
        // A conflicting route of another program, or a firewall that drops the packets of Pods, prevents the agent's
        // start only if no Pods run yet. Pods that already run need an agent even then.
        if routes::pod_links().keys().all(|address| !layout.node.subnet.contains(address)) {
            connected.clone()?;
        }

        host::set_sysctl(FORWARDING, "1").map_err(|error| {
            Missing::new(error, "run the agent as root, or switch forwarding on: sysctl -w net.ipv4.ip_forward=1")
        })?;
        let transport = Transport::of(&stored.cluster.borrow());
        let mtu = links::create(&layout, &stored.directory, transport).await?.pod_mtu;
        if let Some(given) = layout.node.mtu.filter(|given| *given > mtu) {
            warn!(
                "--mtu {given} leaves no room for the headers of VXLAN or WireGuard on the link of this node: Pods get {mtu}"
            );
        }

        let at = |port| SocketAddr::from((layout.bridge_address(), port));
        let dns =
            dns::Server::bind(at(layout.node.dns_port), layout.node.resolv_conf.clone()).await.map_err(|error| {
                Missing::new(
                    format!("cannot serve DNS on {}: {error}", at(layout.node.dns_port)),
                    "choose another --dns-port",
                )
            })?;
        let no_port = |error| Missing::new(format!("cannot listen on {}: {error}", at(0)), "start the agent again");
        let listener = TcpListener::bind(at(0)).await.map_err(no_port)?;
        layout.gateway_port = listener.local_addr().map_err(no_port)?.port();

        let key_file = stored.directory.join(KEY_FILE);
        let key = PrivateKey::load_or_create(&key_file).map_err(|error| {
            Missing::new(format!("cannot read {}: {error}", key_file.display()), "delete it, to get a new key")
        })?;
        let public_key = key.public();

        let (sender, requests) = mpsc::unbounded_channel();
        let layout = Arc::new(layout);
        let cluster = stored.cluster.subscribe();
        let mut task = NetworkTask::new(Arc::clone(&layout), stored, key);
        task.replicas = replicas.to_vec();
        task.has_overlap = overlap.is_err();
        task.log(CONNECT, &connected);

        // Start with the stored list of the other nodes' DNS servers: an agent that keeps crashing has no time to find
        // those servers again.
        let last = std::fs::read_to_string(task.stored.directory.join(NAME_SERVERS_FILE)).unwrap_or_default();
        let last: Vec<SocketAddrV4> = last.lines().filter_map(|line| line.parse().ok()).collect();
        task.rules.set_name_servers(last.clone(), &cluster.borrow());
        task.find_local_replica().await;
        task.apply_table().await.map_err(|error| {
            let cure = "run the agent as root, with nft 1.0.2 and Linux 5.13 or later and the modules nft_nat, nft_masq, \
                        nft_ct, nft_fib_ipv4, nft_numgen and nft_reject_ipv4";
            Missing::new(format!("cannot write the rules of the node: {error}"), cure)
        })?;

        let mut servers = JoinSet::new();
        let problem = task.problem.subscribe();
        servers.spawn(dns.serve(cluster.clone()));
        task.apply().await;
        let (found, name_servers) = watch::channel(last);
        servers.spawn(dns::neighbours::follow(Arc::clone(&layout), cluster.clone(), found));
        let (probed, reachability) = watch::channel(Reachability::default());
        servers.spawn(reachability::follow(Arc::clone(&layout), cluster.clone(), probed));
        let followed = reachability.clone();
        tokio::spawn(async move {
            task.run(requests, name_servers, followed).await;
            drop(servers);
            drop(lock);
        });
        Ok((Self { layout, mtu, cluster, problem, public_key, reachability, requests: sender }, listener))
    }

    /// Returns what the other nodes need to contact this node, and which of them it cannot reach.
    #[must_use]
    pub fn peering(&self) -> Peering {
        Peering {
            public_key: self.public_key.to_base64(),
            wireguard_port: self.layout.node.wireguard_port,
            dns_port: self.layout.node.dns_port,
            unreachable: self.reachability.borrow().unreachable.clone(),
        }
    }

    /// Applies an update of the cluster's network from the control plane.
    pub fn update(&self, update: ClusterNetwork) {
        let _task_has_ended = self.requests.send(Request::Update(update));
    }

    /// Sets the API addresses of the replicas, whose ports no Service may take.
    pub fn set_replicas(&self, addresses: Vec<SocketAddrV4>) {
        let _task_has_ended = self.requests.send(Request::SetReplicas(addresses));
    }

    /// Returns once the policy and the host ports of a Pod are in force.
    ///
    /// # Errors
    /// They cannot be put in force now. No container of the Pod may start.
    pub async fn add_pod(&self, uid: &str, address: Ipv4Addr, host_ports: &[HostPort]) -> Result<(), String> {
        let subnet = self.layout.node.subnet;
        if !subnet.contains(&address) {
            return Err(format!(
                "the pod has the address {address}, which is not in the node's subnet {subnet}: \
                 the container runtime uses another CNI configuration than the agent's"
            ));
        }

        let wireguard = self.cluster.borrow().wireguard.then_some((Protocol::Udp, self.layout.node.wireguard_port));
        let is_reserved = |port: &&HostPort| {
            self.layout.is_reserved(port.protocol, port.host_port) || wireguard == Some((port.protocol, port.host_port))
        };
        if let Some(port) = host_ports.iter().find(is_reserved) {
            return Err(format!(
                "hostPort {} is reserved for SSH, replicas and agents: choose another",
                port.host_port
            ));
        }

        let pod = LocalPod { address, host_ports: host_ports.to_vec(), last_policy: None };
        let added = timeout(POLICY_TIMEOUT, self.request(|reply| Request::AddPod(uid.to_owned(), pod, reply))).await;
        added.unwrap_or_else(|_| Err("the control plane has not sent the network policy of the pod".to_owned()))
    }

    /// Removes the rules of the Pods for whose uid `keep` returns false.
    pub async fn retain_pods(&self, keep: impl Fn(&str) -> bool + Send + 'static) {
        let _is_retried = self.request(|reply| Request::RetainPods(Box::new(keep), reply)).await;
    }

    async fn request(&self, request: impl FnOnce(Reply) -> Request) -> Result<(), String> {
        let (reply, response) = oneshot::channel();
        let _dropped_with_its_reply = self.requests.send(request(reply));
        response.await.unwrap_or_else(|_| Err("the pod or the agent is stopping".to_owned()))
    }
}

/// Returns a node without its readiness, on which no route depends.
fn ignore_readiness(node: Option<&NodeRoute>) -> Option<NodeRoute> {
    let mut node = node?.clone();
    if let Some(contact) = &mut node.contact {
        contact.is_ready = false;
    }
    Some(node)
}

struct NetworkTask {
    layout: Arc<Layout>,
    stored: Stored,
    rules: Rules,
    health_checks: HealthChecks,
    wireguard: WireGuard,
    /// The API addresses of the replicas that the agent knows.
    replicas: Vec<SocketAddrV4>,
    /// The ports at which a replica on this host listens.
    local_ports: BTreeSet<u16>,
    /// The kernel's handle of the table that was written last. `None` if the table has to be written anew.
    table_handle: Option<Vec<u8>>,
    /// The fingerprint of the routes after they were last written. `None` if they have to be written anew.
    routes: Option<String>,
    /// Pods whose policy has not arrived yet.
    waiting: Vec<(String, LocalPod, Reply)>,
    /// Requests that wait for the next nftables transaction, with the address of the Pod that they add.
    replies: Vec<(Option<Ipv4Addr>, Reply)>,
    /// The last error of each step that fails, so that it is logged once.
    errors: BTreeMap<&'static str, String>,
    problem: watch::Sender<Option<String>>,
    /// Whether a route of another program conflicted with the cluster's address ranges at the last check.
    has_overlap: bool,
}

impl NetworkTask {
    fn new(layout: Arc<Layout>, stored: Stored, key: PrivateKey) -> Self {
        let mut health_checks = HealthChecks::default();
        let cluster = Arc::clone(&stored.cluster.borrow());
        health_checks.update(cluster.services.keys(), &cluster);
        Self {
            rules: Rules::new(Layout::clone(&layout)),
            layout,
            stored,
            health_checks,
            wireguard: WireGuard::new(key),
            replicas: Vec::new(),
            local_ports: BTreeSet::new(),
            table_handle: None,
            routes: None,
            waiting: Vec::new(),
            replies: Vec::new(),
            errors: BTreeMap::new(),
            problem: watch::Sender::default(),
            has_overlap: false,
        }
    }

    async fn run(
        mut self,
        mut requests: mpsc::UnboundedReceiver<Request>,
        mut name_servers: watch::Receiver<Vec<SocketAddrV4>>,
        reachability: watch::Receiver<Reachability>,
    ) {
        let mut checks = interval(CHECK_INTERVAL);
        let mut searched = Instant::now();
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            tokio::select! {
                request = requests.recv() => match request {
                    Some(request) => self.handle(request),
                    None => return self.wireguard.close().await,
                },
                Ok(()) = name_servers.changed() => self.set_name_servers(name_servers.borrow().clone()),
                _ = checks.tick() => {
                    self.find_losses();
                    let result = self.wireguard.try_addresses(&reachability.borrow().silent);
                    self.log("choose the addresses of peers for WireGuard", &result);
                }
            }

            while let Ok(request) = requests.try_recv() {
                self.handle(request);
            }
            self.admit_pods();
            self.apply().await;

            let search_interval =
                if self.errors.contains_key(CONNECT) { SEARCH_AGAIN_INTERVAL } else { SEARCH_INTERVAL };
            if searched.elapsed() > search_interval {
                let result = self.find_obstacle().await;
                self.log(CONNECT, &result);
                self.find_local_replica().await;
                searched = Instant::now();
            }
        }
    }

    fn set_name_servers(&mut self, servers: Vec<SocketAddrV4>) {
        let text = servers.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n");
        let _found_again = std::fs::write(self.stored.directory.join(NAME_SERVERS_FILE), text);
        self.rules.set_name_servers(servers, &self.stored.cluster.borrow());
    }

    async fn find_obstacle(&mut self) -> Result<(), Missing> {
        if self.has_overlap {
            let peers = routes::peers(&self.layout, &self.stored.cluster.borrow());
            routes::check_overlaps(&self.layout, &peers).await?;
            self.has_overlap = false;
        }
        firewall::check(self.layout.pod_cidr).await
    }

    fn handle(&mut self, request: Request) {
        match request {
            Request::Update(update) => {
                let had_wireguard = self.stored.cluster.borrow().wireguard;
                let replaced = self.stored.update(update);
                let cluster = self.stored.cluster.borrow();
                self.rules.update(&replaced, &cluster, &self.stored.pods);
                self.health_checks.update(replaced.services.keys(), &cluster);
                let has_moved = |(name, old): (&String, &Option<NodeRoute>)| {
                    ignore_readiness(old.as_ref()) != ignore_readiness(cluster.nodes.get(name).and_then(Option::as_ref))
                };
                if had_wireguard != cluster.wireguard {
                    self.table_handle = None;
                    self.routes = None;
                } else if replaced.nodes.iter().any(has_moved) {
                    self.routes = None;
                }
            }
            Request::SetReplicas(addresses) => {
                self.replicas = addresses;
                self.reserve_ports();
            }
            Request::AddPod(uid, pod, reply) => self.waiting.push((uid, pod, reply)),
            Request::RetainPods(keep, reply) => {
                self.waiting.retain(|(uid, ..)| keep(uid));
                self.retain_pods(|uid, _| keep(uid));
                self.replies.push((None, reply));
            }
        }
    }

    async fn find_local_replica(&mut self) {
        self.local_ports = spawn_blocking(listeners::ports_of_other_processes).await.unwrap_or_default();
        self.reserve_ports();
    }

    fn reserve_ports(&mut self) {
        let local = self.local_ports.iter().map(|port| SocketAddrV4::new(self.layout.node.address, *port));
        self.rules.set_replicas(&local.chain(self.replicas.iter().copied()).collect::<Vec<_>>());
    }

    fn retain_pods(&mut self, keep: impl Fn(&str, &LocalPod) -> bool) {
        for (uid, _) in self.stored.pods.extract_if(.., |uid, pod| !keep(uid, pod)) {
            self.rules.set_pod(&uid, None, &self.stored.cluster.borrow());
        }
    }

    /// Adds the Pods whose policy is known.
    fn admit_pods(&mut self) {
        for (uid, mut pod, reply) in std::mem::take(&mut self.waiting) {
            pod.last_policy = self.stored.pods.get(&uid).and_then(|known| known.last_policy.clone());
            if pod.last_policy.is_some() || self.stored.cluster.borrow().pods.contains_key(&uid) {
                // Remove any other Pod that is stored with this address, which can happen after a reboot.
                self.retain_pods(|other, known| other == uid || known.address != pod.address);
                self.rules.set_pod(&uid, Some(&pod), &self.stored.cluster.borrow());
                self.replies.push((Some(pod.address), reply));
                self.stored.pods.insert(uid, pod);
            } else if !reply.is_closed() {
                self.waiting.push((uid, pod, reply));
            }
        }
    }

    /// Marks the table and the routes for rewriting if another program has changed them.
    fn find_losses(&mut self) {
        if self.table_handle.is_some() && netfilter::table_handle().is_ok_and(|handle| handle != self.table_handle) {
            warn!("another program has removed or replaced the nftables table ip quilt: writing it again");
            self.table_handle = None;
        }
        self.routes.take_if(|routes| *routes != routes::fingerprint());
    }

    /// Carries out all pending changes, beginning with the table and the routes, which traffic depends on.
    async fn apply(&mut self) {
        let table = self.apply_table().await;
        self.log(WRITE_RULES, &table);

        if self.routes.is_none() {
            let result = self.apply_routes().await;
            self.log("write the routes of the node", &result);
        }

        if table.is_ok() && self.rules.may_have_stale_flows() {
            let result = self.delete_stale_flows().await;
            self.log("delete the UDP flows of endpoints that are gone", &result);
        }

        let result = self.stored.save().await;
        self.log("store the network of the cluster", &result);

        for (address, reply) in std::mem::take(&mut self.replies) {
            let result = match address {
                Some(address) if table.is_ok() => self.attach_pod(address).await,
                _ => table.clone(),
            };
            let _has_given_up = reply.send(result);
        }

        let result = self.health_checks.listen(&self.layout.node.name, &self.stored.cluster).await;
        self.log("answer health checks", &result);
    }

    async fn apply_table(&mut self) -> Result<(), String> {
        if self.table_handle.is_some() {
            let Err(error) = netfilter::apply(&self.rules.take_transaction()).await else { return Ok(()) };
            warn!(%error, "cannot change the nftables table ip quilt: writing it again");
            self.table_handle = None;
        }

        self.rules.rebuild(&self.stored.cluster.borrow(), &self.stored.pods);
        netfilter::replace(self.rules.take_transaction()).await?;
        self.table_handle = netfilter::table_handle().map_err(|error| format!("cannot read the table: {error}"))?;
        Ok(())
    }

    async fn apply_routes(&mut self) -> Result<(), String> {
        let transport = Transport::of(&self.stored.cluster.borrow());
        let created = links::create(&self.layout, &self.stored.directory, transport).await;
        let uplink = created.map_err(|missing| missing.to_string())?;

        let mut peers = routes::peers(&self.layout, &self.stored.cluster.borrow());
        let encrypted = self.apply_wireguard(transport, &uplink).await;
        self.log(SET_UP_WIREGUARD, &encrypted.as_ref().map(drop));
        peers.extend(encrypted.iter().flatten().map(|subnet| (*subnet, NextHop::WireGuard)));
        routes::apply(&self.layout, &uplink, &peers).await?;

        host::set_sysctl(FORWARDING, "1")?;
        host::route_localnet(&self.stored.directory)?;
        host::keep_half_closed_connections();

        self.routes = encrypted.is_ok().then(routes::fingerprint);
        Ok(())
    }

    /// Starts, updates or stops WireGuard. Returns the subnets that it leads to.
    async fn apply_wireguard(&mut self, transport: Transport, uplink: &Uplink) -> Result<Vec<Ipv4Net>, String> {
        if transport == Transport::Plain {
            self.wireguard.close().await;
            return Ok(Vec::new());
        }

        let peers = wireguard::list_peers(&self.layout, &self.stored.cluster.borrow(), self.wireguard.public_key());
        let subnets = peers.values().flat_map(|peer| peer.subnets.clone()).collect();
        self.wireguard.apply(&self.layout, uplink, peers).await?;
        Ok(subnets)
    }

    async fn attach_pod(&mut self, address: Ipv4Addr) -> Result<(), String> {
        let link = routes::pod_links().remove(&address).ok_or_else(|| format!("no veth link leads to {address}"))?;
        links::attach(&self.layout, &link).await
    }

    async fn delete_stale_flows(&mut self) -> std::io::Result<()> {
        let mut flows = spawn_blocking(netfilter::list_udp_flows).await??;
        flows.retain(|flow| self.rules.is_stale_flow(flow.frontend, flow.endpoint, host::has_address));
        spawn_blocking(move || netfilter::delete_flows(&flows)).await??;
        self.rules.mark_flows_checked();
        Ok(())
    }

    /// Records the result of a step. A result is logged only if it differs from the step's previous one. An error of
    /// `CONNECT`, `WRITE_RULES` or `SET_UP_WIREGUARD` is also published in `problem`.
    fn log(&mut self, step: &'static str, result: &Result<(), impl Display>) {
        match result.as_ref().map_err(ToString::to_string) {
            Ok(()) => {
                let Some(_) = self.errors.remove(step) else { return };
                info!("the agent can {step} again");
            }
            Err(error) => {
                let previous = self.errors.insert(step, error.clone());
                if previous.as_ref() == Some(&error) {
                    return;
                }
                warn!("cannot {step}: {error}");
            }
        }

        let describe = |step| Some(format!("the agent cannot {step}: {}", self.errors.get(step)?));
        self.problem.send_replace([CONNECT, WRITE_RULES, SET_UP_WIREGUARD].into_iter().find_map(describe));
    }
}
