//! `quiltd undo`: lists the last commands of a cluster, and takes one back. A *command* is all the writes of one run of
//! a program, such as kubectl or Helm.

use clap::builder::NonEmptyStringValueParser;
use quilt_api_types::history::{Command, Commands, CommandsQuery};
use quilt_api_types::restore::RestoreRequest;
use quilt_host::exit::{Failure, Hinted};
use quilt_host::output::{self, Table};

use crate::client::block_on;
use crate::confirm::Confirm;
use crate::format::{Detail, Output};
use crate::history::whole_seconds;
use crate::restore::{Applier, Subject, describe_change};
use crate::scope::{Scope, TenantCluster};

/// How many changes of one command are shown without `-o wide`.
const CHANGES_MAX: usize = 3;
/// The user names of the admin key and of the built-in tenant's key, which a new control plane gives to its operator.
/// They count as one person, since quiltd chooses between the keys by itself.
const FIRST_KEYS: [&str; 2] = ["quilt:admin", "quilt:tenant:default"];

/// List the last commands that changed a cluster, or take one back.
///
/// A command is one run of kubectl, Helm or another program. Undoing a command deletes what the command created, and
/// puts back what it changed or deleted. What others have changed since stays; if they changed a field that the command
/// changed too, the undo names that field and changes nothing.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quiltd undo\n  quiltd undo 4711\n  quiltd undo last --namespace shop --dry-run")]
pub(crate) struct Undo {
    /// The command to take back: its ID, the revision of any of its changes, or last. Without this argument, the
    /// commands are listed.
    #[arg(value_name = "COMMAND", value_parser = Choice::parse)]
    command: Option<Choice>,
    /// Consider only commands that wrote in this namespace, for the list and for undoing the last one.
    #[arg(short, long, value_parser = NonEmptyStringValueParser::new())]
    namespace: Option<String>,
    /// Include the commands of programs that use a service account, such as operators.
    #[arg(long)]
    automatic: bool,
    /// Maximum number of commands to list.
    #[arg(long, default_value_t = 20, conflicts_with = "command", value_name = "COUNT",
          value_parser = clap::value_parser!(u16).range(1..=1_000))]
    limit: u16,
    /// Go on in spite of conflicts: overwrite the changes that others have since made to the same fields.
    #[arg(long, requires = "command")]
    force: bool,
    /// Print the plan, and change nothing.
    #[arg(long, requires = "command")]
    dry_run: bool,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    scope: Scope,
}

#[derive(Clone, Copy, Debug)]
enum Choice {
    Last,
    Revision(u64),
}

impl Choice {
    fn parse(text: &str) -> Result<Self, &'static str> {
        if text == "last" {
            return Ok(Self::Last);
        }
        text.parse().map(Self::Revision).map_err(|_| "expected last, or an ID from quiltd undo")
    }
}

impl Undo {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        block_on(Box::pin(self.list_or_undo()))
    }

    async fn list_or_undo(&self) -> anyhow::Result<()> {
        match self.command {
            None if self.confirm.is_given() => {
                return Err(Failure::Usage("--yes needs a command to take back".into()))
                    .hint("name it by its ID from quiltd undo, or as last");
            }
            Some(Choice::Revision(_)) if self.namespace.is_some() || self.automatic => {
                return Err(Failure::Usage("--namespace and --automatic cannot be used with an ID".into()))
                    .hint("a command is taken back in all namespaces; for one object, use quiltd restore KIND/NAME");
            }
            _ => {}
        }

        let (target, cluster) = self.scope.find_any().await?;
        let (revision, subject) = match self.command {
            None => return self.output.show(&self.list(&cluster, self.limit).await?, |list| self.print(list)),
            Some(Choice::Revision(revision)) => (revision, Subject::NamedCommand),
            Some(Choice::Last) => (self.find_last(&cluster).await?, Subject::LastCommand),
        };

        let applier = Applier { dry_run: self.dry_run, confirm: self.confirm, output: &self.output, subject };
        let request = RestoreRequest { undo: Some(revision), force: self.force, ..RestoreRequest::default() };
        applier.apply(&cluster, &target.name, request).await
    }

    /// Returns the ID of the last command. If another user has run it, warns, or with `--yes` refuses, since the caller
    /// may not know of that command.
    async fn find_last(&self, cluster: &TenantCluster) -> anyhow::Result<u64> {
        let Commands { mut commands, caller, .. } = self.list(cluster, 1).await?;
        let last = commands.pop().ok_or_else(|| Failure::NotFound("the history has no command to undo".into()));
        let last =
            last.hint("check --namespace and --automatic; for older changes, use quiltd restore --from BACKUP")?;

        if let (Some(user), None) = (&last.user, &caller) {
            let message = format!("the last command is of {user}; this replica is too old to tell whether that is you");
            output::note(&format!("warning: {}", output::printable(&message)));
        }
        let Some((user, caller)) =
            last.user.as_ref().zip(caller).filter(|(user, caller)| !is_same_person(user, caller))
        else {
            return Ok(last.id);
        };

        let changes = summarize_changes(&last, CHANGES_MAX);
        let message =
            output::printable(&format!("the last command is of {user}, and you are {caller}: {changes}")).to_string();
        if self.confirm.is_given() && !self.dry_run {
            return Err(Failure::Refused(format!("{message}; nothing was changed")))
                .hint(format!("to take that one back: quiltd undo {}; to find your own: quiltd undo", last.id));
        }
        output::note(&format!("warning: {message}"));
        Ok(last.id)
    }

    async fn list(&self, cluster: &TenantCluster, limit: u16) -> anyhow::Result<Commands> {
        let namespace = self.namespace.clone();
        let automatic = self.automatic;
        let query = serde_urlencoded::to_string(CommandsQuery { namespace, limit: Some(limit.into()), automatic })?;
        cluster.session.get(&cluster.kubernetes(&format!("quilt/commands?{query}"))).await
    }

    fn print(&self, list: &Commands) {
        if list.commands.is_empty() {
            return output::note("No commands found.");
        }

        let most = if self.output.detail() == Some(Detail::Wide) { usize::MAX } else { CHANGES_MAX };
        let rows: Vec<_> = list.commands.iter().map(|command| row(command, most)).collect();
        Table::new(&["ID", "TIME", "USER", "PROGRAM", "CHANGES"]).render(&rows).iter().for_each(|it| output::line(it));
        output::note("To see the plan for one and take it back: quiltd undo ID");
    }
}

fn is_same_person(user: &str, caller: &str) -> bool {
    user == caller || FIRST_KEYS.contains(&user) && FIRST_KEYS.contains(&caller)
}

fn summarize_changes(command: &Command, most: usize) -> String {
    let mut changes = Vec::from_iter(command.changes.iter().take(most).map(describe_change));
    if command.has_more || command.changes.len() > most {
        changes.push("…".to_owned());
    }
    changes.join(", ")
}

fn row(command: &Command, most: usize) -> Vec<String> {
    vec![
        command.id.to_string(),
        command.time.as_deref().map(whole_seconds).unwrap_or_default(),
        command.user.clone().unwrap_or_default(),
        command.program.clone(),
        summarize_changes(command, most),
    ]
}
