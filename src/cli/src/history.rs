//! `quiltd history`: shows who changed which objects of a cluster, and when.

use std::path::PathBuf;
use std::time::Duration;

use quilt_api_types::history::{self, Action, FieldChange, HistoryQuery, ObjectChange};
use quilt_host::exit::Failure;
use quilt_host::output::{self, Table};
use serde_json::Value;

use crate::client::kubectl::Kubectl;
use crate::client::{DEFAULT_ADDRESS, block_on, duration};
use crate::format::{Output, resource};
use crate::scope::{Scope, TenantCluster};

/// The most changes that the server puts on a page.
const PAGE_MAX: usize = 1_000;

/// Show who changed what and when, field by field, the newest change first.
///
/// Shows only the kinds that you may list, and no values of Secrets. Events and Leases are shown only if you name them
/// as KIND.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quiltd history\n  quiltd history --namespace shop --since 10m\n  \
                        quiltd history deployment/web --namespace shop\n  quiltd history pods --system --status")]
pub(crate) struct History {
    /// A kind or an object, as for kubectl; by default all.
    #[arg(value_name = "KIND[/NAME]", value_parser = parse_object)]
    object: Option<(String, Option<String>)>,
    /// Only this namespace; by default all.
    #[arg(short, long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    namespace: Option<String>,
    /// Only changes after this point: a duration ago such as 10m, a time such as 2026-01-31T12:00:00Z, or a revision (a
    /// resourceVersion).
    #[arg(long, default_value = "1h", value_name = "POINT")]
    since: String,
    /// Also show changes to the status of objects.
    #[arg(long)]
    status: bool,
    /// Also show what controllers, the scheduler and nodes changed. With KIND/NAME, their changes are always shown.
    #[arg(long)]
    system: bool,
    /// The most changes to show; 0 for all.
    #[arg(long, default_value_t = 200, value_name = "COUNT")]
    limit: usize,
    #[command(flatten)]
    output: Output,
    /// Ask through kubectl, as the user and in the cluster of this kubeconfig. If there is neither a stored login nor a
    /// connection option, the kubeconfig of kubectl is used.
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    #[command(flatten)]
    scope: Scope,
}

impl History {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let (resource, name) = self.object.unzip();
        let query = HistoryQuery {
            created: resource.is_some(),
            resource,
            name: name.flatten(),
            namespace: self.namespace,
            since: Some(self.since),
            status: self.status,
            system: self.system,
            ..HistoryQuery::default()
        };
        let limit = if self.limit == 0 { usize::MAX } else { self.limit };

        let Scope { cluster, connection } = &self.scope;
        let has_options = cluster.is_some() || connection.ca.is_some() || connection.address != [DEFAULT_ADDRESS];
        let kubectl = match self.kubeconfig {
            Some(_) if cluster.is_some() => {
                return Err(Failure::Usage(
                    "--kubeconfig names the cluster: leave out --cluster and QUILTD_CLUSTER".into(),
                )
                .into());
            }
            Some(file) => Some(Kubectl::open(Some(file))?),
            None if has_options => None,
            None => Kubectl::open(None).ok(),
        };

        let history = block_on(async {
            match kubectl {
                Some(kubectl) => read_pages(async |path: &str| kubectl.get(path), query, limit).await,
                None => read(&self.scope.open_any().await?, query, limit).await,
            }
        })?;
        self.output.show(&history, print)
    }
}

/// Reads pages until there are `limit` changes, or no more.
pub(super) async fn read(
    cluster: &TenantCluster,
    query: HistoryQuery,
    limit: usize,
) -> anyhow::Result<history::History> {
    read_pages(async |path: &str| cluster.session.get(&cluster.kubernetes(path)).await, query, limit).await
}

async fn read_pages(
    get: impl AsyncFn(&str) -> anyhow::Result<history::History>,
    mut query: HistoryQuery,
    limit: usize,
) -> anyhow::Result<history::History> {
    let mut changes = Vec::new();
    let mut revision = None;

    loop {
        query.limit = Some(PAGE_MAX.min(limit - changes.len()));
        let mut page = get(&format!("quilt/history?{}", serde_urlencoded::to_string(&query)?)).await?;
        changes.append(&mut page.changes);
        let revision = *revision.get_or_insert(page.revision);
        if page.next.is_none() || changes.len() >= limit {
            return Ok(history::History { changes, revision, ..page });
        }
        query.before = page.next;
    }
}

fn print(history: &history::History) {
    if history.changes.is_empty() {
        output::note("No changes found.");
    } else {
        let rows: Vec<_> = history.changes.iter().map(row).collect();
        let lines = Table::new(&["TIME", "REVISION", "USER", "ACTION", "NAMESPACE", "OBJECT"]).render(&rows);
        let fields = history.changes.iter().map(|change| field_lines(&change.fields));
        for (line, fields) in lines.iter().zip(std::iter::once(Vec::new()).chain(fields)) {
            output::line(line);
            for field in &fields {
                output::line(field);
            }
        }
    }

    if history.next.is_some() {
        output::note("There may be older changes: --limit 0 shows all.");
    } else if let Some(time) = &history.begins_at {
        output::note(&format!("The history begins at {}.", whole_seconds(time)));
    }
}

fn row(change: &ObjectChange) -> Vec<String> {
    let action = match change.action {
        Action::Create => "create",
        Action::Update => "update",
        Action::Delete => "delete",
        Action::Finalize => "finalize",
    };
    vec![
        change.time.as_deref().map_or_else(|| "<unknown>".to_owned(), whole_seconds),
        change.revision.to_string(),
        change.user.clone().unwrap_or_else(|| "<unknown>".to_owned()),
        action.to_owned(),
        change.namespace.clone(),
        format!("{}/{}", resource(&change.api_version, &change.kind), change.name),
    ]
}

/// Drops the fraction of a second from an RFC 3339 time.
pub(super) fn whole_seconds(time: &str) -> String {
    time.split_once('.').map_or_else(|| time.to_owned(), |(seconds, _)| format!("{seconds}Z"))
}

/// An indented line for each field. Values are shown as JSON, which shows where a text begins and ends.
pub(super) fn field_lines(fields: &[FieldChange]) -> Vec<String> {
    let line = |FieldChange { path, from, to }: &FieldChange| match (from, to) {
        (Value::Null, to) => format!("  {path}: {to} added"),
        (from, Value::Null) => format!("  {path}: {from} removed"),
        (from, to) => format!("  {path}: {from} -> {to}"),
    };
    fields.iter().map(|field| output::printable(&line(field)).into_owned()).collect()
}

pub(super) fn parse_object(text: &str) -> Result<(String, Option<String>), &'static str> {
    match text.split('/').collect::<Vec<_>>()[..] {
        [kind] if !kind.is_empty() => Ok((kind.to_owned(), None)),
        [kind, name] if !kind.is_empty() && !name.is_empty() => Ok((kind.to_owned(), Some(name.to_owned()))),
        _ => Err("expected KIND or KIND/NAME, such as deployment/web"),
    }
}

/// Parses `--history-window`, the time for which earlier versions of objects are kept.
pub(super) fn parse_window(text: &str) -> Result<Duration, String> {
    let allowed = quilt_raft::HISTORY_WINDOW_MIN..=Duration::from_hours(24);
    Some(duration(text)?).filter(|window| allowed.contains(window)).ok_or_else(|| "expected 75s to 24h".into())
}
