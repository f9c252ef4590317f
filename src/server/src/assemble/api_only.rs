//! Runs a control plane that serves only the Kubernetes API, like kube-apiserver. It is one replica in memory, without
//! a peer port or a scheduler, and with only the controllers that are built into kube-apiserver.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use quilt_controllers::Controllers;
use quilt_controllers::reconcile::Controller;
use quilt_host::options::ApiOnlyOptions;
use quilt_host::signals::termination;
use quilt_host::tls::live::LiveCertificate;
use quilt_host::{identity, machine, secret};
use quilt_kube_api::api_only::{self};
use quilt_kube_api::{Api, ApiOptions, RootKey, Server};
use quilt_proto::ReplicaId;
use quilt_raft::{ClusterMemory, Replica};
use tokio::net::TcpListener;

use super::tasks::Tasks;
use crate::connections::{ConnectionLimits, Connections};
use crate::listener::{self, Services};

/// The controllers that are a part of kube-apiserver.
const CONTROLLERS: &[Controller] = &[Controller::Definition, Controller::CustomObjects, Controller::Addresses];
const BOOTSTRAP_DEADLINE: Duration = Duration::from_secs(20);

/// Serves until a signal stops it.
pub fn run(options: ApiOnlyOptions) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().thread_name("api").build()?;
    let result = runtime.block_on(Box::pin(serve(options)));
    runtime.shutdown_background();
    result
}

async fn serve(options: ApiOnlyOptions) -> anyhow::Result<()> {
    let listen = options.listen;
    let acceptor = identity::acceptor(LiveCertificate::new(&options.serving)?);
    // Bind the port now, but accept only later, so that clients that connect early wait until the initial objects
    // exist.
    let port = TcpListener::bind(listen).await.with_context(|| format!("cannot listen on {listen}"))?;

    let replica = Replica::memory(ReplicaId(1)).await;
    api_only::bootstrap(&replica, &options.service_cidr, BOOTSTRAP_DEADLINE).await?;
    let api_options = ApiOptions {
        api_only: Some(options.settings),
        client_ca: options.client_ca,
        external: Some(Arc::clone(&options.external)),
        advertise: options.advertise,
        webhook_allow: options.webhook_allow,
        ..ApiOptions::new(env!("CARGO_PKG_VERSION"), RootKey::new(secret::random()?))
    };
    let api = Api::new(api_options, replica.clone());

    let mut tasks = Tasks::default();
    let controllers = Controllers::new(replica.clone(), ClusterMemory::unlimited()).only(CONTROLLERS);
    tasks.spawn(|stop| controllers.run(stop));
    tasks.spawn(|stop| quilt_kube_api::leader::endpoints::run(Arc::clone(&api.writer), stop));
    tasks.spawn(|stop| Arc::clone(&options.external).follow(stop));

    let services = Services {
        server: Server::new(Arc::clone(&api), Vec::new()),
        kv: None,
        console: None,
        proxies: Arc::default(),
        replica: replica.clone(),
    };
    let connections =
        Connections::new(ConnectionLimits::with_resources(machine::raise_open_files(), None), replica.pools());
    tasks.spawn_watching(|stopping| listener::serve(port, Some(acceptor), services, connections, stopping));
    tracing::info!(%listen, version = quilt_host::version::full(), "serving the Kubernetes API from memory, without controllers");

    let result = tokio::select! {
        () = termination() => Ok(()),
        reason = replica.stopped() => Err(anyhow::anyhow!("the replica has failed: {reason}")),
    };

    api.drain();
    tasks.stop().await;
    replica.shutdown().await;
    result
}
