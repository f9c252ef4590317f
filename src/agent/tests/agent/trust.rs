//! Tests a change of the control plane's CA while an agent runs.

use std::time::Duration;

use rcgen::{CertifiedIssuer, KeyPair};

use crate::support::{Agent, FakeControlPlane, authority, sha256};

/// Waits until heartbeats report this CA file.
async fn wait_for_reported_ca(plane: &FakeControlPlane, pem: &str) {
    let wanted = sha256(pem);
    plane.until("the agent has the CA", |state| (state.reported_ca == wanted).then_some(())).await;
}

/// An agent downloads the new CA file by itself, and still has it after a restart: the control plane can then read
/// container logs from the agent with a client certificate of the new CA.
///
/// If a new CA file verifies none of the replicas, the agent keeps trusting the CAs that it had.
#[tokio::test]
async fn an_agent_follows_a_change_of_the_ca() {
    let plane = FakeControlPlane::start(2).await;
    let mut options = plane.options("data");
    options.heartbeat = Duration::from_millis(50);
    let agent = Agent::start(options.clone());
    let first = plane.authority.pem();
    wait_for_reported_ca(&plane, &first).await;

    let next = authority();
    let reads_logs = async |issuer: &CertifiedIssuer<'static, KeyPair>| {
        let url = plane.log_url("/containerLogs/default/none/main").await;
        let answer = plane.log_client(Some(issuer)).get(url).send().await;
        answer.is_ok_and(|answer| answer.status() == 404)
    };
    assert!(reads_logs(&plane.authority).await);
    assert!(!reads_logs(&next).await);

    let both = next.pem() + &first;
    plane.change(|state| state.ca = Some(both.clone()));
    wait_for_reported_ca(&plane, &both).await;
    assert!(reads_logs(&plane.authority).await);
    assert!(reads_logs(&next).await);

    agent.stop().await.expect("stops");
    plane.change(|state| {
        state.ca = None;
        state.heartbeats.clear();
    });
    let agent = Agent::start(options);
    plane.until("a heartbeat", |state| state.heartbeats.first().cloned()).await;
    assert!(reads_logs(&next).await, "it has stored the CA");

    let other = authority().pem();
    plane.change(|state| state.ca = Some(other.clone()));
    wait_for_reported_ca(&plane, &other).await;
    let beats = plane.state(|state| state.heartbeats.len());
    plane.until("further heartbeats", |state| (state.heartbeats.len() > beats).then_some(())).await;
    assert!(reads_logs(&next).await);
    agent.stop().await.expect("stops");
}
