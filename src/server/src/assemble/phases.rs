//! One run of a replica, from binding its ports to closing its log. [`serve`] lists the phases in order, and each phase
//! is a function below it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use quilt_agent::ReplicaDisk;
use quilt_controllers::Controllers;
use quilt_host::audit::AuditLog;
use quilt_host::exit::{Failure, Hinted};
use quilt_host::identity::renewal::Renewal;
use quilt_host::identity::{ReplicaIdentity, first_start, names, root_key, stand_in};
use quilt_host::options::{KvApi, Options, Start};
use quilt_host::signals::termination;
use quilt_host::tls::files::{self, ReplicaFiles};
use quilt_host::tls::sni::{ApiCertificates, SniCertificates};
use quilt_host::{identity, machine};
use quilt_kube_api::access::authn::credential::is_tenant_disabled;
use quilt_kube_api::audit::Audit;
use quilt_kube_api::store::candidates::delete_unused_indexes;
use quilt_kube_api::write::admission::reviewer_of_controller;
use quilt_kube_api::{Api, ApiOptions, Server};
use quilt_proto::Key;
use quilt_raft::{ClusterMemory, Leadership, LevelHold, Parts, Replica, TransportOptions};
use quilt_scheduler::Scheduler;
use quilt_storage::{Home, Identity, LogEngine};
use quilt_tls::Acceptor;
use rustls::client::ResolvesClientCert;
use tokio::net::TcpListener;
use tokio::runtime::Handle;

use super::ports::{self, ApiListeners};
use super::tasks::Tasks;
use super::watchdog::{ShutdownWatchdog, SystemdWatchdog};
use super::{about, advertise, memory, reverted};
use crate::backup::volumes::VolumeStore;
use crate::connections::{ConnectionLimits, Connections};
use crate::console::origins::KnownOrigins;
use crate::console::{Console, Port};
use crate::databases::DatabaseMonitor;
use crate::floating::{FloatingAddress, Serving};
use crate::kv::{self, Credentials, Kv};
use crate::listener::{self, Proxies, Services};
use crate::operator::{self, PublicNames, Workers};

/// Deadline of one attempt to create the *first objects* of a new control plane: the tenant and the cluster `default`,
/// and the first API keys.
const BOOTSTRAP_DEADLINE: Duration = Duration::from_secs(10);

/// How long a stopping leader waits for another replica to take over.
const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// The runtimes beside that of the API.
#[derive(Clone, Copy)]
pub(super) struct Runtimes<'a> {
    /// Parses large objects.
    pub(super) parsers: &'a Handle,
    /// Runs controllers and scheduler.
    pub(super) controllers: &'a Handle,
    /// Runs those of the built-in tenant.
    pub(super) built_in: &'a Handle,
}

