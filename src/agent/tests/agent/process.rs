//! Tests what only the process runtime does, which runs each container as a process of the host. The tests observe the
//! status reports that the agent sends to the control plane, the agent's kubelet endpoint, and the processes of the
//! host.
//!
//! In the command of a Pod, `$$` means `$`. So the pid of a shell, `$$`, is written as `$$$$`.

use std::path::Path;

use quilt_agent::OnShutdown;
use serde_json::{Value, json};

use crate::suite::{container, is_alive, output, wait_until};
use crate::support::{Agent, FakeControlPlane, LIMIT, State, content};

/// Follows the log of a Pod's container until at least `bytes` bytes have arrived, and returns them.
async fn follow_log(plane: &FakeControlPlane, pod: &str, bytes: usize) -> String {
    let url = plane.log_url(&format!("/containerLogs/default/{pod}/main?follow=true")).await;
    let mut answer = plane.log_client(Some(&plane.authority)).get(url).send().await.expect("a response");

    let mut text = String::new();
    while text.len() < bytes {
        let part = tokio::time::timeout(LIMIT, answer.chunk()).await.expect("in time").expect("readable");
        text.push_str(&String::from_utf8_lossy(&part.expect("it still runs")));
    }
    text
}

/// Returns a numeric field of `/proc/PID/stat`. The process state has index 0, the parent's pid 1, and the start time
/// 19.
fn stat_field(pid: i32, index: usize) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("it lives");
    let (_, rest) = stat.rsplit_once(") ").expect("a name in parentheses");
    rest.split_whitespace().nth(index).and_then(|field| field.parse().ok()).expect("a number")
}

/// A container without an executable program waits with the reason `ImageNotRunnable`, and is never reported as
/// running.
#[tokio::test]
async fn a_missing_program_is_reported() {
    let plane = FakeControlPlane::start(1).await;
    let agent = Agent::start(plane.options("data"));
    plane.place("missing", "Always", &["/no/such/program"]);
    plane.place("unnamed", "Always", &[]);

    for id in ["missing", "unnamed"] {
        let report = plane
            .report(id, "waits", |report| container(report)["state"]["waiting"]["reason"] == "ImageNotRunnable")
            .await;
        assert_eq!(report["state"], "pending");
        assert_eq!(report["pod_status"]["phase"], "Pending");
        assert!(report["message"].as_str().is_some_and(|message| message.contains("does not pull image")), "{report}");
    }

    let (status, text) = output(&plane, "/containerLogs/default/missing/main").await;
    assert_eq!(status, 400);
    assert!(text.contains("waiting to start: ImageNotRunnable"), "{text}");
    plane.state(|state| {
        let mut reports = state.reports.values().flatten();
        assert!(reports.all(|report| report["state"] != "running"));
    });

    plane.terminate("missing");
    plane.report("missing", "ended", |report| report["state"] == "failed").await;
    agent.stop().await.expect("stops");
}

/// The whole process group gets SIGTERM, and SIGKILL after the grace period. A child that ignores SIGTERM is killed as
/// well.
#[tokio::test]
async fn processes_are_killed_after_the_grace_period() {
    let plane = FakeControlPlane::start(1).await;
    let agent = Agent::start(plane.options("data"));
    let stubborn = plane.directory.path().join("stubborn");
    let script = format!("trap '' TERM; sh -c 'echo $$$$ > {}; sleep 1000' & wait; sleep 1000", stubborn.display());
    plane.place_spec(
        "stubborn",
        json!({
            "terminationGracePeriodSeconds": 1,
            "containers": [{"name": "main", "command": ["/bin/sh", "-c", script]}],
        }),
        json!({}),
    );
    plane.place(
        "polite",
        "Always",
        &["/bin/sh", "-c", "trap 'echo bye; exit 0' TERM; echo hello; while :; do sleep 0.05; done"],
    );

    let pid: i32 = content(&stubborn).await.trim().parse().expect("a pid");
    let client = plane.log_client(Some(&plane.authority));
    plane.report("polite", "running", |report| report["state"] == "running").await;
    let url = plane.log_url("/containerLogs/default/polite/main?follow=true&stream=Stdout").await;
    let mut following = client.get(url).send().await.expect("a response");
    let first = tokio::time::timeout(LIMIT, following.chunk()).await.expect("in time").expect("readable");
    assert_eq!(first.as_deref(), Some(&b"hello\n"[..]));

    plane.terminate("polite");
    plane.terminate("stubborn");
    let report = plane.report("polite", "stopped", |report| report["state"] == "stopped").await;
    assert_eq!(container(&report)["state"]["terminated"]["exitCode"], 0);
    let report = plane.report("stubborn", "failed", |report| report["state"] == "failed").await;
    assert_eq!(container(&report)["state"]["terminated"]["signal"], 9);
    assert!(!is_alive(pid), "the whole process group was killed");

    let mut rest = Vec::new();
    while let Some(part) = tokio::time::timeout(LIMIT, following.chunk()).await.expect("in time").expect("readable") {
        rest.extend_from_slice(&part);
    }
    assert_eq!(String::from_utf8_lossy(&rest), "bye\n", "the follower got the last line, then the end");
    agent.stop().await.expect("stops");
}

