//! Plays the same scenarios against quiltd and against *upstream* (Kubernetes' own controller manager and scheduler),
//! with scripted nodes. `scenario.rs` describes the scenarios' files, and `docs/extend/comparisons.md` the commands.
//!
//! A *run* is a scenario under one variant of admission, such as a webhook that refuses writes. Upstream plays it
//! first. After each step, once nothing changes any more, the *facts* (all that a user can see) are recorded. quiltd
//! then has to come to rest with the same facts. In between, it has to keep the promises that upstream has kept, such
//! as a Deployment's `maxSurge`. A *finding* is a line that says where quiltd differs. An *area* is one file of
//! scenarios. A *recording* is a file with upstream's results, which can stand in for upstream's programs.
//!
//! Read `scenario` and `variant` first, then `play`, which drives everything else, and then `facts` and `report`.

mod actor;
mod certificate;
mod facts;
mod kubelet;
mod manifest;
mod metrics;
mod mirror;
mod normal;
mod plane;
mod play;
mod recording;
mod report;
mod scenario;
mod scene;
mod seeded;
mod selector;
mod server;
mod stage;
#[cfg(test)]
mod tests;
mod variant;
mod way;
mod webhook;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};

use self::play::play_all;
use self::recording::{RecordedRun, Recording};
use self::report::Judge;
pub use self::report::Report;
use self::scenario::Scenario;
use self::stage::Contestant;
use self::variant::Run;
use super::types::Types;
use super::{Differences, Exceptions, hash, matches, read};

/// The directory with the scenarios and their recordings.
const FILES: &str = "cluster-tests/compare/controllers";

/// The seed and the number of the randomly generated scenarios whose results on upstream are recorded in files.
const RECORDED_SEEDED: (u64, usize) = (1, 20);

/// Where upstream's results come from.
#[derive(Debug)]
pub enum Reference {
    /// Upstream's programs in the directory `programs` play the scenarios of the files, and `cases` more that are made
    /// from `seed`.
    Live { programs: PathBuf, seed: u64, cases: usize },
    /// Upstream's programs play the runs that the recordings lack, and the recordings are then written.
    Recorder { programs: PathBuf },
    /// The results come from the recordings.
    Recording,
}

#[derive(Debug, Default, clap::Args)]
pub struct Options {
    /// With --controllers, run only these variants: plain, allow, mutate, refuse, down, quota.
    #[arg(long = "variant", value_name = "NAME", value_delimiter = ',', requires = "controllers")]
    pub variants: Vec<String>,
    /// With --controllers, leave out the scenarios that are marked as long.
    #[arg(long, requires = "controllers")]
    pub short: bool,
    /// With --controllers, run only one variant of each scenario, which its name decides.
    #[arg(long, requires = "controllers")]
    pub sample: bool,
    /// With --controllers and --record, also record the scenarios that have not changed.
    #[arg(long, requires_all = ["controllers", "record"])]
    pub again: bool,
    /// With --controllers, how long quiltd may rest in another state than upstream's before that is a difference.
    #[arg(long, value_name = "SECONDS", default_value_t = 20)]
    pub timeout: u64,
    /// With --controllers, files with further deliberate differences, each a list of rows.
    #[arg(long, value_name = "FILE", num_args = 1.., requires = "controllers")]
    pub differences: Vec<PathBuf>,
}

#[derive(Debug)]
pub struct Comparison {
    /// The root of the repository.
    pub root: PathBuf,
    pub quiltd: PathBuf,
    pub reference: Reference,
    /// Patterns of `AREA`, `AREA/SCENARIO` or `AREA/SCENARIO/VARIANT`. Without any, all runs are played.
    pub names: Vec<String>,
    pub options: Options,
}

impl Comparison {
    pub async fn run(&self) -> Result<Report> {
        tokio::task::LocalSet::new().run_until(Box::pin(self.compare())).await
    }

    /// Returns the names of the runs that the recordings lack, or have for an earlier form of their scenario.
    pub fn list_unrecorded(&self) -> Result<Vec<String>> {
        let runs = self.list_runs()?;
        let recording = self.load_recording(&runs)?;
        Ok(runs.iter().filter(|run| recording.find(run).is_none()).map(Run::to_string).collect())
    }

    async fn compare(&self) -> Result<Report> {
        let types = Types::load(&self.root)?;
        let exceptions = self.load_exceptions()?;
        let all = self.list_runs()?;
        let mut selected: Vec<Run> = all.iter().filter(|run| self.selects(run)).cloned().collect();
        if self.options.sample {
            selected = take_sample(&selected);
        }
        ensure!(!selected.is_empty(), "no scenario is selected");

        let is_recorder = matches!(self.reference, Reference::Recorder { .. });
        let mut recording = self.load_recording(if is_recorder { &all } else { &selected })?;
        let failures = self.play_upstream(&selected, &types, &mut recording).await?;
        if is_recorder {
            for area in list_areas(&selected) {
                std::fs::write(self.locate_recording(area), recording.format(area))?;
            }
        }

        let judge = Judge {
            recording: &recording,
            exceptions: &exceptions,
            timeout: Duration::from_secs(self.options.timeout),
        };
        let recorded: Vec<Run> = selected.iter().filter(|run| recording.find(run).is_some()).cloned().collect();
        let mut results = play_all(Contestant::Quiltd(&self.quiltd), &recorded, &types, Some(&judge)).await?;

        let mut report = Report::default();
        for run in &selected {
            let result = results.remove(&run.to_string()).unwrap_or_else(|| {
                match failures.get(&run.for_upstream().to_string()) {
                    Some(error) => Err(anyhow!("upstream: {error:#}")),
                    None => Err(anyhow!("it is not recorded: run `cargo xtask compare --controllers --record`")),
                }
            });
            report.add(run, &result);
            for (step, finding) in judge.find_races(run) {
                report.note(run, format!("{step}: upstream differs from itself: {finding}"));
            }
        }

        Ok(report)
    }

