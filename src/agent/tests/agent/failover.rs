//! Tests the agent's connection to the control plane: failover from replicas that are dead, frozen or without a leader,
//! lost responses, and refused requests.

use std::time::Duration;

use quilt_agent::{AgentError, AgentOptions, OnShutdown};

use crate::support::{Agent, FakeControlPlane, Fault, State, content};

/// With the first replica dead and the second without a leader, the agent joins through the third, and keeps using it.
#[tokio::test]
async fn joins_through_any_replica() {
    let plane = FakeControlPlane::start(3).await;
    plane.servers[0].kill();
    plane.servers[1].set(Fault::Status(503));

    let agent = Agent::start(plane.options("data"));
    let beat = plane.until("a heartbeat", |state| state.heartbeats.first().cloned()).await;
    assert_eq!(beat["state"], "ready");
    assert_eq!(beat["capacity"]["pods"], "110");
    assert!(beat["kubelet_port"].as_u64().is_some_and(|port| port > 0));

    let used: Vec<usize> = plane.state(|state| {
        let third = state.requests.iter().position(|(server, ..)| *server == 2).expect("used");
        state.requests[third..].iter().map(|(server, ..)| *server).collect()
    });
    assert!(used.iter().all(|server| *server == 2), "the agent stays with the third replica: {used:?}");
    agent.stop().await.expect("stops");
}

/// The first replica accepts connections but never responds.
#[tokio::test]
async fn a_frozen_replica_is_skipped() {
    let plane = FakeControlPlane::start(2).await;
    plane.servers[0].set(Fault::Silent);

    let agent = Agent::start(plane.options("data"));
    plane.until("a heartbeat", |state| state.heartbeats.first().cloned()).await;
    agent.stop().await.expect("stops");
}

/// When the replica of a running agent dies, the agent's long poll for its Pods moves to another replica, and a new pod
/// is started and reported.
#[tokio::test]
async fn fails_over_when_its_replica_dies() {
    let plane = FakeControlPlane::start(2).await;
    let agent = Agent::start(plane.options("data"));
    let is_poll = |request: &(usize, http::Method, String)| request.2.ends_with("/revisions");
    plane.until("a poll", |state| state.requests.iter().any(is_poll).then_some(())).await;

    plane.servers[0].kill();
    plane.place("p", "Always", &["/bin/sleep", "1000"]);
    plane.report("p", "running", |report| report["state"] == "running").await;

    plane.terminate("p");
    plane.report("p", "ended", |report| report["state"] == "failed").await;
    agent.stop().await.expect("stops");
}

/// An agent that was given one replica learns the addresses of the others from it. The agent fails over to another
/// replica when the first dies, hangs or has no leader, and still knows the other replica after a restart. It skips a
/// learned address that belongs to another control plane, and accepts a learned address that is not in the replica's
/// certificate.
#[tokio::test]
async fn learns_the_other_replicas() {
    for fault in [None, Some(Fault::Silent), Some(Fault::Status(503))] {
        let plane = FakeControlPlane::start(1).await;
        let foreign = FakeControlPlane::start(1).await;
        let second = plane.listen(1, "127.0.0.2").await;
        let replicas = format!("1={},2={},3={}", plane.servers[0].address, foreign.servers[0].address, second.address);
        plane.change(|state| state.replicas = Some(replicas));

        let options = AgentOptions { heartbeat: Duration::from_millis(50), ..plane.options("data") };
        let agent = Agent::start(options.clone());
        plane.until("a heartbeat", |state| state.heartbeats.first().cloned()).await;

        match fault {
            Some(fault) => plane.servers[0].set(fault),
            None => plane.servers[0].kill(),
        }
        let polls_second = |state: &mut State| {
            state.requests.iter().any(|(server, _, path)| *server == 1 && path.ends_with("/revisions")).then_some(())
        };
        plane.until("a poll of the second replica", polls_second).await;
        agent.stop().await.expect("stops");

        plane.change(|state| state.heartbeats.clear());
        let agent = Agent::start(options);
        plane
            .until("its first heartbeat", |state| state.heartbeats.iter().find_map(|it| it["kubelet_port"].as_u64()))
            .await;

        agent.stop().await.expect("stops");
        assert!(foreign.state(|state| state.requests.is_empty()), "nothing was sent to it");
        assert_eq!(foreign.state(|state| state.probes), 0, "nothing was sent to it");
    }
}

