//! [`Run`]: one play of a scenario, under one [`Variant`] of admission, in the comparison of quiltd's controllers with
//! those of *upstream*, which is Kubernetes' own control plane.
//!
//! A *scenario* is a list of steps, such as the creation of a Deployment, that both control planes get. It is played
//! several times: without a webhook, with a webhook that allows or mutates the controllers' writes, and with a
//! [`Hindrance`] that makes those writes fail for a while.

use std::fmt;
use std::ops::RangeInclusive;
use std::rc::Rc;

use serde_json::{Value, json};

use super::scenario::{Action, Scenario, Step};
use super::webhook::{Rule, Verdict};

/// The name of the ResourceQuota that [`Hindrance::Quota`] creates.
pub(super) const FULL_QUOTA: &str = "compare-full";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Variant {
    /// The control plane has no webhook.
    Plain,
    /// A webhook allows every write.
    Allow,
    /// A webhook adds a label to the objects that controllers write.
    Mutate,
    /// Controllers are hindered during the step with this index. The run ends when they have recovered.
    Hindered(Hindrance, usize),
}

/// A reason for which the writes of controllers fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hindrance {
    /// A webhook refuses the writes.
    Refuse,
    /// A webhook is unavailable.
    Down,
    /// A ResourceQuota has no room left.
    Quota,
}

#[derive(Clone, Debug)]
pub(super) struct Run {
    /// The name of the scenario's file, without its extension.
    pub area: String,
    pub name: String,
    pub variant: Variant,
    pub scenario: Rc<Scenario>,
}

impl fmt::Display for Variant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Plain => f.write_str("plain"),
            Self::Allow => f.write_str("allow"),
            Self::Mutate => f.write_str("mutate"),
            Self::Hindered(Hindrance::Refuse, step) => write!(f, "refuse@{}", step + 1),
            Self::Hindered(Hindrance::Down, step) => write!(f, "down@{}", step + 1),
            Self::Hindered(Hindrance::Quota, step) => write!(f, "quota@{}", step + 1),
        }
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.area, self.name, self.variant)
    }
}

impl Variant {
    /// Returns the rules of the webhook while the variant is in force.
    pub(super) fn list_rules(self) -> Vec<Rule> {
        let (spared, answer): (&[&str], _) = match self {
            Self::Plain | Self::Allow | Self::Hindered(Hindrance::Quota, _) => return Vec::new(),
            Self::Mutate => (&["*/*"], Verdict::Mutate),
            // ReplicaSets and ControllerRevisions are spared, so that a rollout gets as far as creating its Pods.
            Self::Hindered(Hindrance::Refuse, _) => {
                (&["*/status", "replicasets", "controllerrevisions"], Verdict::Refuse)
            }
            Self::Hindered(Hindrance::Down, _) => (&["*/status"], Verdict::Down),
        };

        let allow = |resource: &&str| Rule { resource: Some((*resource).to_owned()), ..Rule::default() };
        let mut rules: Vec<Rule> = spared.iter().map(allow).collect();
        rules.push(Rule { answer, with: json!({"metadata": {"labels": {"mutated": "yes"}}}), ..Rule::default() });
        rules
    }
}

impl Run {
    /// Returns a run for each variant of a scenario.
    pub(super) fn list(area: &str, name: &str, scenario: Scenario) -> Vec<Self> {
        let mut variants = vec![Variant::Allow, Variant::Mutate];
        if !scenario.has_webhook() {
            variants.insert(0, Variant::Plain);
        }

        let steps = &scenario.steps;
        let acts = |step: &Step| !matches!(step.action, None | Some(Action::Webhook(_)));
        for (hindrance, default) in [
            (Hindrance::Refuse, steps.iter().rposition(acts)),
            (Hindrance::Down, steps.iter().rposition(acts)),
            (Hindrance::Quota, steps.iter().position(acts)),
        ] {
            let mut hit: Vec<usize> = (0..steps.len()).filter(|index| steps[*index].hit).collect();
            if hit.is_empty()
                && let Some(default) = default
            {
                hit.push(default);
            }
            variants.extend(hit.into_iter().map(|step| Variant::Hindered(hindrance, step)));
        }

        let scenario = Rc::new(scenario);
        let run = |variant| Self { area: area.to_owned(), name: name.to_owned(), variant, scenario: scenario.clone() };
        variants.into_iter().map(run).collect()
    }

    /// Returns the run that upstream plays for this one. `Allow` stands in for `Plain`, since upstream behaves the same
    /// with a webhook that allows everything as without one.
    pub(super) fn for_upstream(&self) -> Self {
        let variant = if self.variant == Variant::Plain { Variant::Allow } else { self.variant };
        Self { variant, ..self.clone() }
    }

    /// Returns the range of steps that are hindered: the step that the variant names, and its neighbours up to the
    /// nearest points at which the scenario waits until nothing changes any more.
    pub(super) fn find_hindered_steps(&self) -> Option<RangeInclusive<usize>> {
        let Variant::Hindered(_, hit) = self.variant else { return None };
        let steps = &self.scenario.steps;

        let first = steps[..hit].iter().rposition(Step::rests).map_or(0, |index| index + 1);
        let last = hit + steps[hit..].iter().position(Step::rests)?;
        Some(first..=last)
    }
}

/// Returns a quota without room for what controllers create. It spares the kinds that the steps create themselves.
pub(super) fn build_full_quota(steps: &[Step]) -> Value {
    let mut hard = json!({"count/podtemplates": "0"});
    for (kind, resource) in
        [("Pod", "pods"), ("PersistentVolumeClaim", "persistentvolumeclaims"), ("Job", "count/jobs.batch")]
    {
        let creates_kind = |step: &Step| match &step.action {
            Some(Action::Create(objects)) => objects.iter().any(|object| object["kind"] == kind),
            _ => false,
        };
        if !steps.iter().any(creates_kind) {
            hard[resource] = "0".into();
        }
    }

    json!({"kind": "ResourceQuota", "name": FULL_QUOTA, "spec": {"hard": hard}})
}
