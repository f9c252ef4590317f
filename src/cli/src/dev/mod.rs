//! `quiltd dev`: creates certificates and keys, starts replicas and agents as child processes, keeps `dev.json` up to
//! date, and stops everything at the end.
//!
//! It drives the replicas and agents only through their public commands and routes. `dev.json` is a file that tells
//! other programs the addresses, processes and keys of this control plane.

pub(crate) mod command;
mod layout;
mod leftovers;
mod manifest;
mod network;
mod ports;
mod relay;
mod runtime;
mod shell;
mod supervise;

pub(crate) use runtime::RuntimeChoice;

use std::path::{Path, PathBuf, absolute};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use quilt_api_types::clusters::{JoinToken, NewJoinToken};
use quilt_api_types::tenants::Token;
use quilt_host::exit::{self, Failure, Hinted, agent_error};
use quilt_host::options::KvApi;
use quilt_host::signals::termination;
use quilt_host::{http, output};
use serde::de::DeserializeOwned;

use crate::dev::layout::Layout;
use crate::dev::runtime::Runtime;
use crate::dev::supervise::{Child, Supervisor};

/// The flags of `quiltd dev`.
pub(crate) struct Options {
    pub(crate) replicas: u16,
    pub(crate) agents: u16,
    pub(crate) dir: Option<PathBuf>,
    pub(crate) fresh: bool,
    pub(crate) restart: bool,
    pub(crate) runtime: Option<RuntimeChoice>,
    /// The absolute path of `--registries-file`.
    pub(crate) registries_file: Option<PathBuf>,
    pub(crate) api_port: u16,
    pub(crate) http_port: u16,
    pub(crate) peer_port: u16,
    pub(crate) kv_api: KvApi,
    pub(crate) audit_policy_file: Option<PathBuf>,
    /// The replicas' flags for accepting tokens of other services.
    pub(crate) logins: Vec<String>,
    pub(crate) log: String,
}

/// Far more than replicas need to become ready, even on a busy host.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
const READY_POLL_INTERVAL: Duration = Duration::from_millis(25);
/// How often the replicas' CA is compared with the CA in `ca.crt`, the file that clients use.
const CA_INTERVAL: Duration = Duration::from_secs(5);

/// Runs until it is stopped by a signal.
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    let executor = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    executor.block_on(async {
        // Poll once to install the signal handlers, so that Ctrl-C at any later moment leads to the clean-up.
        let mut stop = pin!(termination());
        if futures::poll!(&mut stop).is_ready() {
            return Ok(());
        }

        clean_up_before(options).await?;
        let dir = layout::directory(options.dir.as_deref(), options.fresh)?;
        let result = match Runtime::prepare(options, &dir).await {
            Ok(runtime) => {
                let result = serve(options, &dir.path, &runtime, stop).await;
                if let Some(network) = runtime.network()
                    && let Err(error) = leftovers::remove(network).await
                {
                    // Return without deleting the directory, because files of this host may still be mounted in it.
                    output::note(&format!("error: {}", exit::text(&error)));
                    return result.and_then(|()| Err(anyhow::anyhow!("the clean-up is incomplete")));
                }
                result
            }
            Err(error) => Err(error),
        };

        if dir.is_temporary {
            let _ = std::fs::remove_dir_all(&dir.path);
        }
        result
    })
}

/// Runs `quiltd dev --clean-up`: removes what killed runs have left.
pub(crate) fn clean_up() -> anyhow::Result<()> {
    let executor = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    if executor.block_on(leftovers::remove_abandoned(|_| true))? == 0 {
        output::note("nothing to remove: no killed run has left containers");
    }
    Ok(())
}

/// Cleans up after a killed run in the same directory. If this run wants containers, also cleans up after killed runs
/// in other directories.
async fn clean_up_before(options: &Options) -> anyhow::Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    if let Some(own) = options.dir.as_deref().and_then(|dir| dir.canonicalize().or_else(|_| absolute(dir)).ok()) {
        leftovers::remove_abandoned(|dir| dir == own).await?;
    }
    if options.runtime.is_some_and(RuntimeChoice::wants_containers)
        && let Err(error) = leftovers::remove_abandoned(|_| true).await
    {
        output::note(&format!("warning: {}", exit::text(&error)));
    }
    Ok(())
}

async fn serve(
    options: &Options,
    dir: &Path,
    runtime: &Runtime,
    mut stop: Pin<&mut impl Future<Output = ()>>,
) -> anyhow::Result<()> {
    let started = Instant::now();
    let layout = Arc::new(Layout::prepare(dir, options, runtime)?);
    let mut supervisor = Supervisor::new(Arc::clone(&layout), options.restart);

    let result = tokio::select! {
        result = start(options, &layout, runtime, &mut supervisor, started) => result,
        () = &mut stop => {
            supervisor.stop().await;
            return Ok(());
        }
    };
    let result = match result {
        Ok(()) => tokio::select! {
            result = supervisor.run_until(stop) => result,
            () = follow_ca(&layout) => Ok(()),
        },
        failed => failed,
    };

    supervisor.stop().await;
    result
}

