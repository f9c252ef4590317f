//! Cuts the power of real replicas on a real file system, after each *step* that makes something durable or destroys
//! something.
//!
//! A [`Scenario`] first runs to its end, which records the steps of one host. It then runs again for each step. The
//! host is held right after that step, and loses power, alone or together with all others. [`judge`] checks the rest.
//! The gate tries a sample of the steps, and the long forms try all.
#![expect(clippy::print_stderr, reason = "whoever runs a long form wants to see each cut")]

mod disk;
mod judge;
mod scenario;
mod site;
mod trace;

use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, Result, ensure};

use self::disk::{Journal, with_own_mounts};
use self::judge::judge;
use self::scenario::{SNAPSHOT, Scenario, TABLE_DELETION};
use self::site::Site;
use self::trace::{SkippedSyncs, Step};

/// Which hosts lose power.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reach {
    One,
    All,
}

/// A scenario that is ready to run, with the steps of a whole run.
struct Campaign {
    scenario: Scenario,
    site: Site,
    steps: Vec<Step>,
}

impl Campaign {
    async fn prepare(scenario: Scenario) -> Result<Self> {
        let mut site = Site::create(scenario.hosts())?;
        scenario.prepare(&mut site).await.with_context(|| format!("see {}", site.dir.display()))?;
        site.save()?;

        let mut campaign = Self { scenario, site, steps: Vec::new() };
        campaign.steps = campaign.cut(None, Reach::All, None).await?;
        Ok(campaign)
    }

    /// Runs the scenario up to `step`, cuts the power, and judges. Without that step, the cut comes at the end. Returns
    /// the steps before the cut.
    async fn cut(&mut self, step: Option<&Step>, reach: Reach, bug: Option<SkippedSyncs>) -> Result<Vec<Step>> {
        let place = step.map_or_else(|| "the end".to_owned(), Step::to_string);
        let name = format!("{:?}, power cut of {reach:?} after {place}", self.scenario);

        let tried = self.try_cut(step, reach, bug, &name).await;
        tried.with_context(|| format!("{name}; see {}", self.site.dir.display()))
    }

    async fn try_cut(
        &mut self,
        step: Option<&Step>,
        reach: Reach,
        bug: Option<SkippedSyncs>,
        name: &str,
    ) -> Result<Vec<Step>> {
        let site = &mut self.site;
        let tracer = Arc::clone(&site.tracer);
        site.reset().await?;
        tracer.reset(step.cloned(), bug);

        tokio::select! {
            acted = Box::pin(self.scenario.act(site)) => acted?,
            () = tracer.wait_for_target() => {}
        }
        let hosts = if reach == Reach::All { site.all() } else { vec![site.traced] };
        site.cut_power(&hosts, step.map_or(Journal::Dropped, Step::journal)).await?;
        let steps = tracer.steps();
        tracer.reset(None, None);

        let powered = Instant::now();
        Box::pin(judge(self.scenario, site)).await?;
        let missed = if step.is_some_and(|step| !steps.contains(step)) { " without that one" } else { "" };
        eprintln!("{name}: {} steps{missed}, served and checked after {:.1?}", steps.len(), powered.elapsed());
        Ok(steps)
    }

    fn find(&self, pattern: &str) -> Result<Step> {
        self.steps.iter().find(|step| step.matches(pattern)).cloned().with_context(|| format!("no step '{pattern}'"))
    }
}

/// Cuts at the end, and after the first step that matches `pattern`.
async fn cut_at_one_step(scenario: Scenario, pattern: &str, reach: Reach) -> Result<()> {
    let mut campaign = Campaign::prepare(scenario).await?;
    let step = campaign.find(pattern)?;

    let steps = campaign.cut(Some(&step), reach, None).await?;
    ensure!(steps.contains(&step), "the second run had no {step}");
    campaign.site.remove().await
}

async fn cut_at_every_step(scenario: Scenario) -> Result<()> {
    let mut campaign = Campaign::prepare(scenario).await?;
    let reaches = if scenario.hosts() == 1 { &[Reach::All][..] } else { &[Reach::All, Reach::One] };

    // Repetitions of a step come last, because they find least.
    let mut steps = campaign.steps.clone();
    steps.sort_by_key(|step| step.repetition);

    let cuts = steps.len() * reaches.len();
    let mut hits = 0;
    for reach in reaches {
        for step in &steps {
            hits += usize::from(campaign.cut(Some(step), *reach, None).await?.contains(step));
        }
    }

    // Runs differ in how often the log is synced, and in which thread deletes a file.
    eprintln!("{scenario:?}: {hits} of {cuts} cuts came right after their step, the others at the end");
    ensure!(hits * 3 >= cuts * 2, "most runs did not repeat the steps of the first");
    campaign.site.remove().await
}

/// Declares the long form of each scenario, and its sample for the gate.
macro_rules! scenarios {
    ($($name:ident: $scenario:ident $(, $reach:ident after $pattern:expr)?;)*) => {$(
        mod $name {
            $(
                #[test]
                #[ignore = "needs root, mkfs.ext4"]
                fn one_step() -> anyhow::Result<()> {
                    use super::{Reach, Scenario};
                    super::with_own_mounts(super::cut_at_one_step(Scenario::$scenario, $pattern, Reach::$reach))
                }
            )?

            #[test]
            #[ignore = "takes up to an hour; needs root, mkfs.ext4"]
            fn every_step_in_the_long_form() -> anyhow::Result<()> {
                super::with_own_mounts(super::cut_at_every_step(super::Scenario::$scenario))
            }
        }
    )*};
}

scenarios! {
    first_start: FirstStart, All after "rename data/log*/CURRENT by *";
    first_start_of_three: FirstStartOfThree;
    join: Join, One after "rename data/log*/CURRENT by *";
    flush: Flush;
    compaction: Compaction, All after "delete data/state/#/#.sst by *";
    purge: Purge;
    purge_of_three: PurgeOfThree;
    installation: Installation, One after "rename data/state/CURRENT by *";
    truncation: Truncation;
    repair_of_state: RepairOfState;
    repair_of_log: RepairOfLog, One after "rename data/damaged-log by *";
    restore: Restore, All after "rename data/restoring/bootstrap.json by *";
    restore_in_place: RestoreInPlace, All after "rename data/before-#/state by *";
    backup: Backup, All after "sync data/backups/unverified.new by *";
    new_level: NewLevel;
}

/// The deletion of purged tables survives a power cut, and fails the judge once the sync before it is skipped.
#[test]
#[ignore = "needs root, mkfs.ext4"]
fn a_purge_without_its_sync_is_caught() -> Result<()> {
    with_own_mounts(async {
        let mut campaign = Campaign::prepare(Scenario::Purge).await?;
        let step = campaign.find(TABLE_DELETION)?;
        campaign.cut(Some(&step), Reach::All, None).await?;

        let bug = SkippedSyncs { after: SNAPSHOT, skipped: "data/log/#.log by *" };
        let caught = campaign.cut(Some(&step), Reach::All, Some(bug)).await.err().context("the bug has survived")?;
        // The replica has started, and has all writes, because a start finishes the purge.
        ensure!(format!("{caught:#}").contains("interrupted purge"), "{caught:#}");
        campaign.site.remove().await
    })
}
