//! A model-based test of the recovery of volumes. It runs the commands with which users get data back, mixed with
//! faults in any order, and checks three promises:
//!
//! - Data is removed only if a user has deleted it, has not undone that, and the retention time is over.
//! - A command that exits with 0 has done what it says.
//! - A restore that fails leaves the application running on its data.
//!
//! The [`ledger`] records which data has to be where. Each of the [`steps`] acts on the [`world`], which is the real
//! cluster, and notes in the ledger what it expects. The [`checks`] then compare the two.

mod checks;
mod ledger;
mod node;
mod rows;
mod steps;
mod world;

use std::collections::BTreeSet;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use quilt_test_support::Rng;

use self::ledger::{App, Ledger};
use self::world::World;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    /// Creates the namespace and the StatefulSet of an application that has none.
    Deploy,
    /// Adds a *row*, which is a numbered file, to the application's data.
    Write,
    /// Deletes the claim and its Pod, so that the StatefulSet makes an empty claim.
    DeleteClaim,
    DeleteNamespace,
    /// Runs `quiltd undo` for the last command that has deleted or replaced the application's data.
    Undo,
    TakeBackup,
    RestoreBackup,
    RestoreKeptVolume,
    /// The user presses Ctrl-C while a restore of a backup fills the new volume.
    InterruptRestore,
    /// The agent is killed and started again while it fills the new volume of a restore.
    CrashDuringRestore,
    SaveControlPlane,
    /// Deletes the application's namespace, and backs up the control plane while that deletion is under way.
    SaveDuringDeletion,
    RestoreControlPlane,
    DeleteFileInBucket,
    TruncateFileInBucket,
    /// A file in the S3 bucket with the backups is corrupted without a change of its size or time, and the user
    /// verifies the backups.
    DecayFileInBucket,
    /// Fills the disk until it has no room for a restore, but still enough to retain the data of deleted claims.
    NarrowDisk,
    FillDisk,
    FreeDisks,
    /// Moves the clock past the time for which deleted data is kept.
    PassWindow,
    /// Gives the application an *orphan*: a directory with data that no claim uses and that is not due for deletion.
    AdoptOrphan,
    RemoveOrphan,
}

/// A story is a fixed sequence of steps that leads to a situation which random steps would rarely reach. Together the
/// stories contain every step.
const STORIES: [&[Step]; 6] = {
    use Step::*;
    [
        &[Write, DeleteNamespace, SaveControlPlane, Undo, Write, PassWindow, RestoreControlPlane, AdoptOrphan],
        &[Write, SaveControlPlane, DeleteClaim, Write, RestoreControlPlane, RemoveOrphan],
        &[Write, SaveDuringDeletion, Deploy, Write, RestoreKeptVolume, Undo, PassWindow, Undo],
        &[
            Write,
            TakeBackup,
            DeleteFileInBucket,
            RestoreBackup,
            TruncateFileInBucket,
            TakeBackup,
            Write,
            RestoreBackup,
            Undo,
        ],
        &[Write, TakeBackup, Write, InterruptRestore, CrashDuringRestore, DecayFileInBucket],
        &[Write, TakeBackup, DeleteClaim, NarrowDisk, RestoreBackup, Undo, FillDisk, RestoreBackup, FreeDisks],
    ]
};

/// A notable situation that a run has reached. `run_stories` must reach all of them, which proves that it exercises the
/// recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Situation {
    /// The backup from which the control plane was restored has a pending deletion of data. That deletion was undone
    /// after the backup, and its retention time is over.
    UndoneDeletionReturns,
    RestoreMeetsDamage,
    RestoreLacksRoom,
    BackupAfterDamageIsRestored,
    DataExpires,
}

const SITUATIONS: [Situation; 5] = [
    Situation::UndoneDeletionReturns,
    Situation::RestoreMeetsDamage,
    Situation::RestoreLacksRoom,
    Situation::BackupAfterDamageIsRestored,
    Situation::DataExpires,
];

struct Model {
    world: World,
    ledger: Ledger,
    rng: Rng,
    steps_taken: BTreeSet<Step>,
    situations: BTreeSet<Situation>,
}

impl Model {
    async fn start(seed: u64) -> Result<Self> {
        Ok(Self {
            world: World::start().await?,
            ledger: Ledger::default(),
            rng: Rng::new(seed),
            steps_taken: BTreeSet::new(),
            situations: BTreeSet::new(),
        })
    }

    /// Takes a step if it is possible, and then compares the world with the ledger.
    #[expect(clippy::print_stdout, reason = "whoever reads a failed test needs its steps")]
    async fn advance(&mut self, app: App, step: Step) -> Result<()> {
        let start = Instant::now();
        let checked = async {
            if self.take_step(app, step).await?.is_some() {
                self.check().await?;
                self.steps_taken.insert(step);
                println!("{step:?} of {app} in {:.1?}: {:?}", start.elapsed(), self.ledger.bindings);
            }
            anyhow::Ok(())
        };
        Box::pin(checked).await.with_context(|| format!("{step:?} of {app}, with {:?}", self.ledger))
    }
}

/// Runs each story once, in a random order.
async fn run_stories(seed: u64) -> Result<()> {
    let mut model = Model::start(seed).await?;

    let mut stories = STORIES.to_vec();
    while !stories.is_empty() {
        let story = stories.swap_remove(model.rng.index(stories.len()));
        for step in [Step::Deploy].iter().chain(story) {
            model.advance(App::ALL[0], *step).await?;
        }
    }

    let missed: Vec<_> = STORIES.concat().into_iter().filter(|step| !model.steps_taken.contains(step)).collect();
    ensure!(missed.is_empty(), "the seed does not reach {missed:?}");
    ensure!(model.situations == SITUATIONS.into(), "the seed reaches only {:?}", model.situations);

    model.world.finish();
    Ok(())
}

/// Lets each application follow random stories, with a random step in place of every third step on average.
async fn mix_stories(seed: u64, count: usize) -> Result<()> {
    let mut model = Model::start(seed).await?;
    let steps = Vec::from_iter(BTreeSet::from_iter(STORIES.concat()));

    let mut remaining_steps = App::ALL.map(|_| Vec::new());
    for _ in 0..count {
        let index = model.rng.index(App::ALL.len());
        let story = &mut remaining_steps[index];
        if story.is_empty() {
            story.extend(model.rng.one(&STORIES).iter().rev());
            story.push(Step::Deploy);
        }

        let next = if model.rng.percent(33) { None } else { story.pop() };
        let step = next.unwrap_or_else(|| *model.rng.one(&steps));
        model.advance(App::ALL[index], step).await?;
    }

    model.world.finish();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, nodes"]
async fn only_deleted_data_goes() -> Result<()> {
    run_stories(1).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes; needs root, nodes"]
async fn only_deleted_data_goes_in_the_long_form() -> Result<()> {
    for seed in 2..6 {
        mix_stories(seed, 150).await.with_context(|| format!("seed {seed}"))?;
    }
    Ok(())
}
