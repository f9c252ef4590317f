//! Runs one chaos scenario: starts a control plane and the load, injects faults phase by phase, waits for recovery, and
//! checks the history.
//!
//! A *phase* is a set of faults that are in force together, followed by a calm period. A *soak* is a long run of random
//! phases. The history of a long run is checked in *parts*, so that its memory does not grow.
//!
//! The *history* is the record of the clients' requests and answers. A *promise* is a guarantee that quiltd documents.
//! A run is *void* if it proves nothing. An operator begins a new *epoch* by recovering the control plane after a lost
//! quorum, which may lose writes. The *observer* probes the service and the health of each replica. The *bystanders*
//! are Pods on healthy nodes, which no fault of the control plane may evict.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use quilt_test_support::Rng;
use serde::Serialize;

use super::bystanders::Bystanders;
pub use super::judge::Outcome;
use super::majority::{EACH_SERVES, KEEPS_SERVING, Majority, SERVES_WITHIN};
use super::member::Member;
use super::memory::Memory;
use super::observer::Observer;
use super::progress::{Board, Sample, Sampler};
use super::scenario::{Phase, Scenario, Work};
use super::settle;
pub use super::settle::Settled;
use super::soak::{self, Soak};
use super::table::Symptoms;
use super::verdict::Judging;
use super::{health, judge};
use crate::cluster::{Cluster, Plan, ProxyPlan, RemovedData, Shape};
use crate::fault::{Active, Blame, Cause, Fault, Obligation, Proof, Service, Void};
use crate::oracle::{Counts, Promise, Violation};
use crate::panics;
use crate::process::Process;
use crate::workload::{self, Endpoint, Kind, Load, Mix, Targets};

/// How often the harness checks whether a replica has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long after a fault a replica may still exit because of it.
const LINGER: Duration = Duration::from_secs(20);

/// How much of the observer's record is kept after a phase, to detect a disagreement between health and service that
/// continues in the next phase.
const RECORD_KEPT: Duration = health::AGREES_WITHIN.saturating_mul(2);

/// The number of clients of the load. Each has its own proxies to all replicas.
const CLIENTS: u16 = 6;

const LOAD_IS_SERVED: &str = "the load is served";

/// Why upgrades cannot be run.
pub(super) const NO_PREVIOUS: &str = "there is no previous build: give one with --previous PATH";

/// The thresholds by which a run is judged.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The time within which a write must be acknowledged after the faults.
    pub writes: Duration,
    /// The longest wait for such a write.
    pub give_up: Duration,
    /// The time within which all replicas must serve again, and have the same state once the load has ended.
    pub equal: Duration,
    /// The number of requests that must be acknowledged before the faults, and again after them.
    pub requests: u64,
    /// A part of the history with this many requests is closed and checked after the current phase.
    pub part: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            writes: Duration::from_secs(2),
            give_up: Duration::from_secs(30),
            equal: Duration::from_secs(30),
            requests: 50,
            part: 10_000,
        }
    }
}

/// The settings that all runs of one command share.
#[derive(Debug, Clone)]
pub struct Setting {
    pub replicas: u16,
    pub binary: PathBuf,
    /// The previous build of quiltd, from which upgrades start. Runs that need it are void without it.
    pub previous: Option<PathBuf>,
    /// The fault shim, a library that injects disk and clock faults. Runs that need it are void without it.
    pub shim: Option<PathBuf>,
    /// Requests per second.
    pub rate: f64,
    /// The factor by which the durations of faults and of calm periods are multiplied.
    pub stretch: u64,
    pub limits: Limits,
    /// If set, the run has random phases instead of the scenario's own.
    pub soak: Option<Arc<Soak>>,
    pub planted: Option<Planted>,
}

/// A bug that a test plants, to show that a run can find it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Planted {
    /// `/readyz` does not check that there is a leader.
    ReadyWithoutLeader,
    /// The heartbeats of one node never reach the controllers, which evict its Pods.
    HeartbeatsLost,
}

/// The report of one fault.
#[derive(Debug, Clone, Serialize)]
pub struct FaultReport {
    pub fault: String,
    pub kind: &'static str,
    /// When the fault began, counted from the start of the run.
    pub began_ms: u64,
    pub ended_ms: u64,
    /// Evidence that the fault took effect.
    pub took: Vec<String>,
    /// Evidence that is missing.
    pub missing: Vec<String>,
}

