//! A simulation of all controllers in one cluster, in virtual time. A *world* is one simulated cluster with its
//! history, determined by a seed. A *plan* is the transaction that one reconcile returns, and its *compares* are its
//! preconditions.
//!
//! The leader's watch lags, and its transactions are committed late and in any order. The leader may be paused or
//! replaced at any moment. What a former leader has proposed is still committed if its compares hold, although the real
//! control plane would refuse it. Meanwhile users scale, update, drain and delete, nodes stop sending heartbeats, and
//! the control plane has [`Outages`]. In some worlds, webhooks refuse and mutate writes. [`Invariants`] are checked
//! after every transaction. In the end the world is *healed*: all faults end, and all desired Pods have to run.

mod environment;
mod invariants;
mod leader;
mod mutants;
mod outage;
mod rest;
mod webhooks;

use std::collections::BTreeSet;
use std::ops::Range;

use self::environment::Environment;
use self::invariants::{Invariants, Violation};
use self::leader::Leader;
use self::outage::Outages;
use crate::plan::Plan;
use crate::view::entropy::Entropy;
use crate::world::World;

/// The number of seeds in every test run, and in a long run.
const SEEDS: u64 = 6;
const MANY_SEEDS: u64 = 100;
/// The number of phases of one world under faults, and of steps in each. Each phase decides at random whether the
/// leader is paused, and whether its watch delivers changes.
const PHASES: u32 = 60;
const STEPS: u32 = 50;
/// The number of ten-second periods within which the controllers must have finished their work, once all faults have
/// ended.
const HEALING_ROUNDS: u32 = 200;

struct Random(Entropy);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        let number = u64::from_str_radix(&self.0.hex(), 16).expect("a number");
        usize::try_from(number % bound as u64).expect("below the bound")
    }

    fn one<T: Clone>(&mut self, items: &[T]) -> Option<T> {
        (!items.is_empty()).then(|| items[self.below(items.len())].clone())
    }

    fn entropy(&mut self) -> Entropy {
        Entropy::new(uuid::Uuid::parse_str(&self.0.uid()).expect("a uid").as_u128())
    }
}

/// Commits a plan. Returns whether it was applied.
type Commit = fn(&mut World, &Plan) -> bool;

/// How often each situation has occurred. A run in which one of the counts stays zero would prove nothing.
#[derive(Debug, Default)]
struct Counts {
    leaders: u32,
    applied: u32,
    rejected: u32,
    /// Plans of former leaders that were applied.
    late: u32,
    /// Plans of which admission, such as a ResourceQuota or a webhook, has refused a part.
    refused: u32,
    outages: u32,
    /// Pods that a plan has evicted from a failed node, whether or not that plan was applied.
    evicted: u32,
}

struct Simulation<'a> {
    random: Random,
    /// The replicated state.
    state: World,
    /// For each transaction, the positions of its writes in `state.history`.
    log: Vec<Range<usize>>,
    leader: Leader,
    /// Proposals of former leaders.
    late: Vec<Plan>,
    environment: Environment,
    invariants: Invariants,
    outages: Outages,
    commit: Commit,
    /// A node that does not exist and always sends heartbeats. A test in `mutants.rs` uses it to keep the controllers
    /// from noticing outages, which they recognize by the silence of all nodes.
    phantom: Option<&'static str>,
    /// Whether webhooks come and go until the world is healed.
    has_webhooks: bool,
    counts: &'a mut Counts,
}

impl<'a> Simulation<'a> {
    fn new(seed: u64, commit: Commit, counts: &'a mut Counts) -> Self {
        let mut random = Random(Entropy::new(u128::from(seed)));
        let mut state = World::new();
        let environment = Environment::new(&mut state, &mut random);
        let log = Vec::from([Range { start: 0, end: state.history.len() }]);
        let leader = Leader::new(&state, log.len());
        let invariants = Invariants::default();
        let late = Vec::new();
        let outages = Outages::default();

        Self {
            random,
            state,
            log,
            leader,
            late,
            environment,
            invariants,
            outages,
            commit,
            phantom: None,
            has_webhooks: false,
            counts,
        }
    }

    const fn with_webhooks(mut self) -> Self {
        self.has_webhooks = true;
        self.invariants.deletions_may_fail = true;
        self
    }

    fn run(mut self) -> Result<(), Violation> {
        for _ in 0..PHASES {
            let is_paused = self.random.below(8) == 0;
            let is_lagging = self.random.below(4) == 0;
            if self.outages.is_over() && self.random.below(10) == 0 {
                self.begin_outage();
            }
            if self.has_webhooks && self.random.below(3) == 0 {
                self.leader.cache.webhook = webhooks::draw_webhook(&mut self.random);
            }

            for _ in 0..STEPS {
                match self.random.below(200) {
                    0 => self.replace_leader(),
                    1..=4 => self.commit_late(),
                    5..=10 => self.environment.disturb(&mut self.state, &mut self.random),
                    seconds @ 11..=18 => self.pass(3 * (seconds as u64 - 11) + 1),
                    19..=69 => self.environment.work(&mut self.state, &mut self.random),
                    _ if is_paused => {}
                    70..=109 if !is_lagging => self.leader.watch(&self.state, &self.log, 1 + self.random.below(4)),
                    110..=139 => self.commit_proposal(),
                    _ => (0..3).try_for_each(|_| self.reconcile())?,
                }
                self.check()?;
            }
        }

        self.heal()?;
        self.check_rest()
    }

