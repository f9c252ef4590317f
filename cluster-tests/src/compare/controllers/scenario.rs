//! [`Scenario`]: nodes and steps, as the files in `cluster-tests/compare/controllers/` have them. `docs/extend/scenarios.md`
//! describes the format.

use std::collections::BTreeMap;

use anyhow::{Context, Result, anyhow, ensure};
use serde::Deserialize;
use serde_json::{Value, json};

use super::selector::Selector;
use super::webhook::Rule;
use crate::compare::hash;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Scenario {
    pub nodes: BTreeMap<String, ScriptedNode>,
    pub steps: Vec<Step>,
    pub long: bool,
    pub placement: bool,
    pub alone: bool,
    pub racy: Vec<String>,
    /// A hash of all that decides upstream's result.
    #[serde(skip)]
    pub digest: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct ScriptedNode {
    pub labels: BTreeMap<String, Value>,
    pub annotations: BTreeMap<String, String>,
    pub taints: Vec<Value>,
    pub capacity: BTreeMap<String, Value>,
    pub conditions: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Step {
    #[serde(skip)]
    pub action: Option<Action>,
    pub with: Option<Value>,
    pub strategic: bool,
    pub image: Option<String>,
    pub replicas: Option<u32>,
    pub exit_code: Option<i32>,
    pub restarts: Option<u32>,
    pub refused: bool,
    pub until: Option<Selector>,
    pub count: Option<usize>,
    pub not_before: f64,
    pub wait: f64,
    pub rest: Option<bool>,
    pub hold: Vec<Hold>,
    pub ordered: bool,
    pub hit: bool,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Action {
    Create(Vec<Value>),
    Patch(Selector),
    Delete(Selector),
    Evict(Selector),
    Fail(Selector),
    Succeed(Selector),
    Unready(Selector),
    Ready(Selector),
    Release(Selector),
    Join(BTreeMap<String, ScriptedNode>),
    Lose(Vec<String>),
    Restore(Vec<String>),
    Webhook(Vec<Rule>),
}

const ACTIONS: &str = "create patch delete evict fail succeed unready ready release join lose restore webhook";
/// These actions take a list, or its only item.
const LIST_ACTIONS: [&str; 3] = ["create", "lose", "restore"];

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
            Self::Create(_) | Self::Join(_) | Self::Lose(_) | Self::Restore(_) | Self::Webhook(_) => None,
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

    pub(super) fn rests(&self) -> bool {
        self.rest != Some(false)
    }
}

impl Scenario {
    pub(super) fn parse(mut source: Value) -> Result<Self> {
        let fields = source.as_object_mut().context("a scenario is a map")?;
        fields.entry("nodes").or_insert_with(|| json!({"a": {}}));
        let decisive = json!(["nodes", "steps", "placement", "alone"].map(|key| fields.get(key)));
        let steps: Vec<Value> = serde_json::from_value(fields.remove("steps").context("a scenario has steps")?)?;

        let mut scenario: Self = serde_json::from_value(source)?;
        scenario.digest = format!("{:08x}", hash(&decisive.to_string()) >> 32);
        for (index, step) in steps.into_iter().enumerate() {
            scenario.steps.push(Step::parse(step).with_context(|| format!("step {}", index + 1))?);
        }
        ensure!(scenario.steps.last().is_some_and(Step::rests), "a scenario ends with a step that rests");

        Ok(scenario)
    }

    /// Returns the scenarios of a file by their names.
    pub(super) fn parse_file(text: &str) -> Result<BTreeMap<String, Self>> {
        let sources: BTreeMap<String, Value> = serde_saphyr::from_str(text).map_err(|error| anyhow!("{error}"))?;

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

    pub(super) fn has_webhook(&self) -> bool {
        self.steps.iter().any(|step| matches!(step.action, Some(Action::Webhook(_))))
    }
}