/// Runs the replica until a signal or a rolling restart stops it, or until it fails.
pub(super) async fn serve(options: &Options, runtimes: Runtimes<'_>, limits: ConnectionLimits) -> anyhow::Result<()> {
    let identity = load_identity(options)?;
    let sni = open_sni_certificates(options)?;
    let audit_log = options.audit.as_ref().map(AuditLog::new).transpose()?;

    // The ports are bound first, so that a replica that cannot be reached does not start.
    let listeners = ApiListeners::bind(options).await?;
    let peer_listener = ports::bind(options.peer.listen, "--peer-listen").await?;

    let hold = LevelHold::default();
    // Keep the *feature level*, which decides which features replicas may write to their data, from rising if the
    // directory already has data: an earlier release may have to read that data again. `Restarts`, the worker for
    // rolling restarts, lifts this hold.
    hold.set(!matches!(Home::identity_of(&options.data_dir), Ok(None)));
    let home = open_data_dir(options, &identity)?;
    // This fails if another replica has announced the same file system, which serves as well.
    let _disk =
        ReplicaDisk::announce(&options.data_dir).inspect_err(|error| tracing::debug!(%error, "disk not announced"));

    // Corrupt data is repaired from the peers, which may take indefinitely long. Close the ports meanwhile, so that
    // clients turn to another replica at once.
    let mut listeners = Some(listeners);
    if home.snapshots.missing().is_some() || home.log.loss().is_some() {
        drop(listeners.take());
    }

    // The wait for Raft to open and the later wait for the replica's end share this future, because a signal is lost
    // while nothing listens for it.
    let mut terminated = std::pin::pin!(termination());
    let memory = ClusterMemory::new(memory::limit_bytes(options).unwrap_or(u64::MAX), memory::used_bytes);
    // The replica counts as loading from its first answer to a peer, which comes before its controllers exist.
    let starting = memory.loading().begin();
    let opened = open_replica(options, &identity, &home, &hold, &memory, peer_listener, terminated.as_mut()).await?;
    let Some(replica) = opened else { return Ok(()) };
    let mut listeners = match listeners {
        Some(listeners) => listeners,
        None => ApiListeners::bind(options).await?,
    };

    let renewal = Renewal::start(&replica, &identity, &options.data_dir, options.own_names())?;
    if options.start == Start::Bootstrap && !replica.admin().is_initialized().await? {
        replica.admin().initialize(options.members.iter().cloned().collect()).await?;
    }

    let mut tasks = Tasks::default();
    let audit = audit_log.map(|log| start_audit(&mut tasks, log));
    let api = Api::new(api_options(options, &renewal, runtimes.parsers, audit), replica.clone());
    start_controllers(&mut tasks, &api, &memory, runtimes, renewal.has_own_certificate(), options.history_window);
    drop(starting);
    let workers = start_workers(&mut tasks, options, &api, &home, hold, Arc::clone(&sni));
    let databases = start_database_monitor(&mut tasks, &api, &home, Arc::clone(&memory));

    let ui_origins = options.ui.as_ref().map(|ui| ui.origins.clone()).unwrap_or_default();
    let data_dir = options.data_dir.clone();
    tasks.spawn_until_stop(about::run(Arc::clone(&api), memory, databases, workers.clone(), data_dir, ui_origins));
    start_housekeeping(&mut tasks, options, &identity, &api);

    let acceptor = identity::acceptor(Arc::new(ApiCertificates { sni, serving: Arc::clone(&renewal.serving) }));
    let services = start_services(&mut tasks, options, &identity, &api, &home, workers.clone(), acceptor.clone());
    if let Some(listener) = listeners.metrics.take() {
        tasks.spawn_until_stop(operator::metrics::serve(listener, Arc::clone(&api)));
    }
    start_listeners(&mut tasks, listeners, acceptor, services, limits, Arc::clone(&workers.floating));
    tasks.spawn_until_stop(renewal.keep_current());

    quilt_host::signals::notify_ready();
    let watchdog = SystemdWatchdog::start();
    tasks.spawn_until_stop(watchdog.send_keep_alives(replica.clone()));
    tracing::info!(replica = options.id.0, listen = %options.listen, version = quilt_host::version::full(), "replica is starting");

    let result = wait_for_end(options, &identity, &replica, &workers, terminated).await;
    shut_down(&api, tasks, home, result).await
}

/// Reads the replica's identity (its certificates and keys) from the data directory. A new single replica creates the
/// identity first.
fn load_identity(options: &Options) -> anyhow::Result<ReplicaIdentity> {
    let _only_writer = files::lock_for_keys(&options.data_dir)?;
    let paths = ReplicaFiles::new(&options.data_dir);
    if !paths.bootstrap().exists() {
        if options.members.len() > 1 {
            return Err(Failure::Refused(format!(
                "directory '{}' has no certificates, which a control plane of several replicas needs",
                options.data_dir.display()
            )))
            .hint(
                "copy the directory that `quiltd init` wrote for this replica, or leave out --initial-cluster to start \
                 with a single replica",
            );
        }
        identity::create(&paths, options.id, &machine::names(options.listen, None, &options.own_names()))?;
    }

    identity::load(&options.data_dir, options.id, options.own_names())
}

