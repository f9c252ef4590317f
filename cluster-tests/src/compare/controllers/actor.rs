//! [`Actor`]: carries out the actions of one run (a scenario that is being played), as a user and the nodes would.
//!
//! Scenarios compare quiltd's controllers with those of Kubernetes. The actor sends the requests that create, patch,
//! delete and evict objects. It also directs the *scripted kubelets*, which report the status of Pods and run nothing.
//!
//! `$NS` stands for the run's namespace. The *mirror* is the run's copy of its objects, fed by watches. *Upstream* is
//! Kubernetes' own control plane, and a *pulse* is one round trip through the controllers.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::kubelet::{ProgramState, ScriptedPod};
use super::manifest::{build_node, build_node_conditions, complete, fill, locate_template, reach, take};
use super::scenario::{Action, ScriptedNode, Step};
use super::scene::{JSON_PATCH, MERGE_PATCH, STRATEGIC_PATCH, Scene};
use super::selector::Selector;
use super::stage::Stage;
use super::{certificate, metrics};
use crate::client::{Reply, generate_key};
use crate::cluster::text;
use crate::compare::types::Types;
use crate::wait::{LIMIT, until};

/// The kinds that controllers create, and the kinds that every run has. Any other kind is watched once a scenario
/// creates an object of it.
const WATCHED_KINDS: &str = "Namespace Node ServiceAccount ConfigMap Event Pod ReplicaSet ControllerRevision Job Endpoints \
    EndpointSlice PersistentVolumeClaim PersistentVolume VolumeAttachment";

/// The kinds that `nudge_owners` updates, so that upstream reconciles their objects at once. CronJob is left out,
/// because the update could conflict with the controller's own write, which would make it lose track of a new Job.
const NUDGED_KINDS: &str = "Deployment ReplicaSet ReplicationController StatefulSet DaemonSet Job Service Endpoints";

/// Where the API serves a kind.
#[derive(Clone, Debug)]
struct Collection {
    api_version: String,
    plural: String,
    is_namespaced: bool,
}

impl Collection {
    fn find_built_in(types: &Types, kind: &str) -> Result<Self> {
        let (api_version, found) =
            types.find_newest(kind).with_context(|| format!("the kind `{kind}` is not known"))?;
        Ok(Self {
            api_version: api_version.to_owned(),
            plural: found.plural.clone(),
            is_namespaced: found.is_namespaced,
        })
    }

    fn format_path(&self, namespace: Option<&str>) -> String {
        let Self { api_version, plural, is_namespaced } = self;
        let root = if api_version == "v1" { "api" } else { "apis" };
        match namespace {
            Some(namespace) if *is_namespaced => format!("/{root}/{api_version}/namespaces/{namespace}/{plural}"),
            _ => format!("/{root}/{api_version}/{plural}"),
        }
    }
}

pub(super) fn watch_common_kinds(stage: &Stage, types: &Types) -> Result<()> {
    for kind in WATCHED_KINDS.split_whitespace() {
        stage.watch(kind, &Collection::find_built_in(types, kind)?.format_path(None));
    }
    Ok(())
}

pub(super) struct Actor<'a> {
    stage: &'a Stage,
    scene: &'a Scene,
    types: &'a Types,
    /// The kinds that the run's CustomResourceDefinitions have added.
    custom_kinds: BTreeMap<String, Collection>,
    /// The nodes that have joined, by their short names.
    nodes: BTreeMap<String, ScriptedNode>,
}

impl<'a> Actor<'a> {
    pub(super) const fn new(stage: &'a Stage, scene: &'a Scene, types: &'a Types) -> Self {
        Self { stage, scene, types, custom_kinds: BTreeMap::new(), nodes: BTreeMap::new() }
    }

