//! [`Scenario`]: the nodes and steps that are played against the controllers of quiltd and of Kubernetes ("upstream"),
//! as the YAML files in `cluster-tests/compare/controllers/` have them. A *run* is one play of a scenario.
//!
//! A file maps names to scenarios. Keys that begin with `.` only hold anchors. The fields of [`Scenario`] and [`Step`],
//! and the variants of [`Action`], are the keys of the format. [`Selector`] has the syntax of selections.
//!
//! ```yaml
//! stuck-rollout:
//!   nodes: {a: {}, b: {labels: {disk: ssd}, capacity: {cpu: 2}}}
//!   steps:
//!   - create: {kind: Deployment, name: web, spec: {replicas: 3}}
//!   - {patch: Deployment web, with: {spec: {progressDeadlineSeconds: 5}}, image: unready,
//!      until: Deployment web status.conditions.Progressing.reason=ProgressDeadlineExceeded}
//!   - {evict: Pod web-r1-* first, hit: true}
//! ```
//!
//! # Objects
//!
//! Runs share a control plane, and `$NS` in any text is the run's namespace. The names of cluster-scoped objects, of
//! further namespaces and of the API groups of CustomResourceDefinitions must contain it. The real name of node `a` is
//! `$NS-a`.
//!
//! - `apiVersion` follows from `kind`. `name`, `namespace`, `labels`, `annotations` and `finalizers` may stand at the
//!   top. `status` is written after the creation.
//! - `owner: Kind name` adds a reference to a controller. Any owner reference without a `uid` gets that of the named
//!   object.
//! - Pods and templates get what they lack: the label `app: NAME`, their owner's selector, and a container `main` with
//!   the image `v1`. They always select the run's nodes.
//! - A CustomResourceDefinition needs only `spec.names.kind`. Its group is then `$NS.example`.
//! - The `spec.request` of a CertificateSigningRequest is a map of `user`, `group` and `names`.
//!
//! A scripted kubelet makes a Pod ready at once, and removes a terminating one. Words in the first image change that:
//! `unready`, `pending`, `succeed`, `fail`, and `linger`, which keeps it terminating until `release`. The kubelet
//! leaves a Pod that was created with a status alone, until a step says otherwise.
//!
//! # Timers and races
//!
//! The two sides are compared *at rest*, which is after a few seconds without a change. So each timer must either be
//! awaited with `until` or `wait`, or be minutes away. Upstream must have no free choice with a visible result: to tell
//! equal Pods apart, give one of them a label.

use std::collections::BTreeMap;

use anyhow::{Context, Result, anyhow, ensure};
use serde::Deserialize;
use serde_json::{Value, json};

