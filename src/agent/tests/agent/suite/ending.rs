//! Tests the termination of Pods: sidecars, final phases and grace periods.

use serde_json::{Value, json};

use crate::suite::Plane;
use crate::support::{FakeControlPlane, State, content};

every_runtime!(a_pod_is_stopped_at_its_deadline);
every_real_runtime!(
    a_pod_with_a_sidecar_ends_with_its_main_container,
    a_succeeded_pod_is_not_started_again,
    a_slow_hook_leaves_time_to_exit
);

/// Returns the phases that the agent has reported for the Pod `id`, without consecutive repetitions.
fn phases(plane: &FakeControlPlane, id: &str) -> Vec<String> {
    let reports = plane.state(|state| state.reports.get(id).cloned().unwrap_or_default());
    let mut phases: Vec<String> =
        reports.iter().map(|report| report["pod_status"]["phase"].as_str().expect("a phase").to_owned()).collect();
    phases.dedup();
    phases
}

/// The main container determines the phase. The sidecar is stopped after the main container, and the sidecar's exit
/// code does not matter. Neither the sidecar's end nor a restart of the agent changes the phase or restarts a
/// container.
async fn a_pod_with_a_sidecar_ends_with_its_main_container(plane: &Plane) {
    let agent = plane.start_agent();
    let runs = plane.directory.path().join("runs");
    let once = plane.directory.path().join("once");
    for (id, policy, script) in [
        ("good", "Never", "exit 0".to_owned()),
        ("bad", "Never", "exit 3".to_owned()),
        ("again", "OnFailure", format!("[ -e {0} ] && exit 0; touch {0}; exit 3", once.display())),
    ] {
        let side = format!("echo {id} >> {}; exec sleep 1000", runs.display());
        let script = format!("until grep -q {id} {}; do sleep 0.05; done; {script}", runs.display());
        plane.place_spec(
            id,
            json!({
                "restartPolicy": policy, "terminationGracePeriodSeconds": 5,
                "initContainers": [{"name": "side", "restartPolicy": "Always", "command": ["/bin/sh", "-c", side]}],
                "containers": [{"name": "main", "command": ["/bin/sh", "-c", script]}],
            }),
            json!({}),
        );
    }

    let wait_for_end = async |id: &str, phase: &str| {
        let what = format!("{phase}, and its sidecar has exited");
        let has_ended = |report: &Value| {
            let side = &report["pod_status"]["initContainerStatuses"][0]["state"]["terminated"];
            report["pod_status"]["phase"] == phase && side.is_object()
        };
        let report = plane.report(id, &what, has_ended).await;
        assert_eq!(report["pod_status"]["conditions"][0]["status"], "True", "it was initialized: {report}");
    };

    let ends = [("good", "Succeeded"), ("bad", "Failed"), ("again", "Succeeded")];
    for (id, phase) in ends {
        wait_for_end(id, phase).await;
    }

    agent.stop().await.expect("stops");
    for (id, phase) in ends {
        let phases = phases(plane, id);
        assert_eq!(phases.iter().position(|one| one == phase), Some(phases.len() - 1), "{id}: {phases:?}");
    }

    plane.change(|state| state.reports.clear());
    let agent = plane.start_agent();
    for (id, phase) in ends {
        wait_for_end(id, phase).await;
        plane.terminate(id);
        let is_deleted = |state: &mut State| (!state.assignments.contains_key(id)).then_some(());
        plane.until(&format!("{id} is deleted"), is_deleted).await;
    }

    agent.stop().await.expect("stops");
    for (id, phase) in ends {
        assert_eq!(phases(plane, id), [phase]);
    }

    let mut ran: Vec<String> = std::fs::read_to_string(&runs).expect("there").lines().map(str::to_owned).collect();
    ran.sort();
    assert_eq!(ran, ["again", "bad", "good"], "no sidecar was restarted");
}

/// A pod that has succeeded is not started again, even if the agent has never seen it.
async fn a_succeeded_pod_is_not_started_again(plane: &Plane) {
    let ran = plane.directory.path().join("ran");
    plane.place("old", "Never", &["/bin/sh", "-c", &format!("touch {}", ran.display())]);
    plane.change(|state| {
        state.assignments.get_mut("old").expect("placed")["pod"]["status"]["phase"] = json!("Succeeded");
    });

    let agent = plane.start_agent();
    plane.place("new", "Never", &["/bin/true"]);
    plane.report("new", "done", |report| report["state"] == "stopped").await;

    assert!(!ran.exists());
    agent.stop().await.expect("stops");
}

/// After a preStop hook that takes the whole grace period, the container still has two seconds between SIGTERM and
/// SIGKILL.
async fn a_slow_hook_leaves_time_to_exit(plane: &Plane) {
    let agent = plane.start_agent();
    let up = plane.directory.path().join("up");
    let clean = plane.directory.path().join("clean");
    let script = format!(
        "trap 'touch {}; exit 0' TERM; echo up > {}; while :; do sleep 0.05; done",
        clean.display(),
        up.display()
    );
    plane.place_spec(
        "p",
        json!({
            "terminationGracePeriodSeconds": 1,
            "containers": [{"name": "main", "command": ["/bin/sh", "-c", script],
                "lifecycle": {"preStop": {"exec": {"command": ["/bin/sleep", "1000"]}}}}],
        }),
        json!({}),
    );
    content(&up).await;

    plane.terminate("p");
    plane.report("p", "exited by itself", |report| report["state"] == "stopped").await;
    assert!(clean.exists());
    agent.stop().await.expect("stops");
}

/// A pod that is active for longer than its `activeDeadlineSeconds` is stopped and has failed, and is not started again.
async fn a_pod_is_stopped_at_its_deadline(plane: &Plane) {
    let agent = plane.start_agent();
    plane.place_spec(
        "p",
        json!({"activeDeadlineSeconds": 1, "terminationGracePeriodSeconds": 5,
            "containers": [{"name": "main", "command": ["/bin/sleep", "1000"]}]}),
        json!({}),
    );

    let is_overdue = |report: &Value| report["pod_status"]["reason"] == "DeadlineExceeded";
    let report = plane.report("p", "it is overdue", is_overdue).await;
    let status = &report["pod_status"];
    assert_eq!(status["phase"], "Failed");
    assert_eq!(status["message"], "Pod was active on the node longer than the specified deadline");

    agent.stop().await.expect("stops");
    plane.change(|state| state.reports.clear());
    let agent = plane.start_agent();
    let report = plane.report("p", "it is still overdue", is_overdue).await;
    assert_eq!(report["pod_status"]["containerStatuses"][0]["restartCount"], 0);
    agent.stop().await.expect("stops");
}