fn open_sni_certificates(options: &Options) -> anyhow::Result<Arc<SniCertificates>> {
    let mut files = options.public.tls_sni_cert_key.clone();
    files.extend(stand_in::find_public_files(&ReplicaFiles::new(&options.data_dir))?);
    let sni = SniCertificates::open(&files)?;

    // A wildcard easily covers the host name of the replica, by which agents and new replicas may know it.
    let host = names::host_of(options.peer_address()).to_ascii_lowercase();
    if sni.has_name(&host) {
        tracing::warn!(
            host,
            "clients that use this host name get the public certificate, and fail if they have only ca.crt: \
             name the public names in --tls-sni-cert-key CERT,KEY:NAME"
        );
    }

    Ok(Arc::new(sni))
}

fn open_data_dir(options: &Options, identity: &ReplicaIdentity) -> anyhow::Result<Home> {
    let owner = Identity { cluster: identity.control_plane.clone(), replica: options.id.0 };
    let home = Home::open(&options.data_dir, owner).context("cannot open the data directory")?;
    root_key::check_state(&identity.root_key, &home)?;

    if home.has_reverted_state() {
        reverted::save_state(&home)
            .context("cannot save the state of the reverted data directory before its repair")
            .hint("make room on the disk, or remove this replica and let it join again")?;
    }
    Ok(home)
}

/// Starts Raft, which may wait for a peer if the state has to be restored from one. Returns `None` if a signal ends the
/// wait.
async fn open_replica(
    options: &Options,
    identity: &ReplicaIdentity,
    home: &Home,
    hold: &LevelHold,
    memory: &ClusterMemory,
    listener: TcpListener,
    terminated: impl Future<Output = ()>,
) -> anyhow::Result<Option<Replica>> {
    let transport = TransportOptions { listener: listener.into_std()?, identity: identity.peer_identity()? };
    let settings = quilt_raft::Options {
        epoch: home.epoch(),
        checks_contact: true,
        level_hold: hold.clone(),
        loading: memory.loading().clone(),
        log_keep_bytes: options.log_keep_bytes,
        history_window: options.history_window,
        peers: options.members.iter().cloned().collect(),
        is_routine,
        ..quilt_raft::Options::new(options.id, identity.control_plane.clone())
    };
    let replica = tokio::select! {
        opened = Replica::open(settings, Parts::from_home(home), Some(transport)) => {
            opened.context("cannot start the replica")?
        }
        () = terminated => return Ok(None),
    };

    // Check again that the root key (the encryption key) matches the state: the Raft log may have had entries that the
    // stored state lacked.
    let checked = identity.root_key.check(&replica.own_view(), &options.data_dir);
    if let Err(error) = checked {
        replica.shutdown().await;
        return Err(error);
    }
    Ok(Some(replica))
}

fn start_audit(tasks: &mut Tasks, log: AuditLog) -> Arc<Audit> {
    let audit = Arc::clone(&log.audit);
    tasks.audit_writer = Some((Arc::clone(&audit), tokio::task::spawn_blocking(log.writer())));
    tasks.spawn_until_stop(log.follow_policy());
    audit
}

fn api_options(options: &Options, renewal: &Renewal, parsers: &Handle, audit: Option<Arc<Audit>>) -> ApiOptions {
    ApiOptions {
        resources: memory::describe_resources(options),
        parsers: Some(parsers.clone()),
        agent_credential: Some(Arc::clone(&renewal.serving) as Arc<dyn ResolvesClientCert>),
        audit,
        serving_ca: renewal.serving_ca.clone(),
        advertise: advertise::address(options),
        webhook_allow: options.webhook_allow.clone(),
        node_allow: options.node_allow.clone(),
        external: options.external.clone(),
        ..ApiOptions::new(env!("CARGO_PKG_VERSION"), renewal.root_key.clone())
    }
}

/// Whether a key is a Lease, an Event or a key of the key-value API. Leases and Events are most of the writes in a calm
/// cluster, and neither authorization nor admission reads them.
fn is_routine(key: &Key) -> bool {
    let parts = key.parts();
    matches!((parts.group, parts.resource), ("coordination.k8s.io", "leases") | ("", "events") | (kv::GROUP, _))
}

