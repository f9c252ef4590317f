//! Tests the rules of a *roll* (a rolling restart) for replicas and agents, on made-up statuses.

use quilt_api_types::restart::{Agent, AgentSteps, Hold, RestartState, Roll, Stop};
use quilt_api_types::status::Status;
use quilt_test_support::Rng;
use serde_json::{Value, json};

use super::agents::advance_batch;
use super::plan::{
    Gate, find_outdated_member, is_complete, mark_restarted, may_raise_level, merge_state, next_replica, order_replicas,
};

/// Builds a status in which replica 1 leads, replica 4 is a learner, and all have `roll`. `changes` then replaces the
/// values at JSON pointers.
fn status(roll: Option<&Roll>, changes: &[(&str, Value)]) -> Status {
    let about = json!({"restart": {"instance": "first", "is_ready": true, "state": {"roll": roll}}});
    let members = [1, 2, 3, 4]
        .map(|id| json!({"id": id, "voter": id != 4, "last_contact_ms": 5, "applied_index": 10, "about": about}));
    let mut status = json!({"id": 1, "leader": 1, "committed_index": 10, "failures_tolerated": 1, "members": members});
    status["feature_level"] = json!({"in_force": 1, "highest_supported": 2, "held_back_by": []});
    status["loading_voters"] = json!([]);

    for (pointer, value) in changes {
        status.pointer_mut(pointer).expect(pointer).clone_from(value);
    }
    serde_json::from_value(status).expect("a status")
}

fn new_roll() -> Roll {
    Roll { id: 7, replicas: order_replicas(&status(None, &[])), ..Roll::default() }
}

#[test]
fn the_leader_is_last() {
    assert_eq!(new_roll().replicas.iter().map(|step| step.id).collect::<Vec<_>>(), [4, 2, 3, 1]);
}

#[test]
fn a_replica_is_done_when_another_instance_serves() {
    let second = || ("/members/3/about/restart/instance", json!("second"));
    for (changes, next) in [
        (vec![], 4),
        (vec![second()], 2),
        (vec![second(), ("/members/3/about/restart/is_ready", json!(false))], 4),
        (vec![second(), ("/members/3/last_contact_ms", json!(9_000))], 4),
        (vec![second(), ("/leader", json!(2))], 4),
        (vec![("/members/3/about", Value::Null)], 4),
        (vec![("/members/3/about", json!({"version": "0.1.0"}))], 4),
        (vec![("/members/3/id", json!(5))], 2),
    ] {
        let mut roll = new_roll();
        mark_restarted(&mut roll, &status(None, &changes));
        assert_eq!(next_replica(&roll).map(|step| step.id), Some(next), "{changes:?}");
    }
}

#[test]
fn the_next_replica_waits_until_all_are_back() {
    let roll = new_roll();
    for (pointer, value, obstacle) in [
        ("/leader", json!(1), None),
        (
            "/members/2/about",
            json!({"version": "0.1.0"}),
            Some("replica 3 runs quiltd 0.1.0, which is too old to run beside this release"),
        ),
        ("/leader", Value::Null, Some("no leader answers")),
        ("/failures_tolerated", json!(0), Some("a voter does not answer")),
        ("/members/2/last_contact_ms", json!(9_000), Some("replica 3 does not answer")),
        ("/members/2/about/restart/is_ready", json!(false), Some("replica 3 is not ready")),
        ("/loading_voters", json!([3]), Some("replica 3 is still loading its indexes")),
        ("/members/2/about/restart/state/roll/attempt", json!(1), Some("replica 3 does not have the plan yet")),
        ("/members/2/applied_index", json!(9), Some("replica 3 has not caught up")),
    ] {
        let found = Gate::default().find_obstacle(&roll, &status(Some(&roll), &[(pointer, value)]));
        assert_eq!(found.as_deref(), obstacle, "{pointer}");
    }
}

#[test]
fn a_member_with_too_low_a_feature_level_is_named() {
    let mut status = status(
        None,
        &[(
            "/members/2/about",
            json!({"version": "0.3.0", "restart": {"instance": "first", "is_ready": true, "state": {"roll": null}}}),
        )],
    );

    status.members[2].feature_level = Some(2);
    let message = "replica 3 runs quiltd 0.3.0, which is too old to run beside this release";
    assert_eq!(find_outdated_member(&status).as_deref(), Some(message));

    status.members[2].feature_level = Some(3);
    assert_eq!(find_outdated_member(&status), None);
}

#[test]
fn each_turn_has_one_index_to_catch_up_with() {
    let mut roll = new_roll();
    let mut gate = Gate::default();
    let later = status(Some(&roll), &[("/committed_index", json!(20))]);

    assert_eq!(gate.find_obstacle(&roll, &status(Some(&roll), &[])), None);
    assert_eq!(gate.find_obstacle(&roll, &later), None);

    roll.replicas[0].is_done = true;
    assert!(gate.find_obstacle(&roll, &later).is_some());
}

#[test]
fn the_level_rises_only_if_nothing_holds_it() {
    let free = RestartState::default();
    let healthy = status(None, &[]);

    assert!(may_raise_level(&free, &healthy));
    assert!(!may_raise_level(&RestartState { roll: None, hold: Hold { id: 1, is_held: true } }, &healthy));
    assert!(!may_raise_level(&RestartState { roll: Some(new_roll()), hold: Hold::default() }, &healthy));
    for change in
        [("/leader", json!(2)), ("/members/1/about", Value::Null), ("/feature_level/held_back_by", json!([2]))]
    {
        assert!(!may_raise_level(&free, &status(None, std::slice::from_ref(&change))), "{change:?}");
    }
}

