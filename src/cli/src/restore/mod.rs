//! `quiltd restore`: takes back the last command, goes back to an earlier point, restores one cluster from a backup, or
//! clones a cluster. This file has the command line and the restore within an existing cluster.
//!
//! A *command* in the cluster's history is all the writes of one run of a program, such as kubectl or Helm. To *clone*
//! a cluster is to copy its objects into a new cluster.

mod apply;
mod clone;
mod export;
mod last_change;
mod leftovers;
mod plan;
mod source;

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use quilt_api_types::restore::RestoreRequest;

pub(crate) use self::apply::{Applier, Subject};
pub(crate) use self::export::Export;
pub(crate) use self::last_change::describe_change;
use quilt_host::exit::{self, Failure, Hinted};
use quilt_host::output;

use crate::client::{block_on, duration};
use crate::confirm::Confirm;
use crate::format::Output;
use crate::history::parse_object;
use crate::scope::{Scope, is_missing};

/// The extra time that the server may need to read the objects of a large cluster, or to run admission control on them.
const SERVER_TIME: Duration = Duration::from_secs(300);

/// Restore the objects of one cluster to an earlier point or from a backup, or clone the cluster, while the control
/// plane serves.
///
/// Shows the plan and asks for confirmation. The objects are written with your permissions, all or none. The plan says
/// which PersistentVolumeClaims get their data back. To take back a command (one run of kubectl, Helm or another
/// program), see quiltd undo; for a whole control plane, quiltd backup restore.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quiltd restore --namespace shop\n  \
                        quiltd restore deployment/web --namespace shop --at 10m\n  \
                        quiltd restore --cluster prod --from backup.quilt --prune --dry-run\n  \
                        quiltd restore --cluster prod --into staging")]
pub(crate) struct Restore {
    /// A kind or an object, as for kubectl; by default all.
    #[arg(value_name = "KIND[/NAME]", value_parser = parse_object)]
    object: Option<(String, Option<String>)>,
    /// Restore only this namespace; by default all, or 'default' for a named object. Undoing the last command in the
    /// namespace also undoes that command's changes to cluster-wide objects.
    #[arg(short, long, value_parser = NonEmptyStringValueParser::new())]
    namespace: Option<String>,
    /// The point to restore: a duration ago such as 10m, a time such as 2026-01-31T12:00:00Z, or a revision. Without
    /// --at or --from, the last command that changed the object or namespace is undone; with --into, the present state
    /// is copied.
    #[arg(long, value_parser = NonEmptyStringValueParser::new(), value_name = "POINT")]
    at: Option<String>,
    /// Restore from a file of quiltd cluster export (- for standard input), or from a backup: a file, or a name from
    /// quiltd backup list. A backup needs the admin key.
    #[arg(long, conflicts_with = "at", value_name = "SOURCE")]
    from: Option<PathBuf>,
    /// File with the root key that decrypts a backup file; by default the key is read from the control plane, and not
    /// stored.
    #[arg(long, requires = "from", conflicts_with = "at", value_name = "FILE")]
    root_key: Option<PathBuf>,
    /// Create a cluster with this name for the objects, and leave --cluster as it is.
    #[arg(long, value_parser = NonEmptyStringValueParser::new(), value_name = "NAME")]
    into: Option<String>,
    /// With the admin key: name or ID of the tenant that gets the new cluster; by default the tenant of the source
    /// cluster.
    #[arg(long, requires = "into", conflicts_with = "prune")]
    tenant: Option<String>,
    /// Delete the new cluster after this time, such as 2h.
    #[arg(long, requires = "into", conflicts_with = "prune", value_parser = duration, value_name = "DURATION")]
    ttl: Option<Duration>,
    /// Fill the PersistentVolumeClaims of the new cluster from the newest backups of the original claims (with --at,
    /// the newest at that point). Needs the role owner.
    #[arg(long, requires = "into", conflicts_with = "prune")]
    with_data: bool,
    /// Also delete the selected objects that do not exist in the state being restored.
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
        let namespace = self.namespace.clone();
        let name = name.flatten();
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
        let applier = self.build_applier();

        if let Some(from) = &self.from {
            source::add_objects(&mut request, self.read_source(from, Some(&target)).await?)?;
        } else if undoes_last_change {
            let change = last_change::find(&cluster, &request).await?;
            self.say(&format!("undo: {}", last_change::describe(&change)));

            // A command is taken back as a whole, unless a kind or an object is named.
            let namespace = if request.resource.is_some() { request.namespace.clone() } else { None };
            let undo = RestoreRequest { undo: Some(change.revision), namespace, ..request.clone() };
            // With `--namespace`, a command that has also written in another namespace is refused.
            if let Some(own) = &self.namespace
                && let Ok(planned) = plan::send(&cluster, &RestoreRequest { dry_run: true, ..undo.clone() }).await
                && let Some(other) = planned.changes.iter().find(|it| !["", own].contains(&&*it.namespace))
            {
                let id = planned.command.as_ref().map_or(change.revision, |command| command.id);
                return Err(Failure::Refused(format!("that command also wrote in namespace '{}'", other.namespace)))
                    .hint(format!("to take back all of it: quiltd undo {id}; for only this namespace, add --at"));
            }
            return applier.apply(&cluster, &target.name, undo).await;
        }

        applier.apply(&cluster, &target.name, request).await
    }

    const fn build_applier(&self) -> Applier<'_> {
        Applier { dry_run: self.dry_run, confirm: self.confirm, output: &self.output, subject: Subject::LastCommand }
    }

    fn say(&self, line: &str) {
        self.build_applier().say(line);
    }
}

fn count_objects(count: usize) -> String {
    output::counted(count as u64, "object", "objects")
}