/// Updates `ca.crt` and the kubeconfig whenever the replicas change their CA. Never returns.
async fn follow_ca(layout: &Layout) {
    let mut last_error = String::new();
    loop {
        tokio::time::sleep(CA_INTERVAL).await;
        let error = layout.follow_ca().err().map(|error| format!("{error:#}")).unwrap_or_default();
        if !error.is_empty() && error != last_error {
            output::note(&format!("cannot update '{}': {error}", layout.ca.display()));
        }
        last_error = error;
    }
}

async fn start(
    options: &Options,
    layout: &Layout,
    runtime: &Runtime,
    supervisor: &mut Supervisor,
    started: Instant,
) -> anyhow::Result<()> {
    output::note(&format!("starting the replicas; all logs are in {}", layout.dir.join("logs").display()));
    for replica in &layout.replicas {
        supervisor.start(Child::replica(replica, layout, options))?;
    }
    // Write `dev.json` early, for programs that do not wait for the line `ready`. It lists the replicas, but no agents
    // yet.
    supervisor.write_manifest()?;

    let client = http::client(Some(&layout.ca_pem), Duration::from_secs(5))?;
    wait_ready(&client, layout, supervisor).await?;

    if options.agents > 0 {
        output::note("starting the agents");
        let token = join_token(&client, layout, options.agents).await?;
        layout.write_join_token(&token)?;
        runtime.remember(&layout.dir)?;
        if runtime.network().is_some() {
            relay::start(layout, options.registries_file.as_deref())?;
        }
        for agent in &layout.agents {
            supervisor.start(Child::agent(agent, layout, options))?;
        }
    }
    supervisor.write_manifest()?;

    if runtime.network().is_some() {
        output::note("waiting for containerd, and importing the image demo:1");
        import_demo(layout, supervisor).await?;
    }

    shell::prepare(layout)?;
    output::line(&shell::greeting(layout, started.elapsed()));
    output::line("ready");
    Ok(())
}

async fn wait_ready(client: &reqwest::Client, layout: &Layout, supervisor: &mut Supervisor) -> anyhow::Result<()> {
    let deadline = Instant::now() + READY_TIMEOUT;
    for replica in &layout.replicas {
        let url = format!("{}/readyz", replica.api);
        loop {
            if client.get(&url).send().await.is_ok_and(|answer| answer.status().is_success()) {
                break;
            }
            check_running(layout, supervisor)?;
            if Instant::now() > deadline {
                let text = format!("replica {} was not ready within {} s", replica.id, READY_TIMEOUT.as_secs());
                return Err(Failure::TimedOut(text))
                    .hint(format!("see its log: {}", layout.log_file(&format!("replica-{}", replica.id)).display()));
            }
            tokio::time::sleep(READY_POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Gives each agent the image `demo:1`, as soon as its containerd runs.
async fn import_demo(layout: &Layout, supervisor: &mut Supervisor) -> anyhow::Result<()> {
    let data_dirs: Vec<PathBuf> = layout.agents.iter().map(|agent| agent.data_dir.clone()).collect();
    let mut import = pin!(quilt_agent::images::import_demo(&data_dirs));
    loop {
        if let Ok(result) = tokio::time::timeout(READY_POLL_INTERVAL, &mut import).await {
            if let Err(error) = result {
                output::note(&format!("warning: there is no image demo:1: {}", exit::text(&agent_error(error))));
            }
            return Ok(());
        }
        check_running(layout, supervisor)?;
    }
}

/// Fails if a child has exited, with the error at the end of its log.
fn check_running(layout: &Layout, supervisor: &mut Supervisor) -> anyhow::Result<()> {
    let Some(exited) = supervisor.first_exited() else { return Ok(()) };
    let log = layout.log_file(&exited);
    let text = std::fs::read_to_string(&log).unwrap_or_default();
    let error = text.lines().rev().take(2).find_map(|line| line.strip_prefix("error"));
    Err(anyhow::anyhow!("{exited} exited before it was ready{}", error.unwrap_or_default()))
        .hint(format!("see its log: {}", log.display()))
}

/// Creates the token with which the agents join the cluster. Each agent that is not registered yet uses it once.
async fn join_token(client: &reqwest::Client, layout: &Layout, agents: u16) -> anyhow::Result<String> {
    let api = &layout.replicas.first().context("there is a first replica")?.api;
    // Authenticate with a new token of the tenant `default`, so that no request counts against the rate limit of that
    // tenant's API key, which the user will use. This request also waits until the new control plane has enabled its
    // features (its first *feature level*).
    let issue = client.post(format!("{api}/api/admin/tenants/default/tokens"));
    let tenant: Token = create_token(issue.header("x-quilt-admin-key", &layout.keys.admin_token)).await?;

    let create = client.post(format!("{api}/api/clusters/default/join-tokens")).bearer_auth(tenant.token);
    let body = NewJoinToken { max_uses: Some(agents.into()), ttl_secs: Some(3600) };
    Ok(create_token::<JoinToken>(create.json(&body)).await?.join_token)
}

async fn create_token<T: DeserializeOwned>(request: reqwest::RequestBuilder) -> anyhow::Result<T> {
    let response = request.send().await?;
    let status = response.status();
    anyhow::ensure!(status.is_success(), "cannot create a token ({status}): {}", response.text().await?);
    Ok(response.json().await?)
}