/// Starts the controllers and the scheduler, which work while this replica leads. The controllers publish the control
/// plane's CA to Pods only if `has_own_certificate`; otherwise the operator has installed a certificate of another CA,
/// and gives Pods that CA.
fn start_controllers(
    tasks: &mut Tasks,
    api: &Arc<Api>,
    memory: &Arc<ClusterMemory>,
    runtimes: Runtimes<'_>,
    has_own_certificate: bool,
    history_window: Duration,
) {
    let writer = Arc::clone(&api.writer);
    let ca = api.options.serving_ca.clone();
    let budgets = Arc::clone(&api.budgets);
    let controllers = Controllers::new(api.replica.clone(), Arc::clone(memory))
        .keeping_data_for(history_window)
        .limiting_finished_pods(move |cluster| budgets.finished_pods_share(cluster))
        .publishing_ca(move || {
            let pem = ca.get();
            if has_own_certificate && !pem.is_empty() { Some(pem) } else { None }
        })
        .reviewed_by(move |cluster, account| reviewer_of_controller(&writer, cluster, account));

    let reader = Arc::clone(api);
    let runtime = Handle::current();
    let controllers = controllers.reading_metrics(Arc::new(move |cluster: &str, group, path| {
        let request = runtime.spawn(Arc::clone(&reader).read_metrics(cluster.to_owned(), group, path));
        Box::pin(async move { request.await.map_err(|error| error.to_string())? })
    }));

    let writer = Arc::clone(&api.writer);
    let scheduler = Scheduler::new(api.replica.clone(), Arc::clone(memory))
        .reviewed_by(move |cluster| reviewer_of_controller(&writer, cluster, "system:kube-scheduler"));
    let binder = scheduler.clone();
    let controllers =
        controllers.proposing_through(move |cluster, proposals| binder.propose_with_bindings(cluster, proposals));

    let controller_metrics = controllers.metrics();
    let scheduler_metrics = scheduler.metrics();
    let memory = Arc::clone(memory);
    api.add_metrics(move |registry| {
        controller_metrics.register(registry);
        scheduler_metrics.register(registry);
        memory.register_metrics(registry);
    });

    let binder = scheduler.clone();
    controllers.serve_reconcile(move |cluster| {
        let binder = binder.clone();
        async move { binder.schedule_now(&cluster).await }
    });

    api.replica.set_built_in_runtime(runtimes.built_in);
    // While this guard lives, tasks are spawned on the runtime of the controllers.
    let _on_their_threads = runtimes.controllers.enter();
    tasks.spawn(|stop| controllers.run(stop));
    tasks.spawn(|stop| scheduler.run(stop));
}

fn start_workers(
    tasks: &mut Tasks,
    options: &Options,
    api: &Arc<Api>,
    home: &Home,
    level_hold: LevelHold,
    sni: Arc<SniCertificates>,
) -> Workers {
    tasks.spawn_until_stop(Arc::clone(&sni).follow_files());
    let public = PublicNames { sni, of_proxies: options.public.proxy_name.clone() };

    let workers = Workers::new(api, home, options.listen, level_hold, public);
    tasks.spawn_until_stop(Arc::clone(&workers.backups).run());
    tasks.spawn_until_stop(Arc::clone(&workers.claim_alarm).run(api.replica.clone()));
    tasks.spawn_until_stop(Arc::clone(&workers.root_rotation).run());
    tasks.spawn_until_stop(Arc::clone(&workers.restarts).run());

    let states = Arc::clone(&workers.add_ons);
    let add_ons = crate::add_ons::run(Arc::clone(api), states, options.add_ons.clone(), options.add_on_dir.clone());
    tasks.spawn_until_stop(add_ons);
    workers
}

/// Starts to sample RocksDB's statistics, and registers them and the memory metrics.
fn start_database_monitor(
    tasks: &mut Tasks,
    api: &Arc<Api>,
    home: &Home,
    memory: Arc<ClusterMemory>,
) -> Arc<DatabaseMonitor> {
    let monitor = DatabaseMonitor::new();
    tasks.spawn_until_stop(Arc::clone(&monitor).run(Arc::clone(&home.log), home.state.clone()));

    // The closure gets only a weak reference, because the API owns the closure. With a strong one, the API would never
    // be dropped, and would keep the databases open.
    let weak_api = Arc::downgrade(api);
    let databases = Arc::clone(&monitor);
    api.add_metrics(move |registry| {
        databases.register_metrics(registry);
        if let Some(api) = weak_api.upgrade() {
            crate::memory_metrics::register(registry, &api, &databases, &memory);
        }
    });

    monitor
}