fn random_state(rng: &mut Rng) -> RestartState {
    let mut roll = Roll { id: rng.percent(80).into(), attempt: rng.percent(20).into(), ..new_roll() };
    if rng.percent(20) {
        roll.replicas.reverse();
    }
    for step in &mut roll.replicas {
        step.is_done = rng.percent(30);
    }
    roll.backup = rng.percent(50).then(|| rng.percent(50).to_string());
    roll.stopped = rng.percent(30).then(|| if rng.percent(50) { Stop::Cancelled } else { Stop::Failed("x".into()) });
    roll.agents = Some(AgentSteps { round: rng.percent(50).into(), ..AgentSteps::default() });
    let hold = Hold { id: rng.percent(50).into(), is_held: rng.percent(50) };
    RestartState { roll: rng.percent(90).then_some(roll), hold }
}

#[test]
fn copies_become_equal_in_any_order() {
    let merged = |one: &RestartState, other: &RestartState| {
        let mut merged = one.clone();
        merge_state(&mut merged, other);
        merged
    };

    let mut rng = Rng::new(1);
    for _ in 0..1_000 {
        let [a, b, c] = [(); 3].map(|()| random_state(&mut rng));
        assert_eq!(merged(&a, &a), a);
        assert_eq!(merged(&a, &b), merged(&b, &a));
        assert_eq!(merged(&merged(&a, &b), &c), merged(&a, &merged(&b, &c)));
    }
}

/// Returns `count` agents, and a roll that has asked the first of them to restart.
fn start_agents(count: usize) -> (Roll, Vec<Agent>) {
    let agent = |n| Agent {
        id: format!("id-{n}"),
        tenant: "acme".into(),
        cluster: "shop".into(),
        name: format!("node-{n}"),
        is_ready: true,
        report: Some("70.0".into()),
    };
    let agents: Vec<Agent> = (0..count).map(agent).collect();
    let steps = AgentSteps { clusters: vec!["shop".into()], ..AgentSteps::default() };
    let mut roll = Roll { id: 7, attempt: 1, agents: Some(steps), ..Roll::default() };
    advance_batch(&mut roll, &agents, 0);
    (roll, agents)
}

#[test]
fn batches_double_and_leave_out_agents_that_cannot_restart() {
    let (mut roll, mut agents) = start_agents(203);
    agents[1].is_ready = false;
    agents[2].report = None;
    agents[3].cluster = "other".into();

    let mut sizes = Vec::new();
    while !is_complete(&roll) {
        let batch = roll.agents.clone().expect("steps").batch;
        sizes.push(batch.len());
        for agent in agents.iter_mut().filter(|agent| batch.contains_key(&agent.id)) {
            agent.report = Some(roll.request());
        }
        advance_batch(&mut roll, &agents, 0);
    }

    assert_eq!(sizes, [1, 2, 4, 8, 16, 32, 64, 64, 9]);
    assert_eq!(roll.agents.expect("steps").restarted, 200);
}

#[test]
fn no_agent_is_asked_before_the_batch_is_back() {
    for (report, is_ready, failure) in [
        ("none", true, None),
        ("7.0 refused in an earlier attempt", true, None),
        ("7.1 no such file", true, Some("agent shop/node-0 keeps running as before: no such file")),
        ("none", false, Some("node shop/node-0 is not ready after its agent was asked to restart")),
    ] {
        let (mut roll, mut agents) = start_agents(3);
        agents[0].report = Some(report.into());
        agents[0].is_ready = is_ready;
        advance_batch(&mut roll, &agents, 0);

        assert_eq!(roll.stopped, failure.map(|reason| Stop::Failed(reason.into())));
        let expected = if failure.is_none() { vec!["id-0"] } else { Vec::new() };
        assert_eq!(list_batch(&roll), expected);
    }
}

fn list_batch(roll: &Roll) -> Vec<&str> {
    roll.agents.iter().flat_map(|steps| steps.batch.keys()).map(String::as_str).collect()
}

/// The first `count` nodes belong to a tenant whose agents do not restart. The last 20 belong to another tenant, whose
/// agents must all restart without delay.
#[test]
fn one_tenant_holds_up_no_other() {
    for (count, report, skipped, failure) in [
        (1, "none", 1, None),
        (500, "none", 4, Some("agent shop/node-3 and 3 others of its tenant have not restarted in time")),
        (500, "7.1 no", 0, Some("agent shop/node-0 keeps running as before: no")),
    ] {
        let (mut roll, mut agents) = start_agents(count + 20);
        for agent in &mut agents[count..] {
            agent.tenant = "other".into();
        }

        let mut seconds = 0;
        while !is_complete(&roll) && roll.stopped.is_none() {
            for agent in agents.iter_mut().filter(|agent| list_batch(&roll).contains(&&*agent.id)) {
                agent.report = Some(if agent.tenant == "other" { roll.request() } else { report.into() });
            }
            seconds += 10;
            advance_batch(&mut roll, &agents, seconds * 1_000);
            assert!(seconds < 60 || roll.agents.as_ref().is_some_and(|steps| steps.restarted == 20), "{roll:?}");
        }

        assert_eq!(roll.stopped, failure.map(|reason| Stop::Failed(reason.into())));
        let steps = roll.agents.expect("steps");
        assert_eq!(steps.restarted, 20);
        assert_eq!(steps.skipped.len(), skipped);
    }
}

#[test]
fn a_voter_that_serves_with_little_room_stops_no_restart() {
    let mut status = status(None, &[("/failures_tolerated", json!(0))]);
    assert!(super::plan::find_weakness(&status).is_some());

    status.members[2].other.insert("disk_room".to_owned(), json!("low"));
    assert_eq!(super::plan::find_weakness(&status), None);
}