    /// Carries out the action of a step. Returns the answers to the requests that the step itself asks for.
    pub(super) async fn act(&mut self, action: &Action, step: &Step) -> Result<Vec<Reply>> {
        let options = step.with.clone().unwrap_or_else(|| json!({}));

        let mut replies = Vec::new();
        match action {
            Action::Create(objects) => {
                for object in objects {
                    replies.push(self.create(object.clone()).await?);
                }
            }
            Action::Patch(selector) => {
                for (path, object) in self.locate(selector)? {
                    replies.push(self.patch(&path, &object, step).await?);
                }
            }
            Action::Delete(selector) => {
                for (path, object) in self.locate(selector)? {
                    if selector.kind == "Node" {
                        self.stop_kubelet(&text(&object["metadata"]["name"]));
                    }
                    replies.push(self.scene.delete(&path, &options).await?);
                }
            }
            Action::Evict(selector) => return self.evict(selector, &options).await,
            Action::Fail(pods) => self.set_state(pods, ProgramState::Exited(step.exit_code.unwrap_or(1)), step),
            Action::Succeed(pods) => self.set_state(pods, ProgramState::Exited(0), step),
            Action::Unready(pods) => self.set_state(pods, ProgramState::Unready, step),
            Action::Ready(pods) => self.set_state(pods, ProgramState::Ready, step),
            Action::Release(pods) => self.change_script(pods, |script| script.is_released = true),
            Action::Join(nodes) => self.join_nodes(nodes).await?,
            Action::Lose(nodes) => {
                for node in nodes {
                    self.stop_kubelet(&format!("$NS-{node}"));
                }
            }
            Action::Restore(nodes) => {
                for node in nodes {
                    self.restore_node(node).await?;
                }
            }
            Action::Webhook(rules) => self.scene.rules.borrow_mut().of_scenario.clone_from(rules),
            Action::Measure(readings) => metrics::measure(self.stage, self.scene, readings).await?,
        }

        Ok(replies)
    }

    fn find_collection(&self, kind: &str) -> Result<Collection> {
        match self.custom_kinds.get(kind) {
            Some(collection) => Ok(collection.clone()),
            None => Collection::find_built_in(self.types, kind),
        }
    }

    /// Returns the selected objects with their paths.
    fn locate(&self, selector: &Selector) -> Result<Vec<(String, Value)>> {
        let collection = self.find_collection(&selector.kind)?;
        let subresource = selector.subresource.as_ref().map(|name| format!("/{name}")).unwrap_or_default();

        let mut found = Vec::new();
        for object in self.scene.mirror.borrow().select(selector) {
            let path = collection.format_path(object["metadata"]["namespace"].as_str());
            found.push((format!("{path}/{}{subresource}", text(&object["metadata"]["name"])), object.clone()));
        }

        Ok(found)
    }

    /// Creates an object and waits until the mirror has seen it, so that the next object can refer to it.
    pub(super) async fn create(&mut self, mut object: Value) -> Result<Reply> {
        complete(&mut object);
        self.resolve_owners(&mut object)?;
        let status = take(&mut object, "status");
        let kind = text(&object["kind"]);
        let name = text(&object["metadata"]["name"]);
        if kind == certificate::KIND {
            certificate::encode_request(&mut object, &generate_key()?)?;
        }

        let mut collection = self.find_collection(&kind)?;
        self.stage.watch(&kind, &self.scene.expand(&collection.format_path(None)));
        fill(&mut object["apiVersion"], collection.api_version);
        collection.api_version = text(&object["apiVersion"]);
        let path = collection.format_path(object["metadata"]["namespace"].as_str().or(Some("$NS")));
        ensure!(path.contains("$NS") || name.contains("$NS"), "the name of {kind} {name} lacks $NS");

        self.scene.mirror.borrow_mut().created.insert((kind.clone(), name.clone()));
        if kind == "Pod" && status.is_some() {
            self.scene.kubelets.borrow_mut().preset.insert(name.clone());
        }
        let reply = until("the server knows what was created before", || self.try_create(&path, &object)).await?;
        if !reply.status.is_success() {
            return Ok(reply);
        }

        if let Some(status) = status {
            self.scene
                .patch(&format!("{path}/{name}/status"), MERGE_PATCH, &json!({"status": status}))
                .await?
                .expect(200)?;
        }
        let uid = text(&reply.body["metadata"]["uid"]);
        let is_seen = self.scene.wait_until(LIMIT, |mirror| mirror.seen.contains_key(&uid)).await;
        ensure!(is_seen, "no watch shows {kind} {name}");

        if kind == "CustomResourceDefinition" {
            self.learn_kind(&object["spec"]);
        }

        Ok(reply)
    }