/// An address that the user has given must be in the replica's certificate.
#[tokio::test]
async fn a_given_address_is_verified() {
    let plane = FakeControlPlane::start(1).await;
    let unnamed = plane.listen(1, "127.0.0.2").await;
    let mut options = plane.options("data");
    options.servers.insert(0, format!("https://{}", unnamed.address));

    let agent = Agent::start(options);
    plane.until("a heartbeat", |state| state.heartbeats.first().cloned()).await;
    assert!(plane.state(|state| state.requests.iter().all(|(server, ..)| *server == 0)));
    agent.stop().await.expect("stops");
}

/// If the response to the agent's registration of its node is lost, the retry has the same idempotency key and body. So
/// another replica returns the first response, and there is only one node.
#[tokio::test]
async fn a_retried_registration_creates_one_node() {
    let plane = FakeControlPlane::start(2).await;
    plane.servers[0].set(Fault::LoseResponses);

    let agent = Agent::start(plane.options("data"));
    plane.until("a heartbeat", |state| state.heartbeats.first().cloned()).await;
    assert_eq!(plane.state(|state| state.names.clone()), ["node-a"]);
    agent.stop().await.expect("stops");
}

/// The agent stops after the response to its registration was lost. At its next start it finds the unfinished
/// registration in its data directory, and completes it.
#[tokio::test]
async fn a_restarted_agent_completes_its_registration() {
    let plane = FakeControlPlane::start(1).await;
    plane.servers[0].set(Fault::LoseResponses);
    let agent = Agent::start(plane.options("data"));
    plane.until("a registration", |state| (!state.names.is_empty()).then_some(())).await;
    agent.stop().await.expect("stops");

    plane.servers[0].set(Fault::None);
    let agent = Agent::start(plane.options("data"));
    plane.until("a heartbeat", |state| state.heartbeats.first().cloned()).await;
    assert_eq!(plane.state(|state| state.names.clone()), ["node-a"]);
    agent.stop().await.expect("stops");
}

/// The agent does not retry a registration if the node's name is taken or the join token is refused.
#[tokio::test]
async fn a_refused_registration_stops_the_agent() {
    let plane = FakeControlPlane::start(1).await;
    plane.change(|state| state.names.push("node-a".to_owned()));
    let error = Agent::start(plane.options("data")).result().await.expect_err("taken");
    assert!(matches!(error, AgentError::NameTaken { answer_was_lost: false, .. }), "{error}");

    std::fs::write(plane.directory.path().join("token"), "qj_wrong").expect("writes");
    let error = Agent::start(plane.options("data")).result().await.expect_err("refused");
    assert!(matches!(error, AgentError::JoinTokenRefused { .. }), "{error}");
    assert!(error.hint().is_some_and(|hint| hint.contains("create a new one")));
}

#[tokio::test]
async fn a_server_with_a_certificate_of_another_ca_is_not_trusted() {
    let plane = FakeControlPlane::start(1).await;
    let other = FakeControlPlane::start(1).await;
    let mut options = plane.options("data");
    options.ca_file = Some(other.directory.path().join("ca.crt"));
    options.servers.push(format!("https://{}", other.servers[0].address));

    let agent = Agent::start(options);
    other.until("a heartbeat", |state| state.heartbeats.first().cloned()).await;
    assert!(plane.state(|state| state.requests.is_empty()), "nothing was sent to it");
    agent.stop().await.expect("stops");
}