    /// Lets upstream play the runs that the recording lacks, and adds them to it. Returns the errors of the runs that
    /// have failed.
    async fn play_upstream(
        &self,
        runs: &[Run],
        types: &Types,
        recording: &mut Recording,
    ) -> Result<BTreeMap<String, anyhow::Error>> {
        let mut failures = BTreeMap::new();
        let (Reference::Live { programs, .. } | Reference::Recorder { programs }) = &self.reference else {
            return Ok(failures);
        };

        let is_due = |run: &&Run| self.options.again || recording.find(run).is_none();
        let mut due: Vec<Run> = runs.iter().filter(is_due).map(Run::for_upstream).collect();
        due.dedup_by_key(|run| run.to_string());
        let mut results = play_all(Contestant::Upstream(programs), &due, types, None).await?;

        for run in due {
            let name = run.to_string();
            match results.remove(&name).context("each run has a result")? {
                Ok(played) => {
                    recording.0.insert(
                        name,
                        RecordedRun { digest: run.scenario.digest.clone(), checkpoints: played.checkpoints },
                    );
                }
                Err(error) => {
                    recording.0.remove(&name);
                    failures.insert(name, error);
                }
            }
        }

        Ok(failures)
    }

    fn load_exceptions(&self) -> Result<Exceptions> {
        let mut exceptions = Differences::load(&self.root)?.controllers;
        for file in &self.options.differences {
            let more: Exceptions =
                serde_saphyr::from_str(&read(file)?).map_err(|error| anyhow!("{}: {error}", file.display()))?;
            exceptions.0.extend(more.0);
        }
        Ok(exceptions)
    }

    /// Returns all runs of the areas that the names can match.
    fn list_runs(&self) -> Result<Vec<Run>> {
        let mut runs = Vec::new();
        for entry in std::fs::read_dir(self.root.join(FILES))? {
            let entry = entry?;
            let file = entry.file_name().to_string_lossy().into_owned();
            let Some(area) = file.strip_suffix(".yaml") else { continue };

            let can_match = |pattern: &String| matches(pattern.split('/').next().unwrap_or(pattern), area);
            if self.names.is_empty() || self.names.iter().any(can_match) {
                for (name, scenario) in Scenario::parse_file(&read(&entry.path())?).with_context(|| file.clone())? {
                    runs.extend(Run::list(area, &name, scenario));
                }
            }
        }

        let (seed, cases) = match self.reference {
            Reference::Live { seed, cases, .. } => (seed, cases),
            Reference::Recorder { .. } | Reference::Recording => RECORDED_SEEDED,
        };
        for number in 0..cases {
            runs.extend(Run::list(
                seeded::AREA,
                &format!("{seed}-{number}"),
                Scenario::parse(seeded::generate(seed, number))?,
            ));
        }

        Ok(runs)
    }

    fn selects(&self, run: &Run) -> bool {
        let name = run.to_string();
        let is_named = |pattern: &String| matches(pattern, &name) || matches(&format!("{pattern}/*"), &name);
        let Options { variants, short, .. } = &self.options;

        let has_name = self.names.is_empty() || self.names.iter().any(is_named);
        let has_variant =
            variants.is_empty() || variants.iter().any(|variant| run.variant.to_string().starts_with(variant));
        let is_too_long = *short && run.scenario.long;
        has_name && has_variant && !is_too_long
    }

    fn locate_recording(&self, area: &str) -> PathBuf {
        self.root.join(FILES).join(format!("{area}.txt"))
    }

    /// Reads upstream's recorded results of these runs. Also reads those of each scenario's variant `allow` (a webhook
    /// allows every write), since the files store other variants as changes from it. Results of an earlier form of a
    /// scenario are left out.
    fn load_recording(&self, runs: &[Run]) -> Result<Recording> {
        let mut recording = Recording::default();
        if matches!(self.reference, Reference::Live { .. }) {
            return Ok(recording);
        }

        let mut digests = BTreeMap::new();
        for run in runs {
            digests.insert(run.to_string(), &run.scenario.digest);
            digests.insert(format!("{}/{}/allow", run.area, run.name), &run.scenario.digest);
        }
        for file in list_areas(runs).into_iter().map(|area| self.locate_recording(area)).filter(|file| file.exists()) {
            recording.parse(&read(&file)?, |name| digests.contains_key(name))?;
        }

        recording.0.retain(|name, recorded| recorded.digest == *digests[name]);
        Ok(recording)
    }
}

/// Returns one run of each scenario, chosen by the hashes of the runs' names.
fn take_sample(runs: &[Run]) -> Vec<Run> {
    let scenarios = runs.chunk_by(|left, right| left.area == right.area && left.name == right.name);
    scenarios.filter_map(|variants| variants.iter().min_by_key(|run| hash(&run.to_string()))).cloned().collect()
}

fn list_areas(runs: &[Run]) -> BTreeSet<&str> {
    runs.iter().map(|run| run.area.as_str()).collect()
}
