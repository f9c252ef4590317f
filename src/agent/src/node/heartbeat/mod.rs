//! Sends heartbeats to the control plane, which marks the node as not ready without them.
//!
//! The first heartbeat also describes the node, which may have changed since the agent last ran. So does the first
//! heartbeat after a replica has failed to respond: the control plane may have been restored meanwhile from a backup
//! with an older description. The node is also described again when its runtime's version, its devices or its images
//! change. Other heartbeats have only the node's state, the ID of its host, any problem of its network, its key for
//! WireGuard, its unreachable peers, its pressure conditions and its measured usage. A change of the state or the
//! pressure is sent at once.

pub(crate) mod host;
mod restart;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt;
use quilt_api_types::agents::{DeviceCount, Heartbeat, HostClaim, NodeImage, NodeReport};
use quilt_api_types::nodes::NodeState;
use quilt_api_types::tunnel::TunnelReport;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

use self::host::Host;
use crate::control_plane::client::{RetryBackoff, parse_server};
use crate::control_plane::replicas::append_proxy;
use crate::control_plane::session::{Session, SessionError};
use crate::endpoint::usage::UsageMeter;
use crate::host::facts;
use crate::node::eviction::Health;
use crate::node::join::NodeInfo;
use crate::node::trust::Trust;
use crate::options::AgentOptions;
use crate::supervisor::{Pods, changed};

/// Limits how much the final heartbeat, which reports the node as not ready, delays the agent's shutdown.
const LAST_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(2);
/// Limits how much a runtime that hangs delays a heartbeat.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(5);
const IMAGES_TIMEOUT: Duration = Duration::from_secs(1);
const PROBLEM_CHARACTERS_MAX: usize = 1_024;

/// The changing inputs of the node's description. The node is described again whenever they change.
#[derive(PartialEq)]
struct Description {
    interruptions: u64,
    version: String,
    devices: BTreeMap<String, DeviceCount>,
    images: Option<Vec<NodeImage>>,
}

/// The sources of the node's conditions. A change in one of them is sent at once.
pub(crate) struct Conditions {
    pub(crate) health: watch::Receiver<Health>,
    pub(crate) tunnel_problem: watch::Receiver<Option<String>>,
}

/// Sends heartbeats until the node is removed, this host is refused because another host runs the same node, or the
/// agent has to restart.
pub(crate) async fn run(
    session: Session,
    node: &NodeInfo,
    host: &Host,
    pods: &Pods,
    conditions: Conditions,
    trust: &mut Trust,
    options: &AgentOptions,
) {
    let Conditions { mut health, mut tunnel_problem } = conditions;
    let interval = options.heartbeat;
    let mut restart = restart::Restart::load(options);
    let mut meter = UsageMeter::default();

    // The inputs of the last description of the node that the control plane has accepted.
    let mut described = None;
    let mut images = None;
    let mut devices = pods.plugins.counts.subscribe();
    let mut backoff = RetryBackoff::default();
    // Whether the last heartbeat was refused because another host had sent one for this node.
    let mut is_replaced = false;
    let mut last_problem = None;

    loop {
        let lost = describe_lost_address(node, options);
        if let Some(problem) = &lost {
            if last_problem != lost {
                warn!("{problem}");
            }
            if prepare_for_new_address(node, options).await {
                return;
            }
        }

        last_problem = lost.or_else(|| pods.runtime.network_problem());
        let network_problem = last_problem.as_deref().map(clip_problem);
        let tunnel = Some(TunnelReport { problem: tunnel_problem.borrow_and_update().as_deref().map(clip_problem) });

        let measured = timeout(MEASURE_TIMEOUT, meter.measure(pods)).await.ok().flatten();
        if measured.is_some() {
            images = timeout(IMAGES_TIMEOUT, pods.runtime.list_images()).await.ok().flatten().or(images);
        }

        let version = pods.runtime.version();
        let now = Description {
            interruptions: session.interruptions(),
            version,
            devices: devices.borrow_and_update().clone(),
            images: images.clone(),
        };
        let mut report = if described.as_ref() == Some(&now) {
            NodeReport::default()
        } else {
            let features = pods.runtime.features().cloned();
            let devices = Some(now.devices.clone()).filter(|all| !all.is_empty());
            NodeReport { features, devices, images: images.clone(), ..node.report(now.version.clone()) }
        };
        report.metrics = measured;

        let Health { pressure, is_runtime_down } = health.borrow_and_update().clone();
        report.pressure = pressure;
        let state = if is_runtime_down { NodeState::NotReady } else { NodeState::Ready };
        let reported = restart.as_ref().map(|restart| restart.header.clone());
        let heartbeat = Heartbeat {
            state: state.to_string(),
            host: Some(host.claim(is_replaced)),
            network_problem,
            tunnel,
            peering: pods.runtime.peering(),
            report,
        };

        let answer = session.heartbeat(&heartbeat, trust.sha256(), reported.as_deref()).await;
        let was_replaced = is_replaced;
        is_replaced = matches!(answer, Err(SessionError::Refused { status: 409, .. }));

        match answer {
            Err(_) if session.is_copy() => return,
            Err(_) if is_replaced && !was_replaced => {
                warn!("another host has sent a heartbeat for this node, perhaps a copy of this one: keeping the node");
                // Describe the node again in the next heartbeat, because the Node object may describe the other host by
                // now.
                described = None;
            }
            Ok(answer) => {
                described = Some(now);
                meter.sent();
                backoff.reset();
                if let Some(ca) = answer.ca_sha256 {
                    trust.follow(&ca).await;
                }
                if let (Some(restart), Some(request)) = (&mut restart, answer.restart) {
                    if restart.accept_request(&request).await {
                        return;
                    }
                    if Some(&restart.header) != reported.as_ref() {
                        // The requested restart has failed. The next heartbeat is sent at once, to tell the control
                        // plane why.
                        continue;
                    }
                }

                tokio::select! {
                    () = sleep(interval) => {}
                    () = changed(&mut health) => {}
                    () = changed(&mut tunnel_problem) => {}
                    // Wait a little after a change, because a device plugin may report its devices one by one.
                    () = changed(&mut devices).then(|()| sleep(interval / 10)) => {}
                }
            }
            Err(SessionError::Removed) => return,
            Err(SessionError::Unavailable(reason)) => {
                debug!(%reason, "cannot send a heartbeat yet: retrying");
                backoff.wait().await;
            }
            Err(SessionError::Refused { status, message }) => {
                warn!(status, %message, "heartbeat refused");
                sleep(interval).await;
            }
        }
    }
}