    /// Posts an object. Fails, so that the caller tries again, if the refusal only means that a cache or a controller
    /// is behind.
    async fn try_create(&self, path: &str, object: &Value) -> Result<Reply> {
        let reply = self.scene.post(path, object).await?;

        let message = text(&reply.body["message"]);
        let signs =
            ["status unknown for quota", "serviceaccount \"default\" not found", "no PriorityClass with name $NS"];
        let is_unserved = reply.status == 404 && !message.starts_with("namespaces ");
        ensure!(!is_unserved && !signs.iter().any(|sign| message.contains(sign)), "{}", reply.body);
        Ok(reply)
    }

    /// Remembers where the API serves the kind that a CustomResourceDefinition's spec defines.
    fn learn_kind(&mut self, definition: &Value) {
        let collection = Collection {
            api_version: format!("{}/{}", text(&definition["group"]), text(&definition["versions"][0]["name"])),
            plural: text(&definition["names"]["plural"]),
            is_namespaced: definition["scope"] == "Namespaced",
        };
        self.custom_kinds.entry(text(&definition["names"]["kind"])).or_insert(collection);
    }

    /// Gives each owner reference inside a value the `apiVersion` and the `uid` that it lacks.
    fn resolve_owners(&self, value: &mut Value) -> Result<()> {
        for reference in value.get_mut("ownerReferences").and_then(Value::as_array_mut).into_iter().flatten() {
            let kind = text(&reference["kind"]);
            if reference["apiVersion"].is_null() && !kind.is_empty() {
                reference["apiVersion"] = self.find_collection(&kind)?.api_version.into();
            }
            if reference["uid"].is_null() {
                let selector = Selector::parse(&format!("{kind} metadata.name={}", text(&reference["name"])))?;
                let (_, owner) = self.locate(&selector)?.pop().with_context(|| format!("no owner: {reference}"))?;
                reference["uid"] = owner["metadata"]["uid"].clone();
                reference["name"] = owner["metadata"]["name"].clone();
            }
        }

        match value {
            Value::Object(fields) => fields.values_mut().try_for_each(|field| self.resolve_owners(field)),
            Value::Array(items) => items.iter_mut().try_for_each(|item| self.resolve_owners(item)),
            _ => Ok(()),
        }
    }

    async fn patch(&self, path: &str, object: &Value, step: &Step) -> Result<Reply> {
        let mut body = step.with.clone().unwrap_or_else(|| json!({}));
        self.resolve_owners(&mut body)?;
        if body.is_array() {
            return self.scene.patch(path, JSON_PATCH, &body).await;
        }

        if let Some(replicas) = step.replicas {
            body["spec"]["replicas"] = replicas.into();
        }
        if let Some(image) = &step.image {
            let template = locate_template(&text(&object["kind"])).context("this kind has no image")?;
            let pointer = format!("{template}/spec/containers");
            let containers = reach(&mut body, &pointer);
            fill(containers, object.pointer(&pointer).context("the object has no containers")?.clone());
            containers[0]["image"] = image.as_str().into();
        }

        self.scene.patch(path, if step.strategic { STRATEGIC_PATCH } else { MERGE_PATCH }, &body).await
    }

