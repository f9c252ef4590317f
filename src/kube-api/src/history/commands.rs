//! Lists the last commands of a cluster, and finds the writes of one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::ControlFlow;

use quilt_api_types::history::{Action, Command, Commands, CommandsQuery, HistoryQuery, ObjectChange};
use quilt_proto::state::Change;
use quilt_proto::{Key, Revision};
use quilt_raft::View;
use quilt_shares::allowance;
use quilt_values::status::{Reason, Status};

use super::page::{Reader, WORK_MAX, name_user};
use super::point::{above_floor, format_time};
use super::restore::{is_side_effect, namespace_of};
use super::runs::{self, Write};
use crate::access::Authorized;
use crate::access::author::Author;
use crate::http::problem::Problem;
use crate::kubernetes::cluster_request::ClusterRequest;

const COMMANDS_DEFAULT: usize = 20;
/// Of one command in a list.
const CHANGES_MAX: usize = 10;
/// A list is made of so many of the newest writes, and no larger command is undone.
const WRITES_MAX: usize = 50_000;
/// A list has no next page, so large objects must not hide the commands before them. After the work of one page they are no
/// longer compared, and the list ends only after this much.
const LIST_WORK_MAX: usize = 4 * WORK_MAX;

fn describe(id: Revision, change: &Change) -> Command {
    Command {
        id: id.get(),
        time: (change.wall_ms != 0).then(|| format_time(change.wall_ms)),
        user: name_user(change),
        program: Author::parse(&change.user).program.to_owned(),
        ..Command::default()
    }
}

pub(super) fn list(
    request: &ClusterRequest,
    view: &View,
    authorized: &Authorized,
    query: &CommandsQuery,
) -> Result<Commands, Problem> {
    let everything = HistoryQuery::default();
    let mut reader = Reader::new(request, view, authorized, &everything)?;
    let mut list = Commands { caller: Some(request.author(view, &authorized.identity)?), ..Commands::default() };
    if !reader.may_read_objects {
        return Ok(list);
    }

    let cluster = request.cluster.id.as_str();
    let caller = authorized.identity.author();
    let is_wanted = |stored: &str| {
        let author = Author::parse(stored);
        query.automatic || !author.is_automatic() || author.user == caller
    };
    let newest = above_floor(view, cluster, |floor| {
        let mut newest = VecDeque::new();
        runs::visit(view, cluster, floor, is_wanted, |write| {
            if newest.len() == WRITES_MAX {
                newest.pop_front();
            }
            newest.push_back(write);
            ControlFlow::Continue(())
        })?;
        Ok(newest)
    })?;
    let mut by_command = BTreeMap::<Revision, Vec<Write>>::new();
    for write in newest {
        by_command.entry(write.command).or_default().push(write);
    }
    for (id, writes) in by_command.into_iter().rev() {
        if list.commands.len() >= query.limit.unwrap_or(COMMANDS_DEFAULT) || reader.work > LIST_WORK_MAX {
            return Ok(Commands { has_more: true, ..list });
        }
        if query.namespace.as_ref().is_some_and(|wanted| writes.iter().all(|it| namespace_of(&it.key) != wanted)) {
            continue;
        }
        match summarize(&mut reader, id, writes) {
            Ok(command) => list.commands.extend(command),
            // The rest has just left the history.
            Err(_) if id <= view.floor(cluster) && allowance::charge().is_ok() => break,
            Err(problem) => return Err(problem),
        }
    }
    Ok(list)
}