    /// Logs the writes of the last step as one transaction, if there are any, and checks the invariants after it.
    fn check(&mut self) -> Result<(), Violation> {
        let revisions = self.log.last().map_or(0, |last| last.end)..self.state.history.len();
        if !revisions.is_empty() {
            self.invariants.check(&self.state, &self.environment, revisions.clone())?;
            self.log.push(revisions);
        }
        Ok(())
    }

    fn reconcile(&mut self) -> Result<(), Violation> {
        self.counts.evicted += self.leader.reconcile(&mut self.random, &self.outages)?;
        Ok(())
    }

    /// Begins an outage of the control plane, of one of three kinds: it runs but no node reaches it; it is suspended
    /// and continues with the same leader; or it is down and has another leader afterwards.
    fn begin_outage(&mut self) {
        let seconds = 1 + self.random.below(300) as u64;
        let runs = self.random.below(2) == 0;
        let is_replaced = self.random.below(2) == 0;
        if !runs {
            self.state.suspend(seconds);
            self.leader.cache.suspend(seconds);
            if is_replaced {
                self.replace_leader();
            }
        }

        self.outages.begin(if runs { seconds } else { 0 }, &mut self.environment, &mut self.random);
        self.counts.outages += 1;
    }

    fn replace_leader(&mut self) {
        let former = std::mem::replace(&mut self.leader, Leader::new(&self.state, self.log.len()));
        // Give the new leader a copy of the former leader's table of heartbeats. Every fourth leader gets none, like a
        // replica that has just started.
        if self.counts.leaders % 4 != 3 {
            self.leader.cache.succeed(&former.cache);
        }
        self.leader.cache.webhook.clone_from(&former.cache.webhook);
        self.late.extend(former.into_proposals());
        self.counts.leaders += 1;
    }

    fn commit_proposal(&mut self) {
        let Some((work, plan)) = self.leader.take_proposal(&mut self.random) else { return };
        let is_applied = (self.commit)(&mut self.state, &plan);
        if is_applied {
            self.counts.applied += 1;
        } else {
            self.counts.rejected += 1;
        }
        self.counts.refused += u32::from(plan.refusal.is_some());
        self.leader.settle(work, &plan, is_applied.then(|| self.state.cluster.revision()));
    }

    fn commit_late(&mut self) {
        if !self.late.is_empty() {
            let plan = self.late.swap_remove(self.random.below(self.late.len()));
            self.counts.late += u32::from((self.commit)(&mut self.state, &plan));
        }
    }

    fn pass(&mut self, seconds: u64) {
        self.state.pass_time(seconds, &[]);
        for _ in 0..seconds {
            self.outages.pass(1, &mut self.environment);
            let mut heard = self.environment.living_nodes();
            heard.extend(self.phantom);
            self.leader.pass(1, &heard);
        }
    }

    fn heal(&mut self) -> Result<(), Violation> {
        self.leader.cache.stop_reviewing();
        self.environment.heal(&mut self.state);
        self.check()?;

        for _ in 0..HEALING_ROUNDS {
            self.pass(10);
            for _ in 0..STEPS {
                self.environment.work(&mut self.state, &mut self.random);
                self.check()?;
                self.leader.watch(&self.state, &self.log, usize::MAX);
                self.reconcile()?;
                self.commit_proposal();
                self.check()?;
            }
            if invariants::at_rest(&self.state, &self.environment).is_ok() {
                break;
            }
        }

        invariants::at_rest(&self.state, &self.environment)
    }
}

fn run_worlds(seeds: Range<u64>, prepare: fn(Simulation<'_>) -> Simulation<'_>) {
    let mut counts = Counts::default();
    for seed in seeds {
        if let Err(Violation { rule, detail }) = prepare(Simulation::new(seed, World::commit, &mut counts)).run() {
            panic!("seed {seed} breaks the rule \"{rule}\": {detail}");
        }
    }

    println!("{counts:?}");
    let Counts { leaders, applied, rejected, late, refused, outages, evicted } = counts;
    assert!([leaders, applied, rejected, late, refused, outages, evicted].iter().all(|count| *count > 0), "{counts:?}");
}

/// No invariant is broken at any revision, and the controllers of every world finish their work once it is healed.
#[test]
fn controllers_keep_their_invariants_under_faults() {
    run_worlds(0..SEEDS, |world| world);
}

#[test]
fn controllers_keep_their_invariants_under_webhooks() {
    run_worlds(0..SEEDS, |world| world.with_webhooks());
}

#[test]
#[ignore = "takes minutes"]
fn many_more_worlds_hold() {
    run_worlds(SEEDS..MANY_SEEDS, |world| world.with_webhooks());
    run_worlds(SEEDS..MANY_SEEDS, |world| world);
}

/// A planted bug: transactions are applied whatever their compares say. It breaks more than one invariant.
#[test]
fn ignored_compares_are_caught() {
    let blindly: Commit = |state, plan| {
        state.write(&plan.txn());
        true
    };

    let run = |seed| Simulation::new(seed, blindly, &mut Counts::default()).run().expect_err("a violation").rule;
    let rules: BTreeSet<&str> = (0..SEEDS).map(run).collect();
    println!("{rules:?}");
    assert!(rules.len() > 1, "{rules:?}");
}
