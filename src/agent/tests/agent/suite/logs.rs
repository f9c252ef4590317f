//! Tests the logs of containers: following, rotation, timestamps, and the files of earlier runs.

use serde_json::json;
use tokio::time::timeout;

use crate::suite::{Plane, container, output, wait_until};
use crate::support::{Agent, LIMIT};

every_real_runtime!(followers_get_every_line_of_a_rotated_log, only_the_previous_run_keeps_its_log);

const FILE_BYTES_MAX: u64 = 20_000;
/// How many lines the container writes in one batch. With their timestamps they are larger than one log file, but
/// smaller than two.
const BATCH_LINES: u32 = 500;

/// The container writes a batch of lines whenever the client that follows its log has received the previous batch. The
/// client's stream ends with the container.
async fn followers_get_every_line_of_a_rotated_log(plane: &Plane) {
    let mut options = plane.agent_options();
    options.log_bytes_max = FILE_BYTES_MAX;
    let logs = options.data_dir.join("pods/uid-p/containers/main");
    let agent = Agent::start(options);

    let directory = plane.directory.path();
    let script = format!(
        "for n in 1 2 3 4 5 6; do until [ -e {}/$n ]; do sleep 0.02; done; seq ${{n}}001 ${{n}}{BATCH_LINES}; done",
        directory.display()
    );
    plane.place("p", "Never", &["/bin/sh", "-c", &script]);
    plane.report("p", "running", |report| report["state"] == "running").await;

    let url = plane.log_url("/containerLogs/default/p/main?follow=true").await;
    let mut follower = plane.log_client(Some(&plane.authority)).get(url).send().await.expect("a response");
    let mut next = async || timeout(LIMIT, follower.chunk()).await.expect("in time").expect("readable");

    for batch in 1..=6 {
        std::fs::write(directory.join(batch.to_string()), "").expect("writes");
        let expected = (1..=BATCH_LINES).map(|line| (batch * 1_000 + line).to_string() + "\n").collect::<String>();
        let mut received = Vec::new();
        while received.len() < expected.len() {
            received.extend_from_slice(&next().await.expect("the log goes on"));
        }
        assert_eq!(String::from_utf8_lossy(&received), expected);

        let size = || std::fs::metadata(logs.join("0.log")).map(|file| file.len());
        if batch < 6 {
            wait_until("a rotation", || size().is_ok_and(|size| size < 2 * FILE_BYTES_MAX)).await;
        }
    }
    assert_eq!(next().await, None);

    let log = async |query: &str| output(plane, &format!("/containerLogs/default/p/main?{query}")).await.1;
    assert!(!log("").await.contains("2001\n"), "old lines are deleted");

    let last = log("tailLines=1&timestamps=true").await;
    let (time, text) = last.split_once(' ').expect("a time");
    assert_eq!(time.len(), "2026-01-08T10:00:00.000000000Z".len());
    assert_eq!(text, "6500\n");

    let since = log(&format!("sinceTime={time}")).await;
    assert!(since.ends_with("6500\n"), "{since}");
    assert!(!since.contains("5500"), "{since}");
    agent.stop().await.expect("stops");
}

async fn only_the_previous_run_keeps_its_log(plane: &Plane) {
    let logs = plane.agent_options().data_dir.join("pods/uid-p/containers/main");
    let agent = plane.start_agent();
    let runs = plane.directory.path().join("runs");
    let script = format!("echo >> {0}; wc -l < {0} | grep '[12]' && exit 1; exec sleep 1000", runs.display());
    let main = json!({"name": "main", "command": ["/bin/sh", "-c", script]});
    plane.place_spec("p", json!({"containers": [main]}), json!({}));

    plane.report("p", "its third run", |report| container(report)["restartCount"] == 2).await;
    assert_eq!(output(plane, "/containerLogs/default/p/main?previous=true").await, (200, "2\n".to_owned()));
    wait_until("the first log is deleted", || !logs.join("0.log").exists()).await;
    assert!(logs.join("1.log").exists());

    plane.terminate("p");
    plane.report("p", "ended", |report| report["pod_status"]["phase"] == "Failed").await;
    agent.stop().await.expect("stops");
}