/// Returns a heartbeat that reports nothing about the node, but that its agent opens a tunnel.
fn create_bare_heartbeat(state: NodeState, host: HostClaim) -> Heartbeat {
    let tunnel = Some(TunnelReport::default());
    Heartbeat { state: state.to_string(), host: Some(host), tunnel, ..Heartbeat::default() }
}

/// Returns a problem as one line of the length that a heartbeat may have.
fn clip_problem(text: &str) -> String {
    text.replace(char::is_control, " ").chars().take(PROBLEM_CHARACTERS_MAX).collect()
}

/// Describes the problem and how to fix it if the host no longer has the node's address.
fn describe_lost_address(node: &NodeInfo, options: &AgentOptions) -> Option<String> {
    if facts::has_address(node.address) {
        return None;
    }

    let cure = if options.address.is_some() { "change --address, and restart the agent" } else { "restart the agent" };
    Some(format!("this host no longer has the address {}: give it back, or {cure}", node.address))
}

/// Prepares a restart if the host now reaches the control plane from another address, and no option fixes the address.
/// Returns whether the agent has to restart.
async fn prepare_for_new_address(node: &NodeInfo, options: &AgentOptions) -> bool {
    let Some(prepare) = options.prepare_restart else { return false };
    if options.address.is_some() {
        return false;
    }

    let servers: Vec<_> = options.servers.iter().filter_map(|server| parse_server(server).ok()).collect();
    let detected = timeout(MEASURE_TIMEOUT, facts::detect_address(&append_proxy(&servers))).await;
    let Some(address) = detected.ok().filter(|new| *new != node.address && !new.is_loopback()) else { return false };

    info!(%address, "the host has another address: restarting with it");
    prepare().await.inspect_err(|reason| warn!(%reason, "cannot restart")).is_ok()
}

/// Reports the node as not ready at shutdown, so that the control plane need not wait for missing heartbeats. Best
/// effort.
pub(crate) async fn report_not_ready(session: &Session, host: &Host, trust: &Trust) {
    let body = create_bare_heartbeat(NodeState::NotReady, host.claim(false));
    let heartbeat = session.heartbeat(&body, trust.sha256(), None);

    match timeout(LAST_HEARTBEAT_TIMEOUT, heartbeat).await {
        Ok(Ok(_)) => {}
        Ok(Err(error)) => debug!(%error, "cannot report the node as not ready"),
        Err(_elapsed) => debug!("cannot report the node as not ready in time"),
    }
}