/// A container has the environment variables, the volumes, the arguments and the working directory of its Pod.
#[tokio::test]
async fn a_container_has_its_environment_and_volumes() {
    let plane = FakeControlPlane::start(1).await;
    let agent = Agent::start(plane.options("data"));
    let script = "echo $GREETING-$NAME-$KEY-$IP; cat $QUILT_ROOT/etc/config/a.txt $QUILT_VOLUME_CFG/a.txt; \
                  echo x > $QUILT_ROOT/scratch/x && cat $QUILT_VOLUME_TMP/x; pwd; echo arg:$0; env | grep -c CARGO; sleep 1000";
    plane.place_spec(
        "p",
        json!({
            "containers": [{
                "name": "main", "command": ["sh", "-c", script], "args": ["$(GREETING)!"], "workingDir": "/tmp",
                "env": [
                    {"name": "GREETING", "value": "hello"},
                    {"name": "NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}},
                    {"name": "KEY", "valueFrom": {"configMapKeyRef": {"name": "cfg", "key": "k"}}},
                    {"name": "IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}},
                ],
                "volumeMounts": [{"name": "cfg", "mountPath": "/etc/config"}, {"name": "tmp", "mountPath": "/scratch"}],
            }],
            "volumes": [{"name": "cfg", "configMap": {"name": "cfg"}}, {"name": "tmp", "emptyDir": {}}],
        }),
        json!({"configmaps/default/cfg": {"data": {"k": "value", "a.txt": "content\n"}}}),
    );

    plane.report("p", "running", |report| report["state"] == "running").await;
    let expected = "hello-p-value-127.0.0.1\ncontent\ncontent\nx\n/tmp\narg:hello!\n0\n";
    assert_eq!(follow_log(&plane, "p", expected.len()).await, expected);
    let (_, tail) = output(&plane, "/containerLogs/default/p/main?tailLines=2").await;
    assert_eq!(tail, "arg:hello!\n0\n");

    plane.place_spec(
        "lacking",
        json!({
            "containers": [{"name": "main", "command": ["/bin/true"],
                "env": [{"name": "KEY", "valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}}}]}],
        }),
        json!({}),
    );
    let lacks_secret = |report: &Value| container(report)["state"]["waiting"]["reason"] == "CreateContainerConfigError";
    plane.report("lacking", "waits", lacks_secret).await;
    agent.stop().await.expect("stops");
}

/// A restarted agent *adopts* running containers: it supervises them and reads their output again. It knows the exit
/// codes of the containers that have exited meanwhile, unless their keeper (the parent process that records the exit
/// code) was killed too. It restarts them according to their policy.
#[tokio::test]
async fn containers_survive_a_restart_of_the_agent() {
    let plane = FakeControlPlane::start(1).await;
    let agent = Agent::start(plane.options("data"));
    let pid_file = plane.directory.path().join("pid");
    let go = plane.directory.path().join("go");
    let script = format!(
        "echo $$$$ > {}; echo before; until [ -e {} ]; do sleep 0.05; done; echo after; sleep 1000",
        pid_file.display(),
        go.display()
    );
    plane.place("kept", "Always", &["/bin/sh", "-c", &script]);
    let lost_pid = plane.directory.path().join("lost");
    plane.place("lost", "Always", &["/bin/sh", "-c", &format!("echo $$$$ > {}; sleep 1000", lost_pid.display())]);
    let ends_pid = plane.directory.path().join("ends");
    let script =
        format!("echo run >> {}; until [ -e {} ]; do sleep 0.05; done; exit 7", ends_pid.display(), go.display());
    plane.place("ends", "Never", &["/bin/sh", "-c", &script]);
    let killed_pid = plane.directory.path().join("killed");
    plane.place("killed", "Never", &["/bin/sh", "-c", &format!("echo $$$$ > {}; sleep 1000", killed_pid.display())]);

    let pid: i32 = content(&pid_file).await.trim().parse().expect("a pid");
    let lost: i32 = content(&lost_pid).await.trim().parse().expect("a pid");
    let killed: i32 = content(&killed_pid).await.trim().parse().expect("a pid");
    content(&ends_pid).await;
    for id in ["kept", "lost", "ends", "killed"] {
        plane.report(id, "running", |report| report["state"] == "running").await;
    }

    agent.stop().await.expect("stops");
    assert!(is_alive(pid), "left running");
    let kill = |pid: i32| {
        let pid = rustix::process::Pid::from_raw(pid).expect("a pid");
        rustix::process::kill_process(pid, rustix::process::Signal::KILL).expect("killed");
    };

    let keeper = stat_field(lost, 1).try_into().expect("a pid");
    kill(keeper);
    kill(lost);
    kill(killed);

    std::fs::write(&go, "").expect("writes");
    let written = plane.directory.path().join("data/pods/uid-ends/containers/main/0.exit");
    wait_until("the keeper writes the exit code", || written.exists()).await;

    plane.change(|state| {
        state.reports.clear();
        // Clear the heartbeats too, because they have the kubelet port of the old agent.
        state.heartbeats.clear();
    });

    let agent = Agent::start(plane.options("data"));
    let report = plane.report("kept", "running", |report| report["state"] == "running").await;
    assert_eq!(container(&report)["restartCount"], 0, "not restarted");
    assert!(is_alive(pid));

    let report = plane.report("lost", "runs again", |report| container(report)["restartCount"] == 1).await;
    assert_eq!(container(&report)["lastState"]["terminated"]["reason"], "ContainerStatusUnknown");

    let report = plane.report("ends", "exited", |report| report["state"] == "failed").await;
    let terminated = &container(&report)["state"]["terminated"];
    assert_eq!(terminated["exitCode"], 7, "{report}");
    assert_eq!(terminated["reason"], "Error", "{report}");
    assert_eq!(std::fs::read_to_string(&ends_pid).expect("there"), "run\n", "it ran once");

    let report = plane.report("killed", "killed", |report| report["state"] == "failed").await;
    let terminated = &container(&report)["state"]["terminated"];
    assert_eq!(terminated["exitCode"], 137, "{report}");
    assert_eq!(terminated["signal"], 9, "{report}");

    let text = follow_log(&plane, "kept", "before\nafter\n".len()).await;
    assert_eq!(text, "before\nafter\n", "no output is lost");

    plane.terminate("kept");
    plane.report("kept", "ended", |report| report["state"] == "failed").await;
    assert!(!is_alive(pid), "an adopted container can be stopped");
    agent.stop().await.expect("stops");
}

/// The Pod's state file, the output pipes and the keeper process are set up as quiltd 0.2.0 left them.
#[tokio::test]
async fn containers_of_an_earlier_release_are_adopted() {
    let plane = FakeControlPlane::start(1).await;
    plane.place("p", "Always", &["/bin/sleep", "1000"]);
    let pod = plane.directory.path().join("data/pods/uid-p");
    let directory = pod.join("containers/main");
    std::fs::create_dir_all(&directory).expect("a directory");

    let script =
        "mkfifo stdout stderr; exec $0 0.exit /bin/sh sh -c 'echo waited; exec sleep 1000' 0<>stdout 2<>stderr >up";
    let mut keeper = tokio::process::Command::new("sh");
    keeper.args(["-c", script, env!("CARGO_BIN_EXE_quilt-container-keeper")]).current_dir(&directory);
    let keeper = keeper.spawn().expect("a keeper");
    let started = content(&directory.join("up")).await;

    let process = |pid: i32| json!({"pid": pid, "start_ticks": stat_field(pid, 19)});
    let mut first = process(started.split(' ').nth(1).and_then(|pid| pid.parse().ok()).expect("a pid"));
    first["keeper"] = process(keeper.id().and_then(|pid| pid.try_into().ok()).expect("it runs"));
    first["boot_id"] = json!(content(Path::new("/proc/sys/kernel/random/boot_id")).await.trim());

    let at = "2026-01-08T10:00:00Z";
    let main = json!({"name": "main", "image": "none", "state": {"Running": {"started_at": at, "process": first}},
        "last": null, "restart_count": 0, "started": true, "ready": true, "container_id": "process://uid-p-main-0"});
    let record = json!({"placement_id": "p", "pod": plane.state(|state| state.assignments["p"]["pod"].clone()),
        "seen": {"init": [], "containers": [main], "ephemeral": [], "started_at": at, "progress": "Going"}});
    std::fs::write(pod.join("pod.json"), record.to_string()).expect("writes");

    let agent = Agent::start(plane.options("data"));
    plane.report("p", "running", |report| report["state"] == "running").await;
    assert!(content(&directory.join("0.log")).await.ends_with(" stdout F waited\n"));

    plane.terminate("p");
    let report = plane.report("p", "ended", |report| report["state"] == "failed").await;
    let end = &container(&report)["state"]["terminated"];
    assert_eq!(end["exitCode"], 143, "{report}");
    assert_eq!(end["startedAt"], at, "{report}");
    agent.stop().await.expect("stops");
}

/// With `StopPods`, the agent stops its pods at shutdown, and starts them again at its next start.
#[tokio::test]
async fn pods_can_be_stopped_with_the_agent() {
    let plane = FakeControlPlane::start(1).await;
    let mut options = plane.options("data");
    options.on_shutdown = OnShutdown::StopPods;
    let agent = Agent::start(options.clone());
    let pid_file = plane.directory.path().join("pid");
    plane.place("p", "Always", &["/bin/sh", "-c", &format!("echo $$$$ > {}; exec sleep 1000", pid_file.display())]);
    let pid: i32 = content(&pid_file).await.trim().parse().expect("a pid");
    plane.report("p", "running", |report| report["state"] == "running").await;

    agent.stop().await.expect("stops");
    assert!(!is_alive(pid));
    assert!(plane.state(|state| state.heartbeats.iter().any(|beat| beat["state"] == "not_ready")));

    let agent = Agent::start(options);
    plane.report("p", "runs again", |report| container(report)["restartCount"] == 1).await;
    agent.stop().await.expect("stops");
}

/// The agent reports Kubernetes Events when a container starts, fails, is unhealthy, backs off or is stopped.
#[tokio::test]
async fn events_are_reported() {
    let plane = FakeControlPlane::start(1).await;
    let agent = Agent::start(plane.options("data"));
    plane.place_spec(
        "sick",
        json!({
            "terminationGracePeriodSeconds": 1,
            "containers": [{
                "name": "main", "command": ["/bin/sleep", "1000"],
                "livenessProbe": {"exec": {"command": ["/bin/false"]}, "periodSeconds": 1, "failureThreshold": 2},
            }],
        }),
        json!({}),
    );
    plane.place("none", "Always", &["/no/such/program"]);
    plane.place("gone", "Always", &["/bin/sh", "-c", "exit 3"]);

    let event = async |name: &str, reason: &str| {
        let find = |state: &mut State| {
            let found = state.events.iter().find(|event| event["name"] == name && event["reason"] == reason);
            found.map(|event| (event["type"].as_str().expect("a text").to_owned(), event["message"].clone()))
        };
        plane.until(&format!("{name}: {reason}"), find).await
    };
    let normal = |message: &str| ("Normal".to_owned(), json!(message));

    assert_eq!(event("sick", "Created").await, normal("Created container: main"));
    assert_eq!(event("sick", "Started").await, normal("Started container main"));
    let (event_type, message) = event("sick", "Unhealthy").await;
    assert_eq!(event_type, "Warning", "{message}");
    assert!(message.as_str().expect("text").starts_with("Liveness probe failed: "), "{message}");
    assert_eq!(event("sick", "Killing").await, normal("Container main failed liveness probe, will be restarted"));

    let (event_type, message) = event("none", "Failed").await;
    assert_eq!(event_type, "Warning", "{message}");
    assert!(message.as_str().expect("text").contains("ImageNotRunnable"), "{message}");

    let (event_type, message) = event("gone", "BackOff").await;
    let expected = "Back-off restarting failed container main in pod gone_default(uid-gone)";
    assert_eq!(event_type, "Warning");
    assert_eq!(message, expected);

    plane.place("ends", "Always", &["/bin/sleep", "1000"]);
    plane.report("ends", "running", |report| report["state"] == "running").await;
    for id in ["sick", "none", "gone", "ends"] {
        plane.terminate(id);
    }
    assert_eq!(event("ends", "Killing").await, normal("Stopping container main"));

    for id in ["sick", "none", "gone", "ends"] {
        plane.report(id, "ended", |report| matches!(report["state"].as_str(), Some("failed" | "stopped"))).await;
    }
    agent.stop().await.expect("stops");
}

/// While 300 clients without a certificate keep their connections open, the kubelet endpoint still serves its own
/// control plane, and refuses certificates with other names.
#[tokio::test]
async fn the_endpoint_serves_its_control_plane_whatever_others_do() {
    let plane = FakeControlPlane::start(1).await;
    let agent = Agent::start(plane.options("data"));
    plane.place("p", "Always", &["sleep", "1000"]);
    plane.report("p", "running", |report| report["state"] == "running").await;
    let url = plane.log_url("/containerLogs/default/p/main").await;

    let mut idle = Vec::new();
    for _ in 0..300 {
        let client = plane.log_client(None);
        let response = client.get(&url).send().await.expect("a response");
        assert!(!response.bytes().await.expect("a body").is_empty());
        idle.push(client);
    }

    for (name, status) in [("quilt:cluster:c-1", 200), ("quilt:cluster:c-2", 401), ("wiki.corp", 401)] {
        let client = FakeControlPlane::client_named(Some(&plane.authority), name);
        assert_eq!(client.get(&url).timeout(LIMIT).send().await.expect("a response").status(), status, "{name}");
    }
    agent.stop().await.expect("stops");
}
