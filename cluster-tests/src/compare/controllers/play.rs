//! Plays scenarios on a control plane, step by step, to compare quiltd's controllers with those of Kubernetes.
//!
//! A *run* is a scenario under one variant of admission, such as a webhook that mutates writes. After each step the
//! player waits until the run is *at rest*, which means that its objects have stopped changing, and then takes the
//! *facts*: all that a user can see.
//!
//! On *upstream* (Kubernetes' own control plane), the facts are stored as checkpoints. On quiltd, a *replay* judges
//! them against those checkpoints. Many runs share one control plane, a [`Stage`]. Its *pulses*, which are round trips
//! through its controllers, measure time on a busy machine. A *hindrance* (a refusing or unavailable webhook, or a full
//! quota) keeps the controllers from writing during some steps. A *finding* is one difference between quiltd and
//! upstream. It is *deliberate* if the table of quiltd's known differences explains it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::json;

use super::actor::{Actor, watch_common_kinds};
use super::facts::{Facts, UNTIL};
use super::kubelet;
use super::mirror::Mirror;
use super::recording::Checkpoint;
use super::report::{Judge, Judgement};
use super::scenario::{Action, Step};
use super::scene::Scene;
use super::selector::Selector;
use super::stage::{Contestant, Stage, StageNeeds};
use super::variant::{FULL_QUOTA, Hindrance, Run, Variant, build_full_quota};
use super::webhook::UNMUTATED_LABEL;
use crate::compare::types::Types;

const RUNS_AT_ONCE: usize = 100;
/// How runs share upstream. Finished runs leave their objects behind, because deleting them takes longer than starting
/// a new control plane.
const UPSTREAM_SHARING: Sharing = Sharing { runs_per_stage: 400, stages_at_once: 3 };
/// How runs share quiltd. Fewer runs share it than upstream, because quiltd writes only about 20 Events a second for a
/// cluster, and would otherwise drop Events.
const REPLAY_SHARING: Sharing = Sharing { runs_per_stage: 25, stages_at_once: 6 };

/// Upstream is at rest after this long without a change. Its Job controller delays its work by a second.
const UPSTREAM_REST: Span = Span { time: Duration::from_millis(2_500), pulses: 4 };
/// quiltd has to stay in the recorded state for this long. It is over a second, so that objects of different steps get
/// different creation times.
const REPLAY_REST: Span = Span { time: Duration::from_millis(1_100), pulses: 2 };
/// A run that still changes after this long does not come to rest.
const RESTLESS: Span = Span { time: Duration::from_secs(60), pulses: 80 };

/// The longest wait for the watches to show a step's action and for the scripted kubelets to become idle. The wait
/// needs a limit, since controllers that never rest keep the kubelets busy.
const ACTION_LIMIT: Duration = Duration::from_secs(20);
/// The longest wait of upstream for the state that a step's `until` names, when nothing hinders the controllers.
const UNTIL_LIMIT: Duration = Duration::from_secs(150);
/// The longest wait for that state under a hindrance, which may keep the state from coming. The second limit applies to
/// long scenarios.
const HINDERED_LIMITS: [Duration; 2] = [Duration::from_secs(15), Duration::from_secs(75)];
/// The longest wait for upstream's controllers to retry after a back-off.
const BACK_OFF_MAX: Duration = Duration::from_secs(45);

struct Sharing {
    runs_per_stage: usize,
    stages_at_once: usize,
}

/// A length of time. It has passed only when the control plane has also had the given number of pulses.
#[derive(Clone, Copy)]
struct Span {
    time: Duration,
    pulses: usize,
}

#[derive(Clone, Copy)]
struct Moment {
    time: Instant,
    pulses: usize,
}

impl Moment {
    fn now(stage: &Stage) -> Self {
        Self { time: Instant::now(), pulses: stage.pulses.get() }
    }

    fn is_older_than(self, span: Span, stage: &Stage) -> bool {
        self.time.elapsed() >= span.time && stage.pulses.get() >= self.pulses + span.pulses
    }
}