/// `None` if the command has changed nothing that the caller may see.
fn summarize(reader: &mut Reader<'_>, id: Revision, writes: Vec<Write>) -> Result<Option<Command>, Problem> {
    let Some(mut command) = writes.first().map(|first| describe(id, &first.change)) else { return Ok(None) };
    let mut positions = BTreeMap::<Key, usize>::new();
    let work_max = reader.work + WORK_MAX;
    for Write { revision, key, change, .. } in writes {
        if reader.work > work_max || positions.len() == CHANGES_MAX && !positions.contains_key(&key) {
            command.has_more = true;
            break;
        }
        // Of an object that is listed already, only a deletion matters.
        reader.compares_large_objects = reader.work <= WORK_MAX && !positions.contains_key(&key);
        let Some(change) = reader.describe(revision, &change)?.filter(|it| !it.is_backup_request()) else { continue };
        match positions.get(&key) {
            Some(at) if change.action == Action::Delete => command.changes[*at] = change,
            // It was replaced, as a claim is by a switch.
            Some(at) if change.action == Action::Create && command.changes[*at].action == Action::Delete => {
                command.changes[*at] = ObjectChange { action: Action::Update, ..change };
            }
            Some(_) => {}
            None => {
                positions.insert(key, command.changes.len());
                command.changes.push(change);
            }
        }
    }
    Ok((!command.changes.is_empty()).then_some(command))
}

/// All writes of a command.
pub(super) struct Found {
    pub(super) command: Command,
    /// The last revision before it.
    pub(super) before: Revision,
    /// Whether its beginning may have left the history.
    pub(super) is_cut: bool,
    pub(super) writes: BTreeMap<Key, BTreeSet<Revision>>,
}

/// Also for a command of which the caller may read nothing.
pub(super) fn no_such_command(revision: u64) -> Problem {
    let message =
        format!("revision {revision} is no change that you may see in this cluster: choose one from its history");
    Status::new(Reason::NotFound, message).into()
}

/// The command that made the change at `revision`. That of a controller or a node is only one transaction.
pub(super) fn find(view: &View, cluster: &str, revision: u64) -> Result<Found, Problem> {
    if revision == 0 || revision > view.revision().get() {
        return Err(no_such_command(revision));
    }
    if revision <= view.floor(cluster).get() {
        return Err(Problem::expired(format!("revision {revision} has left the history: restore from a backup")));
    }
    let row = view.history(cluster, (revision - 1).into(), 1)?.into_iter().next();
    let (_, asked) = row.filter(|(found, _)| found.get() == revision).ok_or_else(|| no_such_command(revision))?;
    let txn_start = revision.saturating_sub(asked.txn_offset);
    let writes = if Author::parse(&asked.user).is_system() {
        let rows = view.history(cluster, (txn_start - 1).into(), WRITES_MAX)?.into_iter();
        let own = rows.take_while(|(at, _)| at.get() <= asked.txn_end).filter_map(|(revision, change)| {
            let key = Key::from_bytes(change.key.clone()).ok().filter(|key| !is_side_effect(key))?;
            Some(Write { command: txn_start.into(), is_cut: false, revision, key, change })
        });
        own.collect()
    } else {
        above_floor(view, cluster, |floor| {
            let mut writes = Vec::<Write>::new();
            let collect = |write: Write| {
                if writes.first().is_some_and(|first| first.command != write.command) {
                    if write.revision.get() > asked.txn_end {
                        return ControlFlow::Break(());
                    }
                    writes.clear();
                }
                if writes.len() <= WRITES_MAX {
                    writes.push(write);
                }
                ControlFlow::Continue(())
            };
            runs::visit(view, cluster, floor, |author| author == asked.user, collect)?;
            Ok(writes)
        })?
    };
    if writes.len() > WRITES_MAX {
        return Err(Problem::bad_request(format!(
            "the command has more than {WRITES_MAX} writes: restore to a point before it instead"
        )));
    }
    let first = writes.first().filter(|_| writes.iter().any(|write| write.change.txn_end == asked.txn_end));
    let first = first.ok_or_else(|| no_such_command(revision))?;
    let mut found = Found {
        command: describe(first.command, &first.change),
        before: first.revision.get().saturating_sub(first.change.txn_offset + 1).into(),
        is_cut: writes.iter().any(|write| write.is_cut),
        writes: BTreeMap::new(),
    };
    for write in writes {
        found.writes.entry(write.key).or_default().insert(write.revision);
    }
    Ok(found)
}