    /// Evicts Pods while the kubelets pause, so that no replacement gets ready in between.
    async fn evict(&self, selector: &Selector, options: &Value) -> Result<Vec<Reply>> {
        let nodes = std::mem::take(&mut self.scene.kubelets.borrow_mut().nodes);

        let mut replies = Vec::new();
        for (path, pod) in self.locate(selector)? {
            let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction",
                "metadata": {"name": pod["metadata"]["name"]}, "deleteOptions": options});
            replies.push(self.scene.post(&format!("{path}/eviction"), &eviction).await?);
        }

        // Keep the kubelets paused a little longer. The status of a PodDisruptionBudget lists evicted Pods by name, so
        // its controller has to see a Pod terminate before a StatefulSet replaces it under the same name.
        if self.scene.mirror.borrow().list("PodDisruptionBudget").next().is_some() {
            self.stage.wait_for_pulses(3).await;
        }

        self.scene.kubelets.borrow_mut().nodes = nodes;
        self.scene.changed.notify_waiters();
        Ok(replies)
    }

    /// Ends the back-off of upstream's controllers. Each object that a controller reconciles, such as a Deployment,
    /// gets a write to its `managedFields`, which are not compared.
    pub(super) async fn nudge_owners(&self) -> Result<()> {
        for kind in NUDGED_KINDS.split(' ') {
            for (path, object) in self.locate(&Selector::parse(kind)?)? {
                let entry = json!({"manager": format!("nudge-{}", self.stage.pulses.get()), "operation": "Update",
                    "apiVersion": object["apiVersion"], "fieldsType": "FieldsV1", "fieldsV1": {"f:metadata": {"f:labels": {}}}});
                self.scene.patch(&path, MERGE_PATCH, &json!({"metadata": {"managedFields": [entry]}})).await?;
            }
        }
        Ok(())
    }

    /// Makes the scripted kubelets report this state for the selected Pods.
    fn set_state(&self, pods: &Selector, state: ProgramState, step: &Step) {
        self.change_script(pods, |script| {
            script.state = Some(state);
            script.restarts = step.restarts.unwrap_or(script.restarts);
            script.reported = None;
        });
    }

    /// Changes what the scripted kubelets do with the selected Pods, and wakes the kubelets.
    fn change_script(&self, pods: &Selector, change: impl Fn(&mut ScriptedPod)) {
        let mut kubelets = self.scene.kubelets.borrow_mut();
        for pod in self.scene.mirror.borrow().select(pods) {
            change(kubelets.pods.entry(text(&pod["metadata"]["uid"])).or_default());
        }

        kubelets.is_busy = true;
        self.scene.changed.notify_waiters();
    }

    pub(super) async fn join_nodes(&mut self, nodes: &BTreeMap<String, ScriptedNode>) -> Result<()> {
        for (short_name, node) in nodes {
            let name = format!("$NS-{short_name}");
            let mut object = build_node(&name, node);
            let endpoint = self.stage.serve_kubelet(&self.scene.expand(&name)).await?;
            json_patch::merge(&mut object["status"], &endpoint);

            self.scene.post("/api/v1/nodes", &object).await?.expect(201)?;
            self.nodes.insert(short_name.clone(), node.clone());
            self.start_kubelet(&name)?;
        }
        Ok(())
    }

    /// Brings a lost node back: its heartbeats, its conditions, and then its kubelet.
    async fn restore_node(&self, short_name: &str) -> Result<()> {
        let node = self.nodes.get(short_name).with_context(|| format!("there is no node {short_name}"))?;
        let name = format!("$NS-{short_name}");
        self.stage.renew_lease(&self.scene.expand(&name)).await?;
        // The heartbeats resume now, since the wait below can be longer than the node timeout on a busy control plane.
        self.stage.beating.borrow_mut().insert(self.scene.expand(&name));

        let status = json!({"status": {"conditions": build_node_conditions(node)}});
        self.scene.patch(&format!("/api/v1/nodes/{name}/status"), MERGE_PATCH, &status).await?.expect(200)?;

        // Wait before the kubelet reports again, since upstream keeps marking the node's Pods as not ready until it has
        // noticed that the node is back.
        self.stage.wait_for_pulses(4).await;
        self.start_kubelet(&name)
    }

    fn start_kubelet(&self, node: &str) -> Result<()> {
        self.stage.beating.borrow_mut().insert(self.scene.expand(node));
        self.scene.kubelets.borrow_mut().nodes.insert(node.to_owned());
        self.change_script(&Selector::parse(&format!("Pod spec.nodeName={node}"))?, |script| script.reported = None);
        Ok(())
    }

    fn stop_kubelet(&self, node: &str) {
        self.stage.beating.borrow_mut().remove(&self.scene.expand(node));
        self.scene.kubelets.borrow_mut().nodes.remove(node);
    }
}
