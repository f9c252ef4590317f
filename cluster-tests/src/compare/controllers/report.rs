//! Judges and reports the comparison of quiltd's controllers with those of Kubernetes ("upstream"). A *finding* is one
//! difference between the two in a *run*, which is a scenario under one variant of admission. [`Judge`] sorts findings
//! into deliberate and unwanted ones, and [`Report`] sums them up.
//!
//! A finding is *deliberate* if the table of quiltd's known differences explains it. The *facts* of a run are all that
//! a user can see after one of its steps.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use anyhow::{Context, Result};

use super::facts::{Facts, concerns_existence};
use super::play::Played;
use super::recording::Recording;
use super::variant::{Run, Variant};
use crate::compare::{Exceptions, matches};

/// Patterns of findings that upstream decides by chance in any scenario.
const RACES: &[&str] = &[
    // The API server's repair loop races with the creation of a Service.
    "Event Service * Warning ClusterIPNotAllocated: present => -",
    // This Event has no namespace, so upstream merges the Events of different runs into one.
    "Event Endpoints * Warning FailedToCreateEndpoint: *",
];

pub(super) struct Judge<'a> {
    pub recording: &'a Recording,
    pub exceptions: &'a Exceptions,
    /// How long quiltd may rest in another state than the recorded one.
    pub timeout: Duration,
}

#[derive(Debug, Default)]
pub(super) struct Judgement {
    /// The findings that no deliberate difference explains.
    pub unwanted: Vec<String>,
    /// The deliberate differences that have explained a finding.
    pub deliberate: BTreeSet<String>,
    /// Whether the two sides have different Pods, PersistentVolumeClaims or endpoints, deliberately or not.
    pub differs_in_existence: bool,
}

impl Judge<'_> {
    /// Returns upstream's recorded facts after the step with this label.
    pub(super) fn find_facts(&self, run: &Run, label: &str) -> Result<&Facts> {
        let mut checkpoints = self.recording.find(run).unwrap_or_default().iter();
        Ok(&checkpoints.find(|checkpoint| checkpoint.label == label).context("the step is not recorded")?.facts)
    }

    /// Compares quiltd's facts (`ours`) with upstream's (`theirs`). Findings that upstream decides by chance are
    /// dropped.
    pub(super) fn judge(&self, run: &Run, theirs: &Facts, ours: &Facts) -> Judgement {
        let mut judgement = Judgement::default();
        for finding in theirs.compare(ours) {
            // Without a webhook, the comparison cannot see which accounts write.
            let is_unseen = run.variant == Variant::Plain && finding.starts_with("Writer ");
            let mut races = run.scenario.racy.iter().map(String::as_str).chain(RACES.iter().copied());
            if is_unseen || races.any(|pattern| matches(pattern, &finding)) {
                continue;
            }

            judgement.differs_in_existence |= concerns_existence(&finding);
            if let Some(difference) = self.exceptions.explain_line(&run.to_string(), &finding) {
                judgement.deliberate.insert(difference.to_owned());
            } else {
                judgement.unwanted.push(finding);
            }
        }

        judgement
    }

    /// Returns the findings between two of upstream's own runs, which show that the scenario has a race. It compares a
    /// hindered run, in which the controllers' writes fail during some steps, with the variant `allow`, in which a
    /// webhook allows every write. It uses the steps that the two have in common.
    pub(super) fn find_races(&self, run: &Run) -> Vec<(String, String)> {
        let (Variant::Hindered(..), Some([common @ .., _hindered, _recovery])) =
            (run.variant, self.recording.find(run))
        else {
            return Vec::new();
        };

        for (model, own) in self.recording.list_models(&run.to_string()).iter().zip(common) {
            let mut findings = self.judge(run, &model.facts, &own.facts).unwanted;
            findings.retain(|finding| !finding.starts_with("Broken ") && !finding.starts_with("Writer UPDATE "));
            if !findings.is_empty() {
                return findings.into_iter().map(|finding| (own.label.clone(), finding)).collect();
            }
        }
        Vec::new()
    }
}

/// Numbers of runs, by their outcome.
#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    equal: usize,
    deliberate: usize,
    different: usize,
    /// The runs that have no unwanted finding after their last step.
    end_alike: usize,
    /// The runs that end with other Pods, PersistentVolumeClaims or endpoints than upstream's.
    other_objects: usize,
}

#[derive(Debug, Default)]
pub struct Report {
    /// The scenarios that differ, each in the form of an entry of a scenarios' file.
    pub scenarios: BTreeSet<String>,
    /// The lines about each scenario, with the variants that have them.
    lines: BTreeMap<String, Vec<(String, Vec<String>)>>,
    areas: BTreeMap<String, Tally>,
    total: Tally,
    /// The number of runs with each deliberate difference.
    deliberate: BTreeMap<String, usize>,
}

impl Report {
    #[must_use]
    pub const fn has_unwanted_differences(&self) -> bool {
        self.total.different > 0
    }

    /// Adds a line about a run. Variants of a scenario that have the same line share it.
    pub(super) fn note(&mut self, run: &Run, line: String) {
        self.scenarios.insert(format!("{}: {}", run.name, run.scenario.text));

        let lines = self.lines.entry(format!("{}/{}", run.area, run.name)).or_default();
        match lines.iter_mut().find(|(known, _)| *known == line) {
            Some((_, variants)) => variants.push(run.variant.to_string()),
            None => lines.push((line, vec![run.variant.to_string()])),
        }
    }

    pub(super) fn add(&mut self, run: &Run, result: &Result<Played>) {
        match result {
            Err(error) => self.note(run, format!("error: {error:#}")),
            Ok(played) => {
                for (step, finding) in &played.unwanted {
                    self.note(run, format!("{step}: {finding}"));
                }
                for difference in &played.deliberate {
                    *self.deliberate.entry(difference.clone()).or_default() += 1;
                }
            }
        }

        self.total.add(result);
        self.areas.entry(run.area.clone()).or_default().add(result);
    }
}

impl Tally {
    fn add(&mut self, result: &Result<Played>) {
        let Ok(played) = result else {
            self.different += 1;
            return;
        };

        if !played.unwanted.is_empty() {
            self.different += 1;
        } else if played.deliberate.is_empty() {
            self.equal += 1;
        } else {
            self.deliberate += 1;
        }
        self.end_alike += usize::from(played.end.unwanted.is_empty());
        self.other_objects += usize::from(played.end.differs_in_existence);
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { equal, deliberate, different, end_alike, other_objects } = *self;
        let runs = equal + deliberate + different;
        let percent = 100.0 * end_alike as f64 / runs as f64;
        write!(f, "{runs} | {equal} | {deliberate} | {different} | {end_alike} ({percent:.1} %) | {other_objects}")
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (scenario, lines) in &self.lines {
            writeln!(f, "# {scenario}")?;
            for (line, variants) in lines {
                writeln!(f, "  {line}   [{}]", variants.join(" "))?;
            }
        }
        for (difference, runs) in &self.deliberate {
            writeln!(f, "on purpose in {runs} runs: {difference}")?;
        }

        writeln!(
            f,
            "\n| area | runs | equal | differ only on purpose | differ | end alike | end with other Pods, claims or endpoints |"
        )?;
        writeln!(f, "| --- | --- | --- | --- | --- | --- | --- |")?;
        for (area, tally) in &self.areas {
            writeln!(f, "| {area} | {tally} |")?;
        }
        writeln!(f, "| all | {} |", self.total)
    }
}
