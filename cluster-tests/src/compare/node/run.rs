//! [`Node`]: runs a *case* (a Pod with a list of patches) on one node, which is either the node agent or a kubelet.
//!
//! The case's Pod is created, patched and deleted. Each of these steps begins a *stage*, during which `Node` polls the
//! Pod's *view*: the lines that describe what a user sees.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use reqwest::Method;
use serde_json::{Value, json};

use super::corpus::{Case, complete_containers};
use super::view::{self, DELETED, View};
use super::{FILES, TRACES};
use crate::client::{Client, Reply};
use crate::compare::types::{Types, text};
use crate::compare::{hash, read};
use crate::hosts::Hosts;

const POLL_INTERVAL: Duration = Duration::from_millis(400);

/// The times that decide when a stage ends.
pub(super) struct Patience {
    /// A stage ends once the Pod is *at rest* (in a state that it stays in or keeps returning to) and its view has not
    /// changed for this time.
    pub quiet: Duration,
    /// A stage ends after this time at the latest.
    pub limit: Duration,
}

pub(super) struct Node {
    /// The name of the Node, which is also the name of the namespace of its Pods.
    name: String,
    api: Client,
    types: Types,
    /// The root directory of the node's host.
    files: PathBuf,
    /// The script that every container runs.
    program: String,
    /// The texts that are particular to this node, each with the placeholder that replaces it in views.
    names: Vec<(String, &'static str)>,
}

impl Node {
    /// Prepares the node on host `n`: creates its namespace with `objects` in it, and makes it pull the images.
    pub(super) async fn prepare(root: &Path, hosts: &Hosts, n: u8, api: &Client, objects: &[Value]) -> Result<Self> {
        let name = format!("host-{n}");
        let described = api.get(&format!("/api/v1/nodes/{name}")).await?.expect(200)?;
        let allocatable = |resource: &str| parse_amount(text(&described["status"]["allocatable"][resource]));

        let names = vec![
            (format!("10.0.0.{n}"), "NODE_ADDRESS"),
            (name.clone(), "NODE"),
            (format!("CPU_LIMIT={}", allocatable("cpu")? * 1000), "CPU_LIMIT=ALLOCATABLE"),
            (format!("limit:{}", allocatable("cpu")? * 1000), "limit:ALLOCATABLE"),
            (format!("MEMORY_LIMIT={}", allocatable("memory")?.div_ceil(1 << 20)), "MEMORY_LIMIT=ALLOCATABLE"),
        ];

        let types = Types::load(root)?;
        let program = read(&root.join(FILES).join("run"))?;
        let node = Self { api: api.clone(), types, files: hosts.root_of(n)?, program, names, name };

        for object in [json!({"kind": "Namespace", "metadata": {"name": "NODE"}})].iter().chain(objects) {
            node.create(object, "").await?.expect(201)?;
        }

        let name = &node.name;
        let pulls = format!(
            r#"for tag in 21 22; do kubectl run pull-$tag -n {name} --image nginx:1.$tag --overrides '{{"spec": {{"nodeName": "{name}"}}}}'; done
            kubectl wait -n {name} --for=condition=Ready pods --all --timeout=3m; kubectl delete pods -n {name} --all"#
        );
        hosts.run(&pulls).await?;
        Ok(node)
    }

    /// Creates an object in the node's namespace. In the object, `NODE` stands for the node's name and `CASE` for
    /// `pod`.
    async fn create(&self, object: &Value, pod: &str) -> Result<Reply> {
        let mut object: Value =
            serde_json::from_str(&object.to_string().replace("NODE", &self.name).replace("CASE", pod))?;
        object["apiVersion"] = object["apiVersion"].as_str().unwrap_or("v1").into();
        self.api.post(&self.types.collection(&object, &self.name)?, &object).await
    }

