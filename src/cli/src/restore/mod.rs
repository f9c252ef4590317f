//! `quiltd restore`: undo, one cluster from a backup, and clones.

mod clone;
mod export;
mod last_change;
mod plan;
mod source;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::ensure;
use clap::builder::NonEmptyStringValueParser;
use quilt_api_types::restore::{self, RestoreRequest};

pub(crate) use self::export::Export;
use quilt_host::exit::{self, Failure, Hinted};
use quilt_host::output;

use crate::client::{block_on, duration};
use crate::confirm::Confirm;
use crate::format::Output;
use crate::history::parse_object;
use crate::scope::{Scope, TenantCluster, is_missing};

/// What the server may need to read or admit the objects of a large cluster.
const SERVER_TIME: Duration = Duration::from_secs(300);

/// Undo changes, restore one cluster from a backup, or clone it, while the control plane serves.
///
/// It shows its plan and asks for confirmation. The objects are written with your rights, all or none. The contents of
/// volumes do not come back. For a whole control plane, see quiltd operator snapshot restore.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quiltd restore --namespace shop\n  \
                        quiltd restore deployment/web --namespace shop --at 10m\n  \
                        quiltd restore --cluster prod --from backup.quilt --prune --dry-run\n  \
                        quiltd restore --cluster prod --into staging")]
pub(crate) struct Restore {
    /// A kind or an object, as for kubectl; by default all.
    #[arg(value_name = "KIND[/NAME]", value_parser = parse_object)]
    object: Option<(String, Option<String>)>,
    /// Only this namespace; by default all, or for an object the namespace default.
    #[arg(short, long, value_parser = NonEmptyStringValueParser::new())]
    namespace: Option<String>,
    /// The state at a duration ago such as 10m, a time such as 2026-01-31T12:00:00Z, or a revision. By default that before
    /// the last change of the object or namespace by a user; with --into, the present one.
    #[arg(long, value_parser = NonEmptyStringValueParser::new(), value_name = "POINT")]
    at: Option<String>,
    /// The state in a file of quiltd cluster export (- for standard input), or with the admin key in a backup: a file, or
    /// a name from quiltd operator snapshot list.
    #[arg(long, conflicts_with = "at", value_name = "SOURCE")]
    from: Option<PathBuf>,
    /// File with the root key of a backup file; by default the key is read from the control plane, and not stored.
    #[arg(long, requires = "from", conflicts_with = "at", value_name = "FILE")]
    root_key: Option<PathBuf>,
    /// Create a cluster with this name for the objects, and leave --cluster as it is.
    #[arg(long, value_parser = NonEmptyStringValueParser::new(), value_name = "NAME")]
    into: Option<String>,
    /// With the admin key: name or ID of the tenant that gets the new cluster; by default that of the source.
    #[arg(long, requires = "into", conflicts_with = "prune")]
    tenant: Option<String>,
    /// Delete the new cluster after this time, such as 2h.
    #[arg(long, requires = "into", conflicts_with = "prune", value_parser = duration, value_name = "DURATION")]
    ttl: Option<Duration>,
    /// Also delete the selected objects that the source does not have.
    #[arg(long, conflicts_with = "into")]
    prune: bool,
    /// Print the plan, and change nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    scope: Scope,
}

impl Restore {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        match &self.into {
            Some(name) => block_on(Box::pin(self.clone_cluster(name))),
            None => block_on(Box::pin(self.restore_in_place())),
        }
    }

    fn build_request(&self) -> RestoreRequest {
        let (resource, name) = self.object.clone().unzip();
        let (namespace, name) = (self.namespace.clone(), name.flatten());
        RestoreRequest { resource, namespace, name, prune: self.prune, ..RestoreRequest::default() }
    }

    async fn restore_in_place(&self) -> anyhow::Result<()> {
        let mut request = RestoreRequest { at: self.at.clone(), ..self.build_request() };
        let undoes_last_change = self.at.is_none() && self.from.is_none();
        if undoes_last_change && request.name.is_none() && request.namespace.is_none() {
            return Err(Failure::Usage("--at, --from or --into is required".into()))
                .hint("to undo the last change of something, name it: KIND/NAME or --namespace NAME");
        }
        let (target, cluster) = match self.scope.find_any().await {
            Err(error) if is_missing(&error) && self.from.is_some() => {
                return Err(Failure::NotFound(exit::first_line(&error))).hint("to create it, add --into NAME");
            }
            found => found?,
        };
        if let Some(from) = &self.from {
            source::add_objects(&mut request, self.read_source(from, Some(&target)).await?)?;
        } else if undoes_last_change {
            let change = last_change::find(&cluster, &request).await?;
            self.say(&format!("undo: {}", last_change::describe(&change)));
            request.at = Some(change.undo_revision.to_string());
        }
        self.plan_and_execute(&cluster.with_extra_time(SERVER_TIME)?, &target.name, request).await
    }

    async fn plan_and_execute(
        &self,
        cluster: &TenantCluster,
        name: &str,
        mut request: RestoreRequest,
    ) -> anyhow::Result<()> {
        request.dry_run = true;
        let planned = plan::send(cluster, &request).await?;
        plan::describe(&planned, self.output.detail()).iter().for_each(|line| self.say(line));
        if self.dry_run || planned.counts.written() == 0 || !planned.errors.is_empty() {
            let shown = self.output.show(&planned, |_| {});
            ensure!(planned.errors.is_empty(), "nothing was changed, because:\n  {}", planned.errors.join("\n  "));
            self.say("nothing was changed");
            return shown;
        }
        self.confirm.ask(&format!("change {} in cluster '{name}'?", count_objects(planned.counts.written())))?;
        (request.dry_run, request.plan) = (false, Some(planned.id.clone()));
        match plan::execute(cluster, &request).await {
            Err(error) if exit::is_temporary(&error) => {
                let at = planned.source_revision.map(|at| format!(" with --at {at}")).unwrap_or_default();
                let hint = format!("it takes effect completely or not at all, and is safe to repeat{at}");
                Err(exit::reworded(error, |text| format!("{text}\nhint: {hint}")))
            }
            done => self.report(planned, done?),
        }
    }

    fn report(&self, planned: restore::Restore, mut done: restore::Restore) -> anyhow::Result<()> {
        if done.changes.is_empty() {
            done.changes = planned.changes;
        }
        for note in done.notes.iter().filter(|note| !planned.notes.contains(note)) {
            output::note(&format!("warning: {note}"));
        }
        let count = count_objects(done.counts.written());
        self.say(&format!("restored {count}; the state before is revision {}", done.undo_revision));
        self.output.show(&done, |_| {})?;
        let missed = done.counts.skip.saturating_sub(planned.counts.skip);
        ensure!(missed == 0, "{} of the plan could not be restored: see the warnings", count_objects(missed));
        Ok(())
    }

    /// Prints a line for people: to standard error if a program reads the output.
    fn say(&self, line: &str) {
        if self.output.detail().is_some() { output::line(&output::printable(line)) } else { output::note(line) }
    }
}

fn count_objects(count: usize) -> String {
    output::counted(count as u64, "object", "objects")
}