/// Starts the background tasks of the API, such as creating the first objects and adding joining replicas to Raft.
fn start_housekeeping(tasks: &mut Tasks, options: &Options, identity: &ReplicaIdentity, api: &Arc<Api>) {
    let replica = &api.replica;
    let data_dir = &options.data_dir;
    replica.serve(operator::status::SERVICE, operator::status::service(replica));
    let observed = replica.clone();
    api.add_metrics(move |registry| operator::metrics::register(registry, &observed.status(), observed.wall_ms()));

    let mut first = identity.first_objects.clone();
    let root_key = identity.root_key.key.clone();
    first.ranges = options.ranges;
    tasks.spawn_until_stop(options.ranges.warn_of_ignored(replica.clone()));
    tasks.spawn_until_stop(first_start::bootstrap(
        replica.clone(),
        first,
        root_key,
        BOOTSTRAP_DEADLINE,
        data_dir.clone(),
    ));

    tasks.spawn(|stop| quilt_kube_api::leader::endpoints::run(Arc::clone(&api.writer), stop));
    tasks.spawn(|stop| quilt_kube_api::leader::joining::run(Arc::clone(&api.writer), stop));
    tasks.spawn(|stop| quilt_kube_api::history::restore::run(Arc::clone(&api.writer), stop));
    tasks.spawn(|stop| quilt_kube_api::leader::api_services::run(Arc::clone(&api.writer), stop));

    if let Some(external) = &options.external {
        tasks.spawn(|stop| Arc::clone(external).follow(stop));
    }
    tasks.spawn(|stop| quilt_kube_api::limits::run(Arc::clone(&api.limits), stop));
    tasks.spawn(|stop| Arc::clone(api).scrape_kubelets(Api::SCRAPE_INTERVAL, stop));
    tasks.spawn(|stop| delete_unused_indexes(Arc::clone(&api.store), is_tenant_disabled, stop));
    tasks.spawn(|stop| quilt_api::sweep_clusters(Arc::clone(api), stop));
    tasks.spawn(|stop| operator::queue::run(replica.clone(), stop));
    tasks.spawn_until_stop(log_leadership(replica.clone()));
}

async fn log_leadership(replica: Replica) {
    let mut leadership = replica.leadership();
    loop {
        match *leadership.borrow_and_update() {
            Leadership::Leader(id) => tracing::info!(replica = id.replica.0, term = id.term, "this replica leads"),
            Leadership::Follower => tracing::info!(replica = replica.id().0, "this replica follows"),
        }
        if leadership.changed().await.is_err() {
            return;
        }
    }
}

/// Builds the services of the API port: the Kubernetes API, the Quilt API with the operator routes, the console, and
/// the key-value API if it is enabled.
fn start_services(
    tasks: &mut Tasks,
    options: &Options,
    identity: &ReplicaIdentity,
    api: &Arc<Api>,
    home: &Home,
    workers: Workers,
    acceptor: Acceptor,
) -> Services {
    let volumes: Arc<dyn quilt_api::BackupStore> = VolumeStore::new(api, home.dir());
    tasks.spawn(|stop| quilt_api::sweep_backups(Arc::clone(api), Arc::clone(&volumes), stop));

    let mut quilt = quilt_api::mount(Arc::clone(api), Some(volumes));
    let ask_agent = axum::middleware::from_fn_with_state(Arc::clone(&workers.restarts), operator::restart::ask_agent);
    quilt.router = quilt.router.layer(ask_agent);
    quilt.router = quilt.router.merge(operator::router(api, home, &identity.first_objects.admin_key_sha256, workers));

    let kv = if matches!(options.kv_api, KvApi::On) {
        let credentials = Credentials::new(api.replica.clone());
        tasks.spawn_until_stop(credentials.clone().invalidate_on_change());
        Some(Kv::new(api.replica.clone(), credentials))
    } else {
        None
    };

    let console = Console { origins: KnownOrigins::load(&options.data_dir), port: Port::Api };
    tasks.spawn_until_stop(Arc::clone(&console.origins).follow(api.replica.clone()));
    tasks.spawn_until_stop(Arc::clone(api).end_outdated_console_tokens());

    let server = Server::new(Arc::clone(api), vec![Arc::clone(api).console_mount(), quilt]);
    let proxies = Arc::new(Proxies { trusted: options.public.trusted_proxy.clone(), passthrough: Some(acceptor) });
    Services { server, kv, console: Some(console), proxies, replica: api.replica.clone() }
}

