//! The control plane gets another CA while an agent runs.

use std::time::Duration;

use rcgen::{CertifiedIssuer, KeyPair};

use crate::support::{Agent, FakeControlPlane, authority, sha256};

/// Waits until heartbeats report this CA file.
async fn reported(plane: &FakeControlPlane, pem: &str) {
    let wanted = sha256(pem);
    plane.until("the agent has the CA", |state| (state.reported_ca == wanted).then_some(())).await;
}

/// An agent takes the new CA by itself, and still has it after a restart: the control plane can then read logs with a
/// certificate of that CA. A CA by which no server could be recognised changes nothing.
#[tokio::test]
async fn an_agent_follows_a_change_of_the_ca() {
    let plane = FakeControlPlane::start(2).await;
    let mut options = plane.options("data");
    options.heartbeat = Duration::from_millis(50);
    let agent = Agent::start(options.clone());
    let first = plane.authority.pem();
    reported(&plane, &first).await;
    let next = authority();
    let reads_logs = async |issuer: &CertifiedIssuer<'static, KeyPair>| {
        let answer =
            plane.log_client(Some(issuer)).get(plane.log_url("/containerLogs/default/none/main").await).send().await;
        answer.is_ok_and(|answer| answer.status() == 404)
    };
    assert!(reads_logs(&plane.authority).await);
    assert!(!reads_logs(&next).await);

    let both = next.pem() + &first;
    plane.change(|state| state.ca = Some(both.clone()));
    reported(&plane, &both).await;
    assert!(reads_logs(&plane.authority).await);
    assert!(reads_logs(&next).await);
    agent.stop().await.expect("stops");
    plane.change(|state| (state.ca, state.heartbeats) = (None, Vec::new()));
    let agent = Agent::start(options);
    plane.until("a heartbeat", |state| state.heartbeats.first().cloned()).await;
    assert!(reads_logs(&next).await, "it has stored the CA");

    let other = authority().pem();
    plane.change(|state| state.ca = Some(other.clone()));
    reported(&plane, &other).await;
    let beats = plane.state(|state| state.heartbeats.len());
    plane.until("further heartbeats", |state| (state.heartbeats.len() > beats).then_some(())).await;
    assert!(reads_logs(&next).await);
    agent.stop().await.expect("stops");
}
