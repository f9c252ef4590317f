//! The process runtime, observed through its reports and the kubelet endpoint.
//!
//! In the command of a Pod, `$$` means `$`. So the pid of a shell, `$$`, is written as `$$$$`.

use std::time::Duration;

use crate::support::{Agent, FakeControlPlane, LIMIT, State, content};
use quilt_agent::OnShutdown;
use serde_json::{Value, json};

fn container(report: &Value) -> &Value {
    &report["pod_status"]["containerStatuses"][0]
}

fn pid_is_alive(pid: i32) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

fn parent_of(pid: i32) -> i32 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("it lives");
    let (_, rest) = stat.rsplit_once(") ").expect("a name in parentheses");
    rest.split_whitespace().nth(1).and_then(|parent| parent.parse().ok()).expect("a pid")
}

async fn output(plane: &FakeControlPlane, tail: &str) -> (u16, String) {
    let client = plane.log_client(Some(&plane.authority));
    let answer = client.get(plane.log_url(tail).await).send().await.expect("a response");
    (answer.status().as_u16(), answer.text().await.expect("text"))
}

#[tokio::test]
async fn a_running_container_is_reported() {
    let plane = FakeControlPlane::start(1).await;
    let agent = Agent::start(plane.options("data"));
    plane.place("p", "Always", &["/bin/sleep", "1000"]);
    let report = plane.report("p", "running", |report| report["state"] == "running").await;
    let status = &report["pod_status"];
    assert_eq!(status["phase"], "Running");
    assert_eq!(status["podIP"], "127.0.0.1");
    assert_eq!(container(&report)["ready"], true);
    assert!(container(&report)["state"]["running"]["startedAt"].is_string());
    assert!(report["container_id"].as_str().is_some_and(|id| id.starts_with("process://")));
    let ready = status["conditions"].as_array().expect("a list").iter().find(|condition| condition["type"] == "Ready");
    assert_eq!(ready.expect("there")["status"], "True");
    plane.terminate("p");
    let report = plane.report("p", "ended", |report| report["state"] == "failed").await;
    assert_eq!(container(&report)["state"]["terminated"]["exitCode"], 143);
    assert_eq!(report["pod_status"]["phase"], "Failed");
    agent.stop().await.expect("stops");
}

/// Heartbeats report what the host and the containers use, with the processes that a container has started.
#[tokio::test]
async fn heartbeats_report_usage() {
    let plane = FakeControlPlane::start(1).await;
    let mut options = plane.options("data");
    options.heartbeat = Duration::from_millis(500);
    let agent = Agent::start(options);
    plane.place("p", "Always", &["/bin/sh", "-c", "(while :; do :; done) & wait"]);
    let used = |state: &mut State| {
        let reported = state.heartbeats.iter().map(|beat| &beat["metrics"]);
        let mut busy = reported.filter(|metrics| {
            let pod = &metrics["pods"][0];
            pod["uid"] == "uid-p" && pod["containers"][0]["cpu_nano"].as_u64().is_some_and(|cpu| cpu > 10_000_000)
        });
        busy.next().cloned()
    };
    let metrics = plane.until("a busy container", used).await;
    assert!(metrics["pods"][0]["containers"][0]["memory_kib"].as_u64().is_some_and(|memory| memory > 0), "{metrics}");
    assert!(metrics["memory_kib"].as_u64() > metrics["pods"][0]["containers"][0]["memory_kib"].as_u64(), "{metrics}");
    assert!(metrics["window_ms"].as_u64().is_some_and(|window| window >= 1_000), "{metrics}");
    plane.terminate("p");
    plane.report("p", "ended", |report| matches!(report["state"].as_str(), Some("failed" | "stopped"))).await;
    agent.stop().await.expect("stops");
}

/// A terminating pod is reported as ended only after its last container has exited.
#[tokio::test]
async fn a_pod_ends_with_its_last_container() {
    let plane = FakeControlPlane::start(1).await;
    let agent = Agent::start(plane.options("data"));
    let gate = plane.directory.path().join("gate");
    let slow = format!("trap ':' TERM; until [ -e {} ]; do sleep 0.05; done", gate.display());
    plane.place_spec(
        "p",
        json!({"containers": [
            {"name": "main", "command": ["/bin/sleep", "1000"]},
            {"name": "slow", "command": ["/bin/sh", "-c", slow]},
        ]}),
        json!({}),
    );
    plane.report("p", "running", |report| report["state"] == "running").await;
    plane.terminate("p");
    // The slow container still has its grace period, so the placement is still reported as running.
    let ending = |report: &Value| report["state"] == "running" && container(report)["ready"] == false;
    plane.report("p", "ending", ending).await;
    std::fs::write(&gate, "").expect("writes");
    let report = plane.report("p", "ended", |report| report["state"] == "failed").await;
    let ended = report["pod_status"]["containerStatuses"].as_array().expect("a list");
    assert!(ended.iter().all(|container| container["state"]["terminated"].is_object()), "{report}");
    agent.stop().await.expect("stops");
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
        let all = state.reports.values().flatten();
        assert!(all.clone().all(|report| report["state"] != "running"));
    });
    plane.terminate("missing");
    plane.report("missing", "ended", |report| report["state"] == "failed").await;
    agent.stop().await.expect("stops");
}