/// The part of a run that a step belongs to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Nothing hinders the controllers.
    Free,
    /// The run's hindrance is in force.
    Hindered,
    /// The hindrance has been lifted, and the controllers catch up.
    Recovering,
}

/// The result of a run. A run on upstream fills `checkpoints`, and a run on quiltd fills the other fields.
#[derive(Debug, Default)]
pub(super) struct Played {
    pub checkpoints: Vec<Checkpoint>,
    /// The findings that are not deliberate, each with the step after which it first appeared.
    pub unwanted: Vec<(String, String)>,
    /// The deliberate differences that have excused a finding.
    pub deliberate: BTreeSet<String>,
    /// The judgement after the last step.
    pub end: Judgement,
}

/// Plays all runs, and returns their results by name. `judge` is given for a replay on quiltd, and compares its facts
/// with upstream's checkpoints.
pub(super) async fn play_all(
    contestant: Contestant<'_>,
    runs: &[Run],
    types: &Types,
    judge: Option<&Judge<'_>>,
) -> Result<BTreeMap<String, Result<Played>>> {
    let mut groups: BTreeMap<StageNeeds, Vec<&Run>> = BTreeMap::new();
    for run in runs {
        let needs = StageNeeds {
            is_alone: run.scenario.alone,
            loses_nodes: run.scenario.loses_nodes(),
            has_webhook: run.variant != Variant::Plain,
            has_metrics: run.scenario.has_metrics(),
        };
        groups.entry(needs).or_default().push(run);
    }

    let sharing = if judge.is_some() { REPLAY_SHARING } else { UPSTREAM_SHARING };
    let mut batches = Vec::new();
    // The runs that wait longest begin first.
    for (needs, runs) in groups.iter_mut().rev() {
        runs.sort_by_key(|run| (!run.scenario.long, std::cmp::Reverse(run.scenario.steps.len())));
        for batch in runs.chunks(if needs.is_alone { 1 } else { sharing.runs_per_stage }) {
            batches.push(Box::pin(play_batch(contestant, *needs, batch, types, judge)));
        }
    }

    stream::iter(batches).buffer_unordered(sharing.stages_at_once).try_concat().await
}

/// Starts a control plane, and plays these runs on it at the same time.
async fn play_batch(
    contestant: Contestant<'_>,
    needs: StageNeeds,
    runs: &[&Run],
    types: &Types,
    judge: Option<&Judge<'_>>,
) -> Result<BTreeMap<String, Result<Played>>> {
    let stage = &Stage::start(contestant, needs).await?;
    watch_common_kinds(stage, types)?;

    let plays = stream::iter(runs).map(|run| async move {
        let scene = &*stage.open_scene().await;
        let player =
            Player { stage, scene, run, judge, actor: Actor::new(stage, scene, types), played: Played::default() };
        let result = tokio::select! {
            result = Box::pin(player.play()) => result,
            Err(error) = kubelet::serve(scene) => Err(error),
        };
        (run.to_string(), result)
    });

    tokio::select! {
        results = plays.buffer_unordered(RUNS_AT_ONCE).collect() => Ok(results),
        Err(error) = Box::pin(stage.serve()) => Err(error),
    }
}

/// Plays one run.
struct Player<'a> {
    stage: &'a Stage,
    scene: &'a Scene,
    run: &'a Run,
    /// The judge of a replay on quiltd. It is `None` on upstream.
    judge: Option<&'a Judge<'a>>,
    actor: Actor<'a>,
    played: Played,
}