#[derive(Debug, Clone, Serialize)]
pub struct RunReport {
    pub scenario: &'static str,
    pub seed: u64,
    pub outcome: Outcome,
    /// The promises that were checked.
    pub judged: Vec<Promise>,
    /// The kinds of the faults.
    pub kinds: Vec<&'static str>,
    pub faults: Vec<FaultReport>,
    pub violations: Vec<Violation>,
    /// Reasons why the run proves nothing.
    pub void: Vec<Void>,
    /// How much was checked.
    pub counts: Counts,
    /// How long recovery took.
    pub settled: Settled,
    pub samples: Vec<Sample>,
    pub took_ms: u64,
    /// How many parts the history had.
    pub parts: u64,
    /// The peak memory of the harness.
    pub memory_mib: u64,
    pub memory: Memory,
    /// What clients saw and what the status said under a fault that outlasts every timeout.
    pub symptoms: Option<Symptoms>,
    /// The directory with the logs and the data, if it was kept.
    pub kept: Option<PathBuf>,
}

/// A fault that has begun and not ended.
struct InForce {
    fault: Fault,
    began_ms: u64,
    active: Active,
}

/// The state of one run.
struct Run<'a> {
    scenario: &'a Scenario,
    setting: &'a Setting,
    begun: Instant,
    rng: Rng,
    board: Arc<Mutex<Board>>,
    faults: Vec<FaultReport>,
    violations: Vec<Violation>,
    void: Vec<Void>,
    observer: Observer,
    /// The replicas that a fault has excused from serving, each with the last time at which it was excused.
    impaired: BTreeMap<u16, Instant>,
    symptoms: Option<Symptoms>,
    /// The time until which each replica may still exit because of a fault that is over.
    may_still_end: BTreeMap<u16, Instant>,
    /// Whether an operator has begun a new epoch. The current part must then be closed, so that the next one has a
    /// single epoch.
    new_epoch: bool,
}

/// Runs a scenario in a new `directory`, which is removed if the run passes.
pub async fn run(
    scenario: &'static Scenario,
    setting: &Setting,
    seed: u64,
    directory: PathBuf,
    board: Arc<Mutex<Board>>,
) -> RunReport {
    let mut run = Run {
        scenario,
        setting,
        begun: Instant::now(),
        rng: Rng::of(seed, scenario.name),
        board,
        faults: Vec::new(),
        violations: Vec::new(),
        void: Vec::new(),
        observer: Observer::default(),
        impaired: BTreeMap::new(),
        symptoms: None,
        may_still_end: BTreeMap::new(),
        new_epoch: false,
    };
    let mut report = RunReport {
        scenario: scenario.name,
        seed,
        outcome: Outcome::Void,
        judged: scenario.judged(),
        kinds: scenario.kinds(),
        faults: Vec::new(),
        violations: Vec::new(),
        void: Vec::new(),
        counts: Counts::default(),
        settled: Settled::default(),
        samples: Vec::new(),
        took_ms: 0,
        parts: 0,
        memory_mib: 0,
        memory: Memory::default(),
        symptoms: None,
        kept: None,
    };

    if let Err(error) = run.execute(&mut report, seed, directory.clone()).await {
        run.blame("the run could not be completed", &error);
    }
    if let Some(found) = panics::find(&directory) {
        run.violations.push(Violation::new(Promise::G20, "no process panics", found));
    }

    report.took_ms = run.now_ms();
    if setting.soak.is_some() {
        // A soak reports only the kinds of faults that took effect, and the promises that those have tested.
        report.kinds = judge::kinds(&run.faults);
        report.judged.retain(|promise| judge::not_exercised(*promise, &report.counts, &report.kinds).is_none());
    }

    report.faults = run.faults;
    report.outcome = judge::outcome(&run.violations, &run.void);
    report.violations = run.violations;
    report.void = run.void;
    report.symptoms = run.symptoms;

    if report.outcome == Outcome::Pass {
        let _left_behind = std::fs::remove_dir_all(&directory);
    } else {
        // A run that could not even start leaves nothing.
        report.kept = directory.exists().then_some(directory);
    }

    report
}