/// Containers are restarted with a backoff, according to the restart policy of the pod.
#[tokio::test]
async fn restart_policies_are_followed() {
    let plane = FakeControlPlane::start(1).await;
    let agent = Agent::start(plane.options("data"));
    plane.place("never", "Never", &["/bin/sh", "-c", "exit 3"]);
    plane.place("done", "OnFailure", &["/bin/true"]);
    plane.place("crash", "OnFailure", &["/bin/sh", "-c", "echo run; exit 1"]);
    plane.place("always", "Always", &["/bin/true"]);
    plane.place("killed", "Never", &["/bin/sh", "-c", "kill -9 $$$$"]);

    let report = plane.report("never", "failed", |report| report["state"] == "failed").await;
    assert_eq!(report["pod_status"]["phase"], "Failed");
    assert_eq!(container(&report)["state"]["terminated"]["exitCode"], 3);
    let report = plane.report("done", "stopped", |report| report["state"] == "stopped").await;
    assert_eq!(report["pod_status"]["phase"], "Succeeded");
    let report = plane.report("killed", "failed", |report| report["state"] == "failed").await;
    assert_eq!(container(&report)["state"]["terminated"]["exitCode"], 137);
    assert_eq!(container(&report)["state"]["terminated"]["signal"], 9);
    let backing_off = |report: &Value| {
        container(report)["state"]["waiting"]["reason"] == "CrashLoopBackOff"
            && container(report)["restartCount"].as_u64() >= Some(2)
    };
    let report = plane.report("crash", "backs off", backing_off).await;
    assert_eq!(report["state"], "failed");
    assert_eq!(report["pod_status"]["phase"], "Running");
    assert_eq!(container(&report)["lastState"]["terminated"]["exitCode"], 1);
    let report = plane.report("always", "backs off", backing_off).await;
    assert_eq!(report["state"], "stopped");
    let (status, text) = output(&plane, "/containerLogs/default/crash/main?previous=true").await;
    assert_eq!((status, text.as_str()), (200, "run\n"));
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
    let mut following = client
        .get(plane.log_url("/containerLogs/default/polite/main?follow=true&stream=Stdout").await)
        .send()
        .await
        .expect("a response");
    let first = tokio::time::timeout(LIMIT, following.chunk()).await.expect("in time").expect("readable");
    assert_eq!(first.as_deref(), Some(&b"hello\n"[..]));

    plane.terminate("polite");
    plane.terminate("stubborn");
    let report = plane.report("polite", "stopped", |report| report["state"] == "stopped").await;
    assert_eq!(container(&report)["state"]["terminated"]["exitCode"], 0);
    let report = plane.report("stubborn", "failed", |report| report["state"] == "failed").await;
    assert_eq!(container(&report)["state"]["terminated"]["signal"], 9);
    assert!(!pid_is_alive(pid), "the whole process group was killed");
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
        json!({"env": {"main": {"KEY": "value"}}, "files": {"cfg": {"a.txt": "Y29udGVudAo="}}}),
    );
    plane.report("p", "running", |report| report["state"] == "running").await;
    let expected = "hello-p-value-127.0.0.1\ncontent\ncontent\nx\n/tmp\narg:hello!\n0\n";
    let client = plane.log_client(Some(&plane.authority));
    let mut answer =
        client.get(plane.log_url("/containerLogs/default/p/main?follow=true").await).send().await.expect("a response");
    let mut text = String::new();
    while text.len() < expected.len() {
        let part = tokio::time::timeout(LIMIT, answer.chunk()).await.expect("in time").expect("readable");
        text.push_str(&String::from_utf8_lossy(&part.expect("it still runs")));
    }
    assert_eq!(text, expected);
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
    plane
        .report("lacking", "waits", |report| {
            container(report)["state"]["waiting"]["reason"] == "CreateContainerConfigError"
        })
        .await;
    agent.stop().await.expect("stops");
}