fn start_listeners(
    tasks: &mut Tasks,
    listeners: ApiListeners,
    acceptor: Acceptor,
    services: Services,
    limits: ConnectionLimits,
    floating: Arc<FloatingAddress>,
) {
    let connections = Connections::new(limits, services.replica.pools());

    if let Some(plain) = listeners.plain {
        let services = services.on(Port::Plain);
        tasks.spawn_watching(|stopping| listener::serve(plain, None, services, Arc::clone(&connections), stopping));
    }

    if let Some((socket, ui)) = listeners.ui {
        let tls = Some(ui.acceptor.clone());
        let services = services.on(Port::Ui);
        tasks.spawn_watching(|stopping| listener::serve(socket, tls, services, Arc::clone(&connections), stopping));
        tasks.spawn_until_stop(ui.follow_certificate());
    }

    let serving = Serving { tls: acceptor.clone(), services: services.clone(), connections: Arc::clone(&connections) };
    tasks.spawn(|stop| floating.run(serving, stop));
    tasks.spawn_watching(|stopping| listener::serve(listeners.tls, Some(acceptor), services, connections, stopping));
}

/// Waits for a signal, for this replica's turn in a rolling restart, or for a failure. An error means that data is at
/// risk or an invariant is broken.
async fn wait_for_end(
    options: &Options,
    identity: &ReplicaIdentity,
    replica: &Replica,
    workers: &Workers,
    terminated: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let check_address = async {
        super::peer_address::check(&options.peer, replica, options.peer_address()).await;
        std::future::pending().await
    };

    tokio::select! {
        () = terminated => Ok(()),
        () = workers.restarts.wait_for_turn() => Ok(()),
        reason = replica.stopped() => Err(anyhow::anyhow!("replica {} has failed: {reason}", options.id)),
        error = root_key::guard(&identity.root_key, replica, &options.data_dir) => Err(error),
        never = check_address => never,
    }
}

/// Stops the components in the reverse order of their start. Returns `result`, which says whether the replica has
/// failed.
async fn shut_down(api: &Api, tasks: Tasks, home: Home, result: anyhow::Result<()>) -> anyhow::Result<()> {
    let _watchdog = if result.is_err() { Some(ShutdownWatchdog::start()) } else { None };
    if result.is_ok() {
        transfer_leadership(&api.replica).await;
    }

    api.drain();
    tasks.stop().await;
    api.gate.stop().await;
    api.replica.shutdown().await;
    drop(home);

    if result.is_ok() {
        tracing::info!(replica = api.replica.id().0, "replica has stopped");
    }
    result
}

/// Transfers leadership before a leader stops, so that clients need not wait for an election.
async fn transfer_leadership(replica: &Replica) {
    if !matches!(*replica.leadership().borrow(), Leadership::Leader(_)) {
        return;
    }

    let admin = replica.admin();
    match tokio::time::timeout(LEADERSHIP_TRANSFER_TIMEOUT, admin.transfer_leadership_anyway(None)).await {
        Ok(Ok(next)) => tracing::info!(next = next.0, "leadership transferred"),
        Ok(Err(error)) => tracing::info!(%error, "leadership not transferred"),
        Err(_) => tracing::info!("leadership transfer timed out; the other replicas will hold an election"),
    }
}