impl Run<'_> {
    fn now_ms(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn show(&self, phase: &str, in_force: &[InForce]) {
        let mut board = self.board.lock().unwrap_or_else(PoisonError::into_inner);
        phase.clone_into(&mut board.phase);
        board.faults = in_force.iter().map(|injected| injected.fault.to_string()).collect();
    }

    /// Starts the cluster of this run behind proxies, in `directory`.
    async fn start_cluster(&self, seed: u64, directory: PathBuf) -> Result<Cluster> {
        let has_shim = !self.scenario.needs_shim() || self.setting.shim.is_some();
        ensure!(has_shim, Cause::MissingTool.explain("there is no fault shim"));
        let has_previous = !self.scenario.needs_previous() || self.setting.previous.is_some();
        ensure!(has_previous, Cause::MissingTool.explain(NO_PREVIOUS));

        self.show("starting", &[]);
        let agents = if matches!(self.scenario.work, Work::Rollout | Work::All) { 2 } else { 0 };
        let plan = Plan {
            shape: Shape { replicas: self.scenario.replicas.unwrap_or(self.setting.replicas), agents },
            arguments: self.scenario.arguments.iter().map(|argument| (*argument).to_owned()).collect(),
            program: Some(self.setting.binary.clone()),
            directory: Some(directory),
            fill: None,
            proxies: Some(ProxyPlan {
                clients: CLIENTS,
                previous: if self.scenario.needs_previous() { self.setting.previous.clone() } else { None },
                shim: self.setting.shim.clone(),
                seed,
                removed_data: if self.setting.soak.is_some() { RemovedData::Removed } else { RemovedData::Kept },
            }),
        };
        let cluster = Cluster::launch(plan).await?;

        if self.scenario.needs_shim() {
            for id in cluster.ids() {
                cluster.loaded_shim(id)?;
            }
        }
        Ok(cluster)
    }

    /// Does all steps of the run, and fills in the report's measurements.
    async fn execute(&mut self, report: &mut RunReport, seed: u64, directory: PathBuf) -> Result<()> {
        let mut cluster = self.start_cluster(seed, directory).await?;
        let bystanders = Bystanders::start(&cluster, self.setting.planted).await.context("the bystanders")?;
        self.observe_members(&cluster)?;
        let mix = Mix { backs_off: true, ..self.mix() };
        let load = Arc::new(workload::start(proxied_targets(&cluster), mix, seed).await.context("the load")?);
        let sampler = Sampler::start(&cluster, Arc::clone(&load), Arc::clone(&self.board), self.begun)?;

        let mut found = Vec::new();
        let mut judging = Judging::new(cluster.directory().to_owned());

        self.show("warming up", &[]);
        self.wait_for_load(&mut cluster, &load, 0).await?;
        let before = load.ended().acknowledged;

        match self.setting.soak.clone() {
            None => self.run_all_phases(&mut cluster, &load, &mut judging).await?,
            Some(soak) => self.run_soak(&soak, &mut cluster, &load, &mut judging, &mut found).await?,
        }

        self.show("settling", &[]);
        report.settled = settle::recover(&mut cluster, self.setting.limits, &mut found).await?;
        let healed = load.ended().acknowledged;
        self.wait_for_load(&mut cluster, &load, healed).await?;
        let after = load.ended().acknowledged - healed;

        self.show("ending the load", &[]);
        (report.samples, report.memory) = sampler.stop().await;
        let load = Arc::into_inner(load).context("the sampler has ended")?;
        let history = load.stop().await;

        // The replicas' states can only become equal once the observer has stopped writing too.
        self.observer.retain_members(&[]);
        settle::equal(&cluster, self.setting.limits, &mut report.settled, &mut found).await;

        let is_stuck = found.iter().any(|violation| violation.promise == Promise::G20);
        self.judge_health();
        if !is_stuck {
            match bystanders.finish(&cluster).await {
                Ok(Some(eviction)) => found.push(eviction),
                Ok(None) => {}
                Err(error) => self.blame("the bystanders could not be checked", &error),
            }
        }
        if is_stuck && settle::no_copy_is_intact(&cluster) {
            // Every replica's state is damaged, and only an operator can restore it. So drop the violations that are
            // about the outage, and keep those about wrong answers.
            found.retain(|violation| violation.promise != Promise::G20);
            self.violations.retain(|violation| ![LOAD_IS_SERVED, EACH_SERVES].contains(&violation.check.as_str()));
            self.void.push(Cause::NoCopyLeft.explain("the state of every replica was damaged"));
        }

        self.check_processes(&mut cluster, &[]);
        judging.take(history).await?;
        let (parts, verdict) = judging.finish();
        report.parts = parts;
        report.memory_mib = report.samples.iter().map(|sample| sample.memory_mib).max().unwrap_or_default();
        self.violations.extend(verdict.violations.into_values().flatten());
        self.violations.append(&mut found);
        report.counts = verdict.counts;

        self.check_enough_load(report, before, after);
        Ok(())
    }

    /// Makes the run void if the load did too little for a verdict. `before` and `after` are the numbers of requests
    /// that were acknowledged before and after the faults.
    fn check_enough_load(&mut self, report: &RunReport, before: u64, after: u64) {
        let mut doubts = judge::doubts(self.setting.limits, before, after, &report.counts);
        if let Some(doubt) = judge::lacks_transactions(self.scenario.work, &report.counts) {
            doubts.push(doubt);
        }
        if let Some(doubt) = judge::lacks_expired_tokens(self.scenario, &report.counts) {
            doubts.push(doubt);
        }
        if self.setting.soak.is_none() {
            let kinds = judge::kinds(&self.faults);
            doubts.extend(
                report.judged.iter().filter_map(|promise| judge::not_exercised(*promise, &report.counts, &kinds)),
            );
        }

        self.void.extend(doubts.into_iter().map(|doubt| Cause::TooLittleLoad.explain(doubt)));
    }

    /// Closes and checks the current part of the history if it is full or an epoch has ended. The load continues.
    async fn close_part(&mut self, cluster: &mut Cluster, load: &Load, judging: &mut Judging) -> Result<()> {
        if !self.new_epoch && load.recorded() < self.setting.limits.part {
            return Ok(());
        }
        self.new_epoch = false;

        self.show("judging a part", &[]);
        let judged = async {
            match load.cut().await {
                Ok(history) => judging.take(history).await,
                // The part continues, and is closed after the next phase.
                Err(_) => Ok(()),
            }
        };

        tokio::pin!(judged);
        loop {
            tokio::select! {
                done = &mut judged => return done,
                () = tokio::time::sleep(POLL_INTERVAL) => self.check_processes(cluster, &[]),
            }
        }
    }

    fn mix(&self) -> Mix {
        let rate = self.setting.rate;
        let mut mix = match self.scenario.work {
            Work::Objects => Mix::kubernetes(rate),
            Work::Quilt => Mix::quilt(rate),
            Work::Both => {
                Mix { parts: vec![(Kind::Kubernetes, rate / 2.0), (Kind::Quilt, rate / 2.0)], ..Mix::quilt(rate) }
            }
            Work::Rollout => {
                Mix { parts: vec![(Kind::Rollout, 4.0), (Kind::Kubernetes, rate / 2.0)], ..Mix::kubernetes(rate) }
            }
            Work::All => Mix::full(rate),
        };
        mix.clients = CLIENTS;
        mix
    }

    async fn run_all_phases(&mut self, cluster: &mut Cluster, load: &Load, judging: &mut Judging) -> Result<()> {
        for phase in self.scenario.phases {
            self.run_phase(cluster, load, phase).await?;
            self.close_part(cluster, load, judging).await?;
        }
        Ok(())
    }

    /// Runs random phases, with recovery after each, until the time is over or a promise is broken.
    async fn run_soak(
        &mut self,
        soak: &Soak,
        cluster: &mut Cluster,
        load: &Load,
        judging: &mut Judging,
        found: &mut Vec<Violation>,
    ) -> Result<()> {
        // The reasons why single phases prove nothing are kept out of `self.void`, because one fault without effect
        // must not make a run with hundreds of faults void.
        let mut phase_voids = Vec::new();
        while self.begun.elapsed() < soak.lasts && self.violations.is_empty() && found.is_empty() && judging.passed() {
            let phase = soak.next(cluster, &mut self.rng);
            let run_voids = std::mem::take(&mut self.void);
            self.run_phase(cluster, load, phase).await?;
            phase_voids.append(&mut self.void);
            self.void = run_voids;

            settle::recover(cluster, self.setting.limits, found).await?;
            self.check_processes(cluster, &[]);
            self.close_part(cluster, load, judging).await?;
        }

        self.void.extend(soak::doubts(self.faults.len(), &phase_voids));
        Ok(())
    }

    /// Begins the faults of a phase one after the other, holds them, ends them in reverse order, and waits through the
    /// calm period.
    async fn run_phase(&mut self, cluster: &mut Cluster, load: &Load, phase: &Phase) -> Result<()> {
        let mut in_force: Vec<InForce> = Vec::new();

        let mut service = None;
        let mut last_step = Instant::now();
        for fault in phase.faults {
            self.show(&format!("beginning: {fault}"), &in_force);
            let began_ms = self.now_ms();
            last_step = Instant::now();
            match fault.begin(cluster, &mut self.rng).await {
                Ok(active) => in_force.push(InForce { fault: *fault, began_ms, active }),
                Err(error) => {
                    self.blame(&format!("{fault} could not be begun"), &error);
                    self.report_fault(*fault, began_ms, Vec::new(), vec![format!("{error:#}")]);
                }
            }

            self.observe_members(cluster)?;
            if phase.faults.len() == 1 {
                service = self.probe_unaffected(cluster, &in_force);
            }
            if phase.is_lasting() {
                self.wait_for_majority(cluster, &in_force).await;
            }
            let pause = self.rng.within(0..200);
            self.wait(cluster, pause, &in_force).await;
        }

        let hold = self.rng.within(phase.hold_ms.clone()) * self.setting.stretch;
        self.show("broken", &in_force);
        self.hold_faults(cluster, hold, &in_force).await?;
        if phase.is_lasting() {
            self.symptoms = Some(self.describe_symptoms(phase, &in_force, last_step));
        }

        let mut served = match service {
            Some(service) => service.end(cluster).await,
            None => Proof::default(),
        };
        self.violations.append(&mut served.broken);
        self.void.append(&mut served.void);

        self.wait_for_majority(cluster, &in_force).await;

        while let Some(InForce { fault, began_ms, active }) = in_force.pop() {
            self.show(&format!("ending: {fault}"), &in_force);
            let mut proof = self.end_fault(cluster, fault, active).await;
            proof.took.append(&mut served.took);
            self.violations.extend(proof.broken);
            self.void.extend(proof.void);
            if let Some(new_epoch) = proof.new_epoch {
                load.epoch(new_epoch.begun, new_epoch.revision);
                self.new_epoch = true;
            }
            self.report_fault(fault, began_ms, proof.took, proof.missing);
        }
        self.observe_members(cluster)?;

        self.show("calm", &[]);
        let calm = self.rng.within(phase.calm_ms.clone()) * self.setting.stretch;
        self.wait(cluster, calm, &[]).await;
        self.judge_health();
        Ok(())
    }

    /// Ends a fault and returns the evidence of its effect. Notes in the run if the fault had no effect or could not be
    /// ended.
    async fn end_fault(&mut self, cluster: &mut Cluster, fault: Fault, active: Active) -> Proof {
        let until = Instant::now() + LINGER;
        self.may_still_end.extend(active.may_still_end().into_iter().map(|id| (id, until)));

        match active.end(cluster).await {
            Ok(proof) => {
                self.void.extend(proof.missing.iter().map(|why| Cause::NoEffect.explain(format!("{fault}: {why}"))));
                proof
            }
            Err(error) => {
                self.blame(&format!("{fault} could not be ended"), &error);
                Proof { missing: vec![format!("{error:#}")], ..Proof::default() }
            }
        }
    }

    /// Adds a fault that has just ended to the report.
    fn report_fault(&mut self, fault: Fault, began_ms: u64, took: Vec<String>, missing: Vec<String>) {
        let ended_ms = self.now_ms();
        self.faults.push(FaultReport {
            fault: fault.to_string(),
            kind: fault.kind(),
            began_ms,
            ended_ms,
            took,
            missing,
        });
    }

    /// Makes the observer follow the replicas that have joined or left.
    fn observe_members(&mut self, cluster: &Cluster) -> Result<()> {
        let is_planted = self.setting.planted == Some(Planted::ReadyWithoutLeader);
        let readyz = if is_planted { "/readyz?exclude=leader" } else { "/readyz" };

        self.observer.retain_members(&cluster.ids());
        for id in cluster.ids() {
            if self.observer.member(id).is_none() {
                self.observer.add_member(id, Member::Quiltd { client: cluster.admin(id)?, readyz });
            }
        }
        Ok(())
    }

    fn find_majority(&self, cluster: &Cluster, in_force: &[InForce]) -> Option<Majority> {
        let mut candidates = cluster.running();
        candidates.retain(|id| self.may_still_end.get(id).is_none_or(|until| *until < Instant::now()));

        let faults: Vec<&Active> = in_force.iter().map(|injected| &injected.active).collect();
        Majority::find(cluster, candidates, &faults)
    }

    /// If these faults leave a majority of the replicas intact, waits until its members have served. Notes every
    /// replica that need not serve as impaired.
    async fn wait_for_majority(&mut self, cluster: &Cluster, in_force: &[InForce]) {
        let majority = self.find_majority(cluster, in_force);
        if let Some(majority) = &majority
            && let Err(error) = majority.wait_for_service(cluster, &self.observer).await
        {
            self.blame(&describe_faults(in_force), &error);
        }

        for id in cluster.ids() {
            if !majority.as_ref().is_some_and(|majority| majority.needs(id)) {
                self.impaired.insert(id, Instant::now());
            }
        }
    }

    /// Keeps the faults in force for `ms`. After the time to adapt to them, the majority must answer every request.
    async fn hold_faults(&mut self, cluster: &mut Cluster, ms: u64, in_force: &[InForce]) -> Result<()> {
        let hold = Duration::from_millis(ms);
        let majority = match self.find_majority(cluster, in_force) {
            Some(majority) if hold > SERVES_WITHIN => majority,
            _ => {
                self.wait(cluster, ms, in_force).await;
                return Ok(());
            }
        };

        let adapted = Instant::now() + SERVES_WITHIN;
        let obligation = Obligation::start(cluster, hold, Promise::G20, KEEPS_SERVING)?;
        self.wait(cluster, ms, in_force).await;

        // Wait for the pending requests before the faults end. Otherwise a request that hangs would succeed after all,
        // and go unnoticed.
        let end = Instant::now();
        while cluster.ids().into_iter().any(|id| majority.needs(id) && self.observer.awaits_answer(id, end)) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        if let Err(error) = majority.check_requests(&self.observer.record(), adapted) {
            self.blame(&describe_faults(in_force), &obligation.judge_error(error));
        }
        Ok(())
    }

    /// Reports each kind of disagreement between health and service once for each replica.
    fn judge_health(&mut self) {
        let impaired: Vec<u16> = self.impaired.keys().copied().collect();
        let record = self.observer.record();
        for found in health::find_disagreements(&record, &impaired).into_iter().chain(health::find_silences(&record)) {
            if !self.violations.iter().any(|known| known.check == found.check && known.replica == found.replica) {
                self.violations.push(found);
            }
        }

        self.observer.trim_record(RECORD_KEPT);
        self.impaired.retain(|_, at| at.elapsed() < RECORD_KEPT);
    }

    fn describe_symptoms(&self, phase: &Phase, in_force: &[InForce], last_step: Instant) -> Symptoms {
        let since = in_force.last().and_then(|injected| injected.active.in_effect_since()).unwrap_or(last_step);
        let mut symptoms = Symptoms::describe(&self.observer.record(), &(since..Instant::now()));

        for fault in phase.faults.iter().filter(|fault| matches!(fault, Fault::LargeWrite(..))) {
            match in_force.iter().find(|injected| injected.fault == *fault).map(|injected| &injected.active) {
                Some(Active::LargeWrite(write)) if write.took.is_some() => symptoms.add_large_write(write.took),
                Some(_not_waited_for) => {}
                None => symptoms.add_large_write(None),
            }
        }
        symptoms
    }

    /// Starts to check that the replicas which a fault does not affect serve clients. Returns `None` unless a single
    /// fault is in force and it spares a running majority.
    fn probe_unaffected(&mut self, cluster: &Cluster, in_force: &[InForce]) -> Option<Service> {
        let [InForce { fault, active, .. }] = in_force else { return None };
        let now = Instant::now();
        let running = cluster.running();
        let unaffected = active.unaffected(cluster);
        let may_still_end = self.may_still_end.values().any(|until| now < *until);
        if may_still_end || unaffected.is_empty() || !unaffected.iter().all(|id| running.contains(id)) {
            return None;
        }

        match Service::begin(cluster, &unaffected, fault.to_serve()) {
            Ok(service) => Some(service),
            Err(error) => {
                self.blame(&format!("the majority that {fault} spares could not be asked"), &error);
                None
            }
        }
    }

    /// Records an error. An error with a cause in the harness makes the run void, and any other is a broken promise.
    fn blame(&mut self, what: &str, error: &anyhow::Error) {
        match Blame::of(what, error) {
            Blame::Product(violation) => self.violations.push(violation),
            Blame::Harness(why) => self.void.push(why),
        }
    }

    /// Waits, and checks the processes meanwhile.
    async fn wait(&mut self, cluster: &mut Cluster, ms: u64, in_force: &[InForce]) {
        let until = Instant::now() + Duration::from_millis(ms);
        loop {
            self.check_processes(cluster, in_force);
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return;
            }
            tokio::time::sleep(left.min(POLL_INTERVAL)).await;
        }
    }

    /// Restarts every replica that has exited. An exit that no fault explains is a broken promise.
    fn check_processes(&mut self, cluster: &mut Cluster, in_force: &[InForce]) {
        for id in cluster.ids() {
            if in_force.iter().any(|injected| injected.active.may_end(id)) {
                continue;
            }

            let may_still_end = self.may_still_end.get(&id).is_some_and(|until| Instant::now() < *until);
            let ended = cluster.process_mut(id).and_then(Process::ended);
            if let Ok(Some(ended)) = ended {
                if !may_still_end {
                    let explanation = format!("replica {id} ended by itself: {}: {}", ended.status, ended.last_words);
                    self.violations
                        .push(Violation::new(Promise::G20, "no replica stops by itself", explanation).through(id));
                }
                if let Err(error) = cluster.restart(id) {
                    self.blame(&format!("replica {id} cannot be started again"), &error);
                }
            }
        }
    }

    /// Waits until there was enough load for a verdict. No fault is in force, so the control plane has to serve it.
    async fn wait_for_load(&mut self, cluster: &mut Cluster, load: &Load, from: u64) -> Result<()> {
        let wanted = from + self.setting.limits.requests * 3;
        let begun = Instant::now();
        while load.ended().acknowledged < wanted && begun.elapsed() < self.setting.limits.give_up {
            self.wait(cluster, 100, &[]).await;
        }

        let limits = self.setting.limits;
        let is_served = || async {
            let count = load.ended().acknowledged - from;
            ensure!(count >= limits.requests, "only {count} requests were acknowledged");
            Ok(())
        };
        let obligation = Obligation::start(cluster, limits.give_up, Promise::G20, LOAD_IS_SERVED)?;
        if let Err(error) = obligation.until(is_served).await {
            self.blame(&describe_faults(&[]), &error);
        }
        self.wait_for_majority(cluster, &[]).await;
        Ok(())
    }
}

fn describe_faults(in_force: &[InForce]) -> String {
    let faults: Vec<String> = in_force.iter().map(|injected| injected.fault.to_string()).collect();
    if faults.is_empty() { "without a fault".to_owned() } else { format!("under {}", faults.join(" and ")) }
}

fn proxied_targets(cluster: &Cluster) -> Targets {
    let routes = |client: u16| {
        let routes = cluster.routes(client).into_iter();
        routes.map(|(replica, base)| Endpoint { replica, base }).collect()
    };
    Targets { routes: (0..cluster.clients()).map(routes).collect(), ..Targets::direct(cluster) }
}