/// Init containers run one after the other, before the main containers. If one fails without a restart, the pod fails.
#[tokio::test]
async fn init_containers_run_first() {
    let plane = FakeControlPlane::start(1).await;
    let agent = Agent::start(plane.options("data"));
    let file = plane.directory.path().join("order");
    let step =
        |word: &str| json!({"name": word, "command": ["/bin/sh", "-c", format!("echo {word} >> {}", file.display())]});
    plane.place_spec(
        "p",
        json!({
            "restartPolicy": "Never",
            "initContainers": [step("one"), step("two")],
            "containers": [step("three")],
        }),
        json!({}),
    );
    plane.report("p", "done", |report| report["state"] == "stopped").await;
    assert_eq!(std::fs::read_to_string(&file).expect("there"), "one\ntwo\nthree\n");
    plane.place_spec(
        "bad",
        json!({
            "restartPolicy": "Never",
            "initContainers": [{"name": "init", "command": ["/bin/false"]}],
            "containers": [step("never")],
        }),
        json!({}),
    );
    let report = plane.report("bad", "failed", |report| report["state"] == "failed").await;
    assert_eq!(report["pod_status"]["phase"], "Failed");
    assert_eq!(std::fs::read_to_string(&file).expect("there"), "one\ntwo\nthree\n");
    agent.stop().await.expect("stops");
}

#[tokio::test]
async fn command_probes_set_readiness_and_restart_containers() {
    let plane = FakeControlPlane::start(1).await;
    let agent = Agent::start(plane.options("data"));
    let gate = plane.directory.path().join("gate");
    let probe = |words: Value| json!({"exec": {"command": words}, "periodSeconds": 1, "failureThreshold": 1});
    plane.place_spec(
        "p",
        json!({
            "containers": [{
                "name": "main", "command": ["/bin/sleep", "1000"],
                "readinessProbe": probe(json!(["test", "-e", gate])),
            }],
        }),
        json!({}),
    );
    let report = plane.report("p", "running, not ready", |report| report["state"] == "running").await;
    assert_eq!(container(&report)["ready"], false);
    std::fs::write(&gate, "").expect("writes");
    plane.report("p", "ready", |report| container(report)["ready"] == true).await;
    plane.place_spec("sick", json!({
        "terminationGracePeriodSeconds": 1,
        "containers": [{"name": "main", "command": ["/bin/sleep", "1000"], "livenessProbe": probe(json!(["false"]))}],
    }), json!({}));
    let report =
        plane.report("sick", "restarted", |report| container(report)["restartCount"].as_u64() >= Some(1)).await;
    let last = &container(&report)["lastState"]["terminated"];
    assert!(last["message"].as_str().is_some_and(|message| message.contains("liveness probe failed")), "{report}");
    agent.stop().await.expect("stops");
}

