//! [`Node`]: runs a case on one node, and watches it.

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

/// When a stage of a case ends.
pub(super) struct Patience {
    /// Once the Pod is at rest, and has not changed for this time.
    pub quiet: Duration,
    /// At the latest.
    pub limit: Duration,
}

pub(super) struct Node {
    /// Also that of its namespace.
    name: String,
    api: Client,
    types: Types,
    /// The root directory of its host.
    files: PathBuf,
    program: String,
    names: Vec<(String, &'static str)>,
}

impl Node {
    /// Creates the namespace with these objects, and pulls the images.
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

    async fn create(&self, object: &Value, pod: &str) -> Result<Reply> {
        let mut object: Value =
            serde_json::from_str(&object.to_string().replace("NODE", &self.name).replace("CASE", pod))?;
        object["apiVersion"] = object["apiVersion"].as_str().unwrap_or("v1").into();
        self.api.post(&self.types.collection(&object, &self.name)?, &object).await
    }

    /// Returns the view at the end of each stage: after the start, each patch, and the deletion. A stage ends early when
    /// `is_expected` accepts its number and its view. The error of a Pod that the API refuses is the inner one.
    pub(super) async fn run(
        &self,
        (name, case): (&str, &Case),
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
        let mut views = Vec::new();
        let events = format!("/api/v1/namespaces/{}/events?fieldSelector=involvedObject.name={pod}", self.name);
        for stage in 0..case.then.len() + 2 {
            let until = match stage.checked_sub(1).map(|step| case.then.get(step)) {
                None => case.until.as_str(),
                Some(Some(step)) => {
                    if self.patch(&path, step).await? {
                        text(&step["until"])
                    } else {
                        ""
                    }
                }
                // A kubelet reports nothing more of such a Pod, or what it is just doing with its remains.
                Some(None) if views.last().is_some_and(view::has_ended) => {
                    self.api.delete(&path).await?.expect(200)?;
                    views.extend(views.last().cloned());
                    break;
                }
                Some(None) => self.api.delete(&path).await?.expect(200).map(|_| DELETED)?,
            };
            let begun = Instant::now();
            let mut last = (Instant::now(), View::new());
            loop {
                let pod = self.api.get(&path).await?.expect(200)?;
                let mut events: Vec<Value> =
                    serde_json::from_value(self.api.get(&events).await?.expect(200)?["items"].take())?;
                events.retain(|event| {
                    event["reason"] != "Unhealthy" || case.unhealthy && text(&event["message"]).contains("probe failed")
                });
                // These are the scheduler's, and depend on the other nodes.
                events.retain(|event| event["reason"] != "FailedScheduling");
                events.retain(|event| !text(&event["message"]).ends_with("not registered"));
                let view = view::describe(&pod, &events, &trace, &self.names);
                if view != last.1 {
                    last = (Instant::now(), view);
                }
                let (since, view) = &last;
                let is_at_rest =
                    view.iter().any(|line| line.contains(until)) && (until == DELETED || view::is_at_rest(view));
                if is_expected(stage, view)
                    || is_at_rest && since.elapsed() > patience.quiet
                    || begun.elapsed() > patience.limit
                {
                    break;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            views.push(last.1);
        }
        self.api.patch(&path, &json!({"metadata": {"finalizers": null}})).await?.expect(200)?;
        Ok(Ok(views))
    }

    /// Returns whether the API has accepted it, which a mutant cannot rely on.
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

    /// The directory that the containers of a Pod have as `/trace`.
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

fn parse_amount(text: &str) -> Result<u64> {
    let mut units = [("Ki", 10), ("Mi", 20), ("Gi", 30), ("", 0)].into_iter();
    let found = units.find_map(|(unit, bits)| Some(text.strip_suffix(unit)?.parse::<u64>().ok()? << bits));
    found.with_context(|| format!("the Node has the amount {text:?}"))
}