impl Player<'_> {
    async fn play(mut self) -> Result<Played> {
        self.set_up().await.context("the set-up")?;

        if let Err(error) = self.play_steps().await {
            if self.played.unwanted.is_empty() {
                return Err(error);
            }
            // An earlier difference may explain the failure, so the report has both.
            self.played.unwanted.push(("error".to_owned(), format!("{error:#}")));
            self.played.end.unwanted.push(error.to_string());
        }
        Ok(self.played)
    }

    /// Creates the run's namespace and nodes, and waits until the controllers have prepared them.
    async fn set_up(&mut self) -> Result<()> {
        let scenario = &self.run.scenario;
        self.scene.mirror.borrow_mut().normaliser.compares_placement = scenario.placement;

        let mut namespace = json!({"kind": "Namespace", "name": "$NS"});
        if self.run.variant == Variant::Mutate {
            self.scene.rules.borrow_mut().of_variant = self.run.variant.list_rules();
        } else if !scenario.has_webhook() {
            namespace["labels"] = json!({UNMUTATED_LABEL: ""});
        }
        self.actor.create(namespace).await?.expect(201)?;
        self.actor.join_nodes(&scenario.nodes).await?;

        self.scene.wait_for("ServiceAccount default").await?;
        self.scene.wait_for("ConfigMap kube-root-ca.crt").await?;
        for (name, node) in &scenario.nodes {
            // A new node has a taint until the controllers have seen that it is ready.
            if node.conditions.is_empty() {
                self.scene.wait_for(&format!("Node {name} spec.taints.{}.key=", node.taints.len())).await?;
            }
        }
        self.wait_for_quiet().await
    }

    /// Plays the steps. A hindered run ends after its hindered steps and its recovery from them.
    async fn play_steps(&mut self) -> Result<()> {
        let steps = &self.run.scenario.steps;
        let hindered = self.run.find_hindered_steps();

        let free = hindered.as_ref().map_or(steps.len(), |hindered| *hindered.start());
        for index in 0..free {
            self.play_step(index, Phase::Free).await.with_context(|| format!("step {}", index + 1))?;
        }
        let Some(hindered) = hindered else { return Ok(()) };

        self.impose_hindrance(&steps[hindered.clone()]).await?;
        for index in hindered.clone() {
            self.play_step(index, Phase::Hindered).await.with_context(|| format!("step {}", index + 1))?;
        }

        self.lift_hindrance().await?;
        self.finish_step(&steps[*hindered.end()], "recovery", Phase::Recovering, Instant::now())
            .await
            .context("recovery")
    }

    async fn impose_hindrance(&mut self, steps: &[Step]) -> Result<()> {
        self.scene.rules.borrow_mut().of_variant = self.run.variant.list_rules();

        if matches!(self.run.variant, Variant::Hindered(Hindrance::Quota, _)) {
            // Creating the quota fails in a namespace that is being deleted, where nothing can be created anyway.
            if self.actor.create(build_full_quota(steps)).await?.status.is_success() {
                self.scene.wait_for(&format!("ResourceQuota {FULL_QUOTA} status.used.count/podtemplates!=")).await?;
                self.wait_for_quiet().await?;
            }
        }
        Ok(())
    }

    async fn lift_hindrance(&self) -> Result<()> {
        self.scene.rules.borrow_mut().of_variant.clear();

        if matches!(self.run.variant, Variant::Hindered(Hindrance::Quota, _)) {
            self.scene.delete(&format!("/api/v1/namespaces/$NS/resourcequotas/{FULL_QUOTA}"), &json!({})).await?;
            self.scene.rules.borrow_mut().first_refusal.get_or_insert_with(Instant::now);
            self.stage.wait_for_pulses(1).await;
        }
        self.wait_for_retries().await
    }

    /// Waits until upstream's controllers have retried the writes that were refused. Their exponential back-off doubles
    /// the pause after each failure, so a retry may take as long as the failures have lasted.
    async fn wait_for_retries(&self) -> Result<()> {
        let first_refusal = self.scene.rules.borrow_mut().first_refusal.take();
        self.scene.mirror.borrow_mut().way.has_retries |= first_refusal.is_some();

        if let Some(since) = first_refusal
            && self.judge.is_none()
        {
            let pause = tokio::time::sleep(since.elapsed().min(BACK_OFF_MAX));
            self.stage.wait_for_pulses(1).await;
            self.actor.nudge_owners().await?;
            pause.await;
        }
        Ok(())
    }

    async fn play_step(&mut self, index: usize, phase: Phase) -> Result<()> {
        let steps = &self.run.scenario.steps;
        let step = &steps[index];
        let begun = Instant::now();
        prepare_checks(&mut self.scene.mirror.borrow_mut(), step, phase);

        if let Some(action) = &step.action {
            self.act(action, step, phase).await?;
        }

        // A step that does not wait for rest is compared together with the next step that does.
        let last = index + steps[index..].iter().position(Step::rests).unwrap_or(0);
        self.finish_step(step, &(last + 1).to_string(), phase, begun).await
    }

    async fn act(&mut self, action: &Action, step: &Step, phase: Phase) -> Result<()> {
        let must_succeed = phase == Phase::Free && !step.refused;
        if must_succeed && let Some(selector) = action.selector() {
            ensure!(!self.scene.mirror.borrow().select(selector).is_empty(), "nothing matches `{}`", selector.text);
        }

        for reply in Box::pin(self.actor.act(action, step)).await? {
            if must_succeed && matches!(action, Action::Create(_) | Action::Patch(_)) {
                ensure!(reply.status.is_success(), "{}: {}", reply.status, reply.body["message"]);
            }
            append_to_step(&mut self.scene.mirror.borrow_mut(), "codes", reply.status.as_str());
        }

        // Wait until the watches have shown the action, so that later checks cannot see the state before it.
        self.scene
            .wait_until(ACTION_LIMIT, |mirror| mirror.has_caught_up() && !self.scene.kubelets.borrow().is_busy)
            .await;

        match action {
            Action::Webhook(_) => self.wait_for_retries().await?,
            Action::Lose(nodes) => {
                for node in nodes {
                    // The wait may time out, since a webhook may refuse the write of the condition. That is no error
                    // here, because the Node's conditions are compared later.
                    let lost = Selector::parse(&format!("Node {node} status.conditions.Ready.status=Unknown"))?;
                    self.scene.wait_until(BACK_OFF_MAX, |mirror| !mirror.select(&lost).is_empty()).await;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Waits as the step says, and then takes or judges the checkpoint with this label.
    async fn finish_step(&mut self, step: &Step, label: &str, phase: Phase, begun: Instant) -> Result<()> {
        let expected = self.judge.map(|judge| judge.find_facts(self.run, label)).transpose()?;
        let skipped = self.wait_for_until(step, phase, expected).await?;
        if phase == Phase::Free && begun.elapsed().as_secs_f64() < step.not_before {
            self.scene.mirror.borrow_mut().way.broken.insert("notBefore".to_owned());
        }

        tokio::time::sleep(Duration::from_secs_f64(step.wait)).await;
        if !step.rests() {
            return Ok(());
        }

        if let (Some(judge), Some(expected)) = (self.judge, expected) {
            self.judge_state(judge, expected, label, judge.timeout + skipped).await?;
        } else {
            self.wait_for_quiet().await?;
            let facts = self.scene.mirror.borrow().collect_facts();
            self.played.checkpoints.push(Checkpoint { label: label.to_owned(), facts });
        }
        self.scene.mirror.borrow_mut().begin_step();
        Ok(())
    }

    /// Waits for the state that the step's `until` names. If that wait timed out on upstream, a replay skips it, and
    /// returns the time that it has saved.
    async fn wait_for_until(&self, step: &Step, phase: Phase, expected: Option<&Facts>) -> Result<Duration> {
        let Some(selector) = &step.until else { return Ok(Duration::ZERO) };
        let is_reached = |mirror: &Mirror| {
            let count = mirror.select(selector).len();
            step.count.map_or(count > 0, |wanted| count == wanted)
        };

        let hindered_limit = HINDERED_LIMITS[usize::from(self.run.scenario.long)];
        let limit = match (self.judge, phase) {
            (Some(judge), _) => hindered_limit * 2 + judge.timeout,
            (None, Phase::Free) => UNTIL_LIMIT,
            (None, Phase::Hindered) => hindered_limit,
            (None, Phase::Recovering) => hindered_limit + BACK_OFF_MAX / 2,
        };
        let missed = format!("missed({})", selector.text);
        let is_in_vain = expected.and_then(|facts| facts.read_step(UNTIL)).is_some_and(|all| all.contains(&missed));
        if !is_in_vain && self.scene.wait_until(limit, is_reached).await {
            return Ok(Duration::ZERO);
        }

        let mut mirror = self.scene.mirror.borrow_mut();
        if self.judge.is_none() && phase == Phase::Free {
            let mut facts = mirror.collect_facts().0;
            facts.retain(|subject, _| subject.split(' ').next() == Some(&selector.kind));
            bail!("not within {limit:?}: {}: {facts:?}", selector.text);
        }
        append_to_step(&mut mirror, UNTIL, &missed);
        Ok(if is_in_vain { hindered_limit } else { Duration::ZERO })
    }

    /// Waits until the run is at rest, by the measure that applies to this control plane.
    async fn wait_for_quiet(&self) -> Result<()> {
        let rest = if self.judge.is_some() { REPLAY_REST } else { UPSTREAM_REST };
        self.wait_for_rest(rest).await.map(drop)
    }

    /// Waits until nothing has changed for a span. Returns the number of changes so far.
    async fn wait_for_rest(&self, rest: Span) -> Result<usize> {
        let begun = Moment::now(self.stage);
        loop {
            let changes = self.scene.mirror.borrow().changes;
            if self.stays_unchanged(changes, rest).await {
                return Ok(changes);
            }

            if begun.is_older_than(RESTLESS, self.stage) {
                // Deleting the namespace stops this run from using up the controllers' time, which the other runs need.
                self.scene.delete("/api/v1/namespaces/$NS", &json!({})).await?;
                bail!("the controllers do not come to rest");
            }
        }
    }

    /// Returns whether the count of changes stays at `changes`, and the kubelets stay idle, for a whole span.
    async fn stays_unchanged(&self, changes: usize, span: Span) -> bool {
        let begun = Moment::now(self.stage);
        while !begun.is_older_than(span, self.stage) {
            self.stage.wait_for_pulses(1).await;
            if self.scene.mirror.borrow().changes != changes || self.scene.kubelets.borrow().is_busy {
                return false;
            }
        }
        true
    }

    /// Waits until quiltd rests in the expected state, or has stayed in another state for as long as `timeout`. Then
    /// adds the judgement of that state to the result.
    async fn judge_state(&mut self, judge: &Judge<'_>, expected: &Facts, label: &str, timeout: Duration) -> Result<()> {
        let timeout = Span { time: timeout, pulses: 2 * UPSTREAM_REST.pulses };
        let limit = Span { time: timeout.time * 3, pulses: timeout.pulses * 6 };
        let begun = Moment::now(self.stage);

        loop {
            let changes = self.wait_for_rest(REPLAY_REST).await?;
            let judgement = judge.judge(self.run, expected, &self.scene.mirror.borrow().collect_facts());
            let is_new = |finding: &&String| !self.played.unwanted.iter().any(|(_, known)| known == *finding);
            let new: Vec<String> = judgement.unwanted.iter().filter(is_new).cloned().collect();

            let is_final = new.is_empty()
                || begun.is_older_than(limit, self.stage)
                || self.stays_unchanged(changes, timeout).await;
            if is_final {
                self.played.unwanted.extend(new.into_iter().map(|finding| (label.to_owned(), finding)));
                self.played.deliberate.extend(judgement.deliberate.iter().cloned());
                self.played.end = judgement;
                return Ok(());
            }
        }
    }
}

/// Sets up the checks that apply while a step is played.
fn prepare_checks(mirror: &mut Mirror, step: &Step, phase: Phase) {
    mirror.holds.extend(step.hold.iter().cloned());
    mirror.way.is_ordered |= step.ordered && phase == Phase::Free;
    mirror.way.is_disrupted |= match &step.action {
        Some(Action::Patch(selector)) => matches!(selector.kind.as_str(), "Pod" | "Node"),
        Some(Action::Delete(_) | Action::Evict(_) | Action::Fail(_) | Action::Unready(_) | Action::Lose(_)) => true,
        _ => false,
    };
}

/// Appends a word to one of the facts about the current step.
fn append_to_step(mirror: &mut Mirror, field: &str, word: &str) {
    let words = mirror.step.entry(field.to_owned()).or_default();
    if !words.is_empty() {
        words.push(' ');
    }
    words.push_str(word);
}