/// A restarted agent adopts running containers with their output. It knows the exit codes of those that have exited
/// meanwhile, unless their keeper was killed too, and restarts them according to their policy.
#[tokio::test]
async fn containers_survive_a_restart_of_the_agent() {
    let plane = FakeControlPlane::start(1).await;
    let agent = Agent::start(plane.options("data"));
    let (pid_file, go) = (plane.directory.path().join("pid"), plane.directory.path().join("go"));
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
    assert!(pid_is_alive(pid), "left running");
    let kill = |pid: i32| {
        let pid = rustix::process::Pid::from_raw(pid).expect("a pid");
        rustix::process::kill_process(pid, rustix::process::Signal::KILL).expect("killed");
    };
    kill(parent_of(lost));
    kill(lost);
    kill(killed);
    std::fs::write(&go, "").expect("writes");
    let written = plane.directory.path().join("data/pods/uid-ends/containers/main/0.exit");
    let deadline = tokio::time::Instant::now() + LIMIT;
    while !written.exists() {
        assert!(tokio::time::Instant::now() < deadline, "the keeper writes no exit code");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    plane.change(|state| state.reports.clear());

    let agent = Agent::start(plane.options("data"));
    let report = plane.report("kept", "running", |report| report["state"] == "running").await;
    assert_eq!(container(&report)["restartCount"], 0, "not restarted");
    assert!(pid_is_alive(pid));
    let report = plane.report("lost", "runs again", |report| container(report)["restartCount"] == 1).await;
    assert_eq!(container(&report)["lastState"]["terminated"]["reason"], "ContainerStatusUnknown");
    let report = plane.report("ends", "exited", |report| report["state"] == "failed").await;
    let terminated = &container(&report)["state"]["terminated"];
    assert_eq!((&terminated["exitCode"], &terminated["reason"]), (&json!(7), &json!("Error")), "{report}");
    assert_eq!(std::fs::read_to_string(&ends_pid).expect("there"), "run\n", "it ran once");
    let report = plane.report("killed", "killed", |report| report["state"] == "failed").await;
    let terminated = &container(&report)["state"]["terminated"];
    assert_eq!((&terminated["exitCode"], &terminated["signal"]), (&json!(137), &json!(9)), "{report}");
    let client = plane.log_client(Some(&plane.authority));
    let mut answer = client
        .get(plane.log_url("/containerLogs/default/kept/main?follow=true").await)
        .send()
        .await
        .expect("a response");
    let mut text = String::new();
    while text.len() < "before\nafter\n".len() {
        let part = tokio::time::timeout(LIMIT, answer.chunk()).await.expect("in time").expect("readable");
        text.push_str(&String::from_utf8_lossy(&part.expect("it still runs")));
    }
    assert_eq!(text, "before\nafter\n", "no output is lost");
    plane.terminate("kept");
    plane.report("kept", "ended", |report| report["state"] == "failed").await;
    assert!(!pid_is_alive(pid), "an adopted container can be stopped");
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
    assert!(!pid_is_alive(pid));
    assert!(plane.state(|state| state.heartbeats.iter().any(|beat| beat["state"] == "not_ready")));
    let agent = Agent::start(options);
    plane.report("p", "runs again", |report| container(report)["restartCount"] == 1).await;
    agent.stop().await.expect("stops");
}

/// If a placement gets a new pod, it starts after the old one has stopped.
#[tokio::test]
async fn a_new_pod_waits_for_the_old_one_to_stop() {
    let plane = FakeControlPlane::start(1).await;
    let agent = Agent::start(plane.options("data"));
    plane.place("p", "Always", &["/bin/sh", "-c", "echo old; sleep 1000"]);
    plane.report("p", "running", |report| report["state"] == "running").await;
    plane.change(|state| {
        let entry = state.assignments.get_mut("p").expect("placed");
        entry["pod"]["metadata"]["uid"] = json!("uid-new");
        entry["pod"]["spec"]["containers"][0]["command"] = json!(["/bin/sh", "-c", "echo new; sleep 1000"]);
        state.reports.clear();
    });
    plane
        .report("p", "the new pod runs", |report| {
            report["state"] == "running" && report["container_id"].as_str().is_some_and(|id| id.contains("uid-new"))
        })
        .await;
    agent.stop().await.expect("stops");
}

/// Logs need a client certificate of the control plane's CA. `/healthz` needs none.
#[tokio::test]
async fn only_the_control_plane_can_read_logs() {
    let plane = FakeControlPlane::start(1).await;
    let stranger = FakeControlPlane::start(0).await;
    let agent = Agent::start(plane.options("data"));
    plane.place("p", "Always", &["/bin/sh", "-c", "echo secret; sleep 1000"]);
    plane.report("p", "running", |report| report["state"] == "running").await;
    let url = plane.log_url("/containerLogs/default/p/main").await;
    let anonymous = plane.log_client(None).get(&url).send().await.expect("a response");
    assert_eq!(anonymous.status().as_u16(), 401);
    let foreign = plane.log_client(Some(&stranger.authority)).get(&url).send().await;
    assert!(foreign.is_err(), "a certificate of another CA is refused");
    let health = plane.log_client(None).get(plane.log_url("/healthz").await).send().await.expect("a response");
    assert_eq!(health.text().await.expect("text"), "ok");
    assert_eq!(output(&plane, "/containerLogs/default/nobody/main").await.0, 404);
    assert_eq!(output(&plane, "/containerLogs/default/p/main?tailLines=x").await.0, 400);
    plane.terminate("p");
    plane.report("p", "ended", |report| report["state"] == "failed").await;
    agent.stop().await.expect("stops");
}

#[tokio::test]
async fn the_simulated_runtime_runs_nothing() {
    let plane = FakeControlPlane::start(1).await;
    let mut options = plane.options("data");
    options.runtime = quilt_agent::RuntimeKind::Simulated;
    let agent = Agent::start(options);
    plane.place("p", "Always", &["/no/such/program"]);
    plane.report("p", "running", |report| report["state"] == "running").await;
    plane.terminate("p");
    plane.report("p", "stopped", |report| report["state"] == "stopped").await;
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
    assert!(
        event_type == "Warning" && message.as_str().expect("text").starts_with("Liveness probe failed: "),
        "{message}"
    );
    let (_, message) = event("sick", "Killing").await;
    assert!(message.as_str().expect("text").contains("liveness probe failed"), "{message}");
    let (event_type, message) = event("none", "Failed").await;
    assert!(event_type == "Warning" && message.as_str().expect("text").contains("ImageNotRunnable"), "{message}");
    let (event_type, message) = event("gone", "BackOff").await;
    let expected = "Back-off restarting failed container main in pod gone_default(uid-gone)";
    assert_eq!((event_type.as_str(), message.as_str()), ("Warning", Some(expected)));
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