/// When its node is removed, the agent stops its pods and exits. Started again with a valid token, it joins as a new
/// node.
#[tokio::test]
async fn a_removed_node_can_join_again() {
    let plane = FakeControlPlane::start(1).await;
    let agent = Agent::start(plane.options("data"));
    let marker = plane.directory.path().join("marker");
    let script = format!("trap 'rm {0}; exit 0' TERM; echo up > {0}; while :; do sleep 0.1; done", marker.display());
    plane.place("p", "Always", &["/bin/sh", "-c", &script]);
    plane.report("p", "running", |report| report["state"] == "running").await;
    content(&marker).await;

    plane.change(|state| {
        state.removed = true;
        state.names = vec!["other".to_owned()];
        state.assignments.clear();
    });
    let error = agent.result().await.expect_err("removed");
    assert!(matches!(error, AgentError::NodeRemoved { .. }), "{error}");
    assert!(!marker.exists(), "the pod was stopped");

    let before = plane.state(|state| state.heartbeats.len());
    let agent = Agent::start(plane.options("data"));
    plane.until("a new heartbeat", |state| (state.heartbeats.len() > before).then_some(())).await;
    assert_eq!(plane.state(|state| state.names.clone()), ["other", "node-a"]);
    agent.stop().await.expect("stops");
}

#[tokio::test]
async fn pods_end_after_a_removal_while_the_agent_was_stopped() {
    for has_spent_token in [false, true] {
        let plane = FakeControlPlane::start(1).await;
        let agent = Agent::start(plane.options("data"));
        let marker = plane.directory.path().join("marker");
        let script =
            format!("trap 'rm {0}; exit 0' TERM; echo up > {0}; while :; do sleep 0.1; done", marker.display());
        plane.place("p", "Always", &["/bin/sh", "-c", &script]);
        plane.report("p", "running", |report| report["state"] == "running").await;
        content(&marker).await;

        agent.stop().await.expect("stops");
        assert!(marker.exists(), "the Pod outlives its agent");

        plane.change(|state| state.removed = true);
        let token = plane.directory.path().join("token");
        std::fs::write(&token, "qj_spent").expect("writes");
        let options = AgentOptions { join_token_file: has_spent_token.then_some(token), ..plane.options("data") };
        Agent::start(options).result().await.expect_err("it cannot join");
        assert!(!marker.exists(), "the Pod was stopped");
    }
}

#[tokio::test]
async fn a_refused_node_joins_again_under_its_stored_name() {
    let plane = FakeControlPlane::start(1).await;
    let agent = Agent::start(plane.options("data"));
    plane.until("a heartbeat", |state| state.heartbeats.first().cloned()).await;
    agent.stop().await.expect("stops");

    std::fs::write(plane.directory.path().join("data/control-plane"), "cp-0").expect("writes");
    plane.change(|state| state.names.clear());

    let agent = Agent::start(AgentOptions { name: None, ..plane.options("data") });
    assert_eq!(plane.until("a registration", |state| state.names.first().cloned()).await, "node-a");
    agent.stop().await.expect("stops");
}

#[tokio::test]
async fn events_are_dropped_only_if_a_proxy_refuses_their_content() {
    for (status, is_sent_again) in [(401, true), (403, false)] {
        let plane = FakeControlPlane::start(1).await;
        plane.change(|state| state.events_refusal = Some(status));
        let agent = Agent::start(AgentOptions { on_shutdown: OnShutdown::StopPods, ..plane.options("data") });
        plane.place("p", "Always", &["sleep", "1000"]);
        let refused = plane.until("a refusal", |state| state.refused_events.first().cloned()).await;

        plane.place("later", "Always", &["sleep", "1000"]);
        let accepted = plane.until("an Event", |state| state.events.first().cloned()).await;
        assert_eq!(accepted == refused, is_sent_again, "{status}");
        agent.stop().await.expect("stops");
    }
}