    /// Runs a case, and returns the view at the end of each stage: after the start, after each patch, and after the
    /// deletion. A stage ends early when `is_expected` accepts its number and its view. If the API refuses the Pod, the
    /// inner result has the API's message.
    pub(super) async fn run(
        &self,
        name: &str,
        case: &Case,
        patience: &Patience,
        is_expected: impl Fn(usize, &View) -> bool,
    ) -> Result<Result<Vec<View>, String>> {
        let pod = format!("p{:010x}", hash(name) >> 24);
        let trace = self.create_trace(&pod).with_context(|| format!("cannot create the directory of {name}"))?;
        for object in &case.objects {
            self.create(object, &pod).await?.expect(201)?;
        }

        let created = self.create(&case.build_pod(&pod), &pod).await?;
        if !created.status.is_success() {
            return Ok(Err(text(&created.body["message"]).to_owned()));
        }

        let path = format!("/api/v1/namespaces/{}/pods/{pod}", self.name);
        let events = format!("/api/v1/namespaces/{}/events?fieldSelector=involvedObject.name={pod}", self.name);
        let mut views = Vec::new();

        for stage in 0..case.then.len() + 2 {
            // Begin the stage. `until` is a text that the view must contain before the Pod counts as being at rest.
            let until = match stage.checked_sub(1).map(|step| case.then.get(step)) {
                None => case.until.as_str(),
                Some(Some(step)) => {
                    let is_accepted = self.patch(&path, step).await?;
                    if is_accepted { text(&step["until"]) } else { "" }
                }
                // For a Pod that had already ended, the stage of its deletion repeats the last view. A kubelet reports
                // either nothing more about such a Pod, or a transient state of its clean-up.
                Some(None) if views.last().is_some_and(view::has_ended) => {
                    self.api.delete(&path).await?.expect(200)?;
                    if let Some(last) = views.last() {
                        views.push(last.clone());
                    }
                    break;
                }
                Some(None) => {
                    self.api.delete(&path).await?.expect(200)?;
                    DELETED
                }
            };

            // Poll until the stage ends.
            let begun = Instant::now();
            let mut last_change = Instant::now();
            let mut view = View::new();
            loop {
                let pod = self.api.get(&path).await?.expect(200)?;
                let events = self.list_events(&events, case).await?;
                let current = view::describe(&pod, &events, &trace, &self.names);
                if current != view {
                    last_change = Instant::now();
                    view = current;
                }

                let has_awaited_line = view.iter().any(|line| line.contains(until));
                let is_at_rest = has_awaited_line && (until == DELETED || view::is_at_rest(&view));
                let is_quiet = is_at_rest && last_change.elapsed() > patience.quiet;
                if is_expected(stage, &view) || is_quiet || begun.elapsed() > patience.limit {
                    break;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            views.push(view);
        }

        self.api.patch(&path, &json!({"metadata": {"finalizers": null}})).await?.expect(200)?;
        Ok(Ok(views))
    }

    /// Returns the Events at `path`, without the Events that differ from run to run.
    async fn list_events(&self, path: &str, case: &Case) -> Result<Vec<Value>> {
        let mut events: Vec<Value> = serde_json::from_value(self.api.get(path).await?.expect(200)?["items"].take())?;

        events.retain(|event| {
            let is_expected_failure = case.unhealthy && text(&event["message"]).contains("probe failed");
            event["reason"] != "Unhealthy" || is_expected_failure
        });
        // The scheduler writes `FailedScheduling`, which depends on the other nodes. A kubelet reports "not registered"
        // for a ConfigMap or Secret that it does not track at that moment, which depends on timing.
        events.retain(|event| event["reason"] != "FailedScheduling");
        events.retain(|event| !text(&event["message"]).ends_with("not registered"));
        Ok(events)
    }

    /// Applies one step of a case to the Pod at `path`. Returns whether the API has accepted the patch, since the patch
    /// of a randomly combined case may be invalid.
    async fn patch(&self, path: &str, step: &Value) -> Result<bool> {
        let (key, value) =
            step.as_object().into_iter().flatten().find(|(key, _)| *key != "until").context("an empty step")?;
        let (subresource, patch) = match key.as_str() {
            "resize" => ("/resize", json!({"spec": {"containers": [{"name": "main", "resources": value}]}})),
            "ephemeralContainers" => {
                let mut spec = json!({key: value});
                complete_containers(&mut spec);
                ("/ephemeralcontainers", json!({"spec": spec}))
            }
            "status" => ("/status", json!({key: value})),
            _ => ("", json!({key: value})),
        };

        let request = self.api.request(Method::PATCH, &format!("{path}{subresource}"));
        let reply = self
            .api
            .send(request.header("content-type", "application/strategic-merge-patch+json").body(patch.to_string()))
            .await?;

        ensure!(reply.status.is_success() || reply.status == 422, "{path}: {}", reply.body);
        Ok(reply.status.is_success())
    }

    /// Creates the directory that the containers of a Pod mount as `/trace`, and returns its path.
    ///
    /// The directory has the containers' script, the journal in which they note events such as signals, and the IDs of
    /// the host's Linux namespaces.
    fn create_trace(&self, pod: &str) -> std::io::Result<PathBuf> {
        let trace = self.files.join(TRACES).join(pod);
        std::fs::create_dir_all(&trace)?;

        let mut namespaces = String::new();
        for kind in ["ipc", "net", "pid", "uts"] {
            let namespace = std::fs::read_link(self.files.join("proc/1/ns").join(kind))?;
            namespaces = format!("{namespaces}{kind} {}\n", namespace.display());
        }

        for (file, content) in [("run", self.program.as_str()), ("journal", ""), ("namespaces", &namespaces)] {
            std::fs::write(trace.join(file), content)?;
            std::fs::set_permissions(trace.join(file), Permissions::from_mode(0o777))?;
        }
        std::fs::set_permissions(&trace, Permissions::from_mode(0o777))?;
        Ok(trace)
    }
}

/// Parses a whole quantity with an optional binary suffix, such as `4` or `8192Mi`.
fn parse_amount(text: &str) -> Result<u64> {
    let mut units = [("Ki", 10), ("Mi", 20), ("Gi", 30), ("", 0)].into_iter();
    let found = units.find_map(|(unit, bits)| Some(text.strip_suffix(unit)?.parse::<u64>().ok()? << bits));
    found.with_context(|| format!("the Node has the amount {text:?}"))
}