use super::metrics::Reading;
use super::selector::Selector;
use super::webhook::Rule;
use crate::compare::hash;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Scenario {
    /// The nodes by their short names. By default there is one node, `a`.
    pub nodes: BTreeMap<String, ScriptedNode>,
    pub steps: Vec<Step>,
    /// Whether the scenario waits for more than about 20 s. The ordinary tests leave such scenarios out.
    pub long: bool,
    /// Whether the name of each Pod's node is compared. Otherwise it only counts whether the Pod has a node.
    pub placement: bool,
    /// Whether each run gets a control plane without other nodes.
    pub alone: bool,
    /// Patterns of differences that can appear because upstream's own result depends on a race.
    pub racy: Vec<String>,
    /// A hash of everything in the scenario that decides upstream's result.
    #[serde(skip)]
    pub digest: String,
    /// The scenario as JSON, which is also valid in a YAML file.
    #[serde(skip)]
    pub text: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct ScriptedNode {
    pub labels: BTreeMap<String, Value>,
    pub annotations: BTreeMap<String, String>,
    pub taints: Vec<Value>,
    /// By default a node has 8 CPUs, 32Gi of memory, and room for 110 Pods.
    pub capacity: BTreeMap<String, Value>,
    pub conditions: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Step {
    #[serde(skip)]
    pub action: Option<Action>,
    /// The options of a deletion or an eviction, or a patch: a map is a merge patch, and a list is a JSON patch.
    pub with: Option<Value>,
    /// Whether the patch is a strategic merge patch.
    pub strategic: bool,
    /// An image that the patch also sets for the first container.
    pub image: Option<String>,
    /// A value that the patch also sets for `spec.replicas`.
    pub replicas: Option<u32>,
    /// The exit code that the kubelet reports.
    pub exit_code: Option<i32>,
    /// The number of restarts that the kubelet reports.
    pub restarts: Option<u32>,
    /// Whether a creation or a patch may fail, and the selection may be empty.
    pub refused: bool,
    /// The step waits until some object matches this selector, or until exactly `count` objects do.
    pub until: Option<Selector>,
    pub count: Option<usize>,
    /// The number of seconds that the wait for `until` must take at least.
    pub not_before: f64,
    /// The number of seconds that the step waits after that.
    pub wait: f64,
    /// If this is `false`, the next step follows at once, without a comparison.
    pub rest: Option<bool>,
    pub hold: Vec<Hold>,
    /// Whether the order in which Pods are created and deleted is compared.
    pub ordered: bool,
    /// Whether the controllers' writes fail during this step, in the variants of the scenario that hinder them with a
    /// webhook or a full quota. If no step says so, webhooks hinder the last action, and the quota hinders the first.
    pub hit: bool,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Action {
    Create(Vec<Value>),
    Patch(Selector),
    Delete(Selector),
    Evict(Selector),
    /// This action and the next three make the kubelet report a state for the selected Pods.
    Fail(Selector),
    Succeed(Selector),
    Unready(Selector),
    Ready(Selector),
    /// Lets the kubelet remove terminating Pods whose image says `linger`.
    Release(Selector),
    Join(BTreeMap<String, ScriptedNode>),
    /// Stops the heartbeats and kubelets of nodes, and waits until they are `Unknown`.
    Lose(Vec<String>),
    Restore(Vec<String>),
    /// Replaces the scenario's rules by which the admission webhook reviews the writes of controllers.
    Webhook(Vec<Rule>),
    /// Replaces all metrics of the run, and waits until autoscalers can read the new ones.
    Measure(Vec<Reading>),
}

const ACTIONS: &str = "create patch delete evict fail succeed unready ready release join lose restore webhook measure";
/// The actions that take a list. A single item may stand for a list of one.
const LIST_ACTIONS: [&str; 4] = ["create", "lose", "restore", "measure"];

/// Bounds on a number of objects, which hold at every change during a step.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Hold {
    pub select: Selector,
    pub at_most: Option<usize>,
    pub at_least: Option<usize>,
}

impl Action {
    pub(super) const fn selector(&self) -> Option<&Selector> {
        match self {
            Self::Patch(selector)
            | Self::Delete(selector)
            | Self::Evict(selector)
            | Self::Fail(selector)
            | Self::Succeed(selector)
            | Self::Unready(selector)
            | Self::Ready(selector)
            | Self::Release(selector) => Some(selector),
            Self::Create(_)
            | Self::Join(_)
            | Self::Lose(_)
            | Self::Restore(_)
            | Self::Webhook(_)
            | Self::Measure(_) => None,
        }
    }
}

impl Step {
    fn parse(mut source: Value) -> Result<Self> {
        let fields = source.as_object_mut().context("a step is a map")?;

        let mut actions = Vec::new();
        for name in ACTIONS.split(' ') {
            let Some(mut argument) = fields.remove(name) else { continue };
            if LIST_ACTIONS.contains(&name) && !argument.is_array() {
                argument = json!([argument]);
            }
            actions.push(serde_json::from_value(json!({name: argument}))?);
        }
        ensure!(actions.len() <= 1, "a step has one action");

        Ok(Self { action: actions.pop(), ..serde_json::from_value(source)? })
    }

    /// Returns whether the step ends by waiting for rest and comparing.
    pub(super) fn rests(&self) -> bool {
        self.rest != Some(false)
    }
}

impl Scenario {
    pub(super) fn parse(mut source: Value) -> Result<Self> {
        let text = source.to_string();
        let fields = source.as_object_mut().context("a scenario is a map")?;
        fields.entry("nodes").or_insert_with(|| json!({"a": {}}));
        let decisive = json!(["nodes", "steps", "placement", "alone"].map(|key| fields.get(key)));
        let steps: Vec<Value> = serde_json::from_value(fields.remove("steps").context("a scenario has steps")?)?;

        let mut scenario = Self { text, ..serde_json::from_value(source)? };
        scenario.digest = format!("{:08x}", hash(&decisive.to_string()) >> 32);
        for (index, step) in steps.into_iter().enumerate() {
            scenario.steps.push(Step::parse(step).with_context(|| format!("step {}", index + 1))?);
        }
        ensure!(scenario.steps.last().is_some_and(Step::rests), "a scenario ends with a step that rests");

        Ok(scenario)
    }

    /// Returns the scenarios of a file by their names.
    pub(super) fn parse_file(text: &str) -> Result<BTreeMap<String, Self>> {
        // Many scenarios share a few anchors.
        let options = serde_saphyr::options! { budget: serde_saphyr::budget! { enforce_alias_anchor_ratio: false } };
        let sources: BTreeMap<String, Value> =
            serde_saphyr::from_str_with_options(text, options).map_err(|error| anyhow!("{error}"))?;

        let mut scenarios = BTreeMap::new();
        for (name, source) in sources {
            if !name.starts_with('.') {
                let scenario = Self::parse(source).with_context(|| name.clone())?;
                scenarios.insert(name, scenario);
            }
        }

        Ok(scenarios)
    }

    pub(super) fn loses_nodes(&self) -> bool {
        self.steps.iter().any(|step| matches!(step.action, Some(Action::Lose(_))))
    }

    pub(super) fn has_metrics(&self) -> bool {
        self.steps.iter().any(|step| matches!(step.action, Some(Action::Measure(_))))
    }

    pub(super) fn has_webhook(&self) -> bool {
        self.steps.iter().any(|step| matches!(step.action, Some(Action::Webhook(_))))
    }
}
