//! Lists the latest commands of a cluster, and finds all writes of one command for its undo.
//!
//! A *command* is a group of writes by one user, such as one run of kubectl or Helm. Its id is the revision of its
//! first write. The *floor* is the oldest revision that the history still has.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::ControlFlow;

use quilt_api_types::history::{Action, Command, Commands, CommandsQuery, HistoryQuery, ObjectChange};
use quilt_proto::state::Change;
use quilt_proto::{Key, Revision};
use quilt_raft::{ReadError, View};
use quilt_shares::allowance;
use quilt_values::status::{Reason, Status};

use super::page::{ChangeReader, WORK_MAX, name_user};
use super::point::{above_floor, format_time};
use super::restore::{is_side_effect, namespace_of};
use super::runs::{self, CommandWrite};
use crate::access::Authorized;
use crate::access::author::Author;
use crate::http::problem::Problem;
use crate::kubernetes::cluster_request::ClusterRequest;

const COMMANDS_DEFAULT: usize = 20;
/// The most changes that a list of commands shows for one command.
const CHANGES_MAX: usize = 10;
/// A list of commands is made from at most this many of the newest writes, and a command with more writes cannot be
/// undone.
const WRITES_MAX: usize = 50_000;
/// The limit on the work for one list of commands, counted in parsed bytes.
///
/// The list has no next page, so a few large objects must not use up this limit and hide older commands. To prevent
/// that, the list no longer compares the old and the new version of a large object, to show its changed fields, once
/// the smaller limit `WORK_MAX` is reached.
const LIST_WORK_MAX: usize = 4 * WORK_MAX;

fn describe_command(id: Revision, change: &Change) -> Command {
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
    let mut reader = ChangeReader::new(request, view, authorized, &everything)?;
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

    let mut by_command = BTreeMap::<Revision, Vec<CommandWrite>>::new();
    for write in newest {
        by_command.entry(write.command).or_default().push(write);
    }

    for (id, writes) in by_command.into_iter().rev() {
        if list.commands.len() >= query.limit.unwrap_or(COMMANDS_DEFAULT) || reader.work > LIST_WORK_MAX {
            return Ok(Commands { has_more: true, ..list });
        }
        if let Some(wanted) = &query.namespace
            && writes.iter().all(|write| namespace_of(&write.key) != wanted)
        {
            continue;
        }
        match summarize(&mut reader, id, writes) {
            Ok(Some(command)) => list.commands.push(command),
            Ok(None) => {}

            // This command and all older ones have just been compacted away, so end the list here.
            Err(_) if id <= view.floor(cluster) && allowance::charge().is_ok() => break,
            Err(problem) => return Err(problem),
        }
    }

    Ok(list)
}

/// Describes a command, with one change for each of the first objects that it wrote. Returns `None` if the command has
/// changed nothing that the caller may see.
fn summarize(
    reader: &mut ChangeReader<'_>,
    id: Revision,
    writes: Vec<CommandWrite>,
) -> Result<Option<Command>, Problem> {
    let Some(mut command) = writes.first().map(|first| describe_command(id, &first.change)) else { return Ok(None) };
    let mut positions = BTreeMap::<Key, usize>::new();
    let work_max = reader.work + WORK_MAX;

    for CommandWrite { revision, key, change, .. } in writes {
        let is_list_full = positions.len() == CHANGES_MAX && !positions.contains_key(&key);
        if reader.work > work_max || is_list_full {
            command.has_more = true;
            break;
        }

        // If the object is listed already, only its deletion matters, so its versions need not be compared.
        reader.compares_large_objects = reader.work <= WORK_MAX && !positions.contains_key(&key);
        let Some(change) = reader.describe(revision, &change)?.filter(|it| !it.is_backup_request()) else { continue };

        match positions.get(&key) {
            Some(at) if change.action == Action::Delete => command.changes[*at] = change,
            // The object was replaced, as a PersistentVolumeClaim is when it gets another volume.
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

/// A command with all of its writes.
pub(super) struct FoundCommand {
    pub(super) command: Command,
    /// The last revision before the command.
    pub(super) before: Revision,
    /// Whether the first writes of the command may have been compacted away.
    pub(super) is_cut: bool,
    /// For each object, the revisions at which the command has written it.
    pub(super) writes: BTreeMap<Key, BTreeSet<Revision>>,
}

/// Returns the 404 for an unknown command. A caller who may read nothing of a command gets the same error.
pub(super) fn no_such_command(revision: u64) -> Problem {
    let message =
        format!("revision {revision} is no change that you may see in this cluster: choose one from its history");
    Status::new(Reason::NotFound, message).into()
}

/// Finds the command that made the change at `revision`. For a controller or a node, a command is a single transaction.
pub(super) fn find(view: &View, cluster: &str, revision: u64) -> Result<FoundCommand, Problem> {
    if revision == 0 || revision > view.revision().get() {
        return Err(no_such_command(revision));
    }
    if revision <= view.floor(cluster).get() {
        return Err(Problem::expired(format!("revision {revision} has left the history: restore from a backup")));
    }

    let row = view.history(cluster, (revision - 1).into(), 1)?.into_iter().next();
    let (_, asked) = row.filter(|(found, _)| found.get() == revision).ok_or_else(|| no_such_command(revision))?;
    let writes = if Author::parse(&asked.user).is_system() {
        read_transaction(view, cluster, revision, &asked)?
    } else {
        above_floor(view, cluster, |floor| read_user_command(view, cluster, floor, &asked))?
    };

    if writes.len() > WRITES_MAX {
        return Err(Problem::bad_request(format!(
            "the command has more than {WRITES_MAX} writes: restore to a point before it instead"
        )));
    }

    let has_asked_change = writes.iter().any(|write| write.change.txn_end == asked.txn_end);
    let first = match writes.first() {
        Some(first) if has_asked_change => first,
        _ => return Err(no_such_command(revision)),
    };

    let mut found = FoundCommand {
        command: describe_command(first.command, &first.change),

        before: first.revision.get().saturating_sub(first.change.txn_offset + 1).into(),
        is_cut: writes.iter().any(|write| write.is_cut),
        writes: BTreeMap::new(),
    };

    for write in writes {
        found.writes.entry(write.key).or_default().insert(write.revision);
    }
    Ok(found)
}

/// Returns the writes of the transaction that made the change `asked` at `revision`.
fn read_transaction(view: &View, cluster: &str, revision: u64, asked: &Change) -> Result<Vec<CommandWrite>, ReadError> {
    let txn_start = revision.saturating_sub(asked.txn_offset);
    let rows = view.history(cluster, (txn_start - 1).into(), WRITES_MAX)?.into_iter();

    let writes = rows.take_while(|(at, _)| at.get() <= asked.txn_end).filter_map(|(revision, change)| {
        let key = Key::from_bytes(change.key.clone()).ok().filter(|key| !is_side_effect(key))?;
        Some(CommandWrite { command: txn_start.into(), is_cut: false, revision, key, change })
    });
    Ok(writes.collect())
}

/// Returns the writes of the user's last command that began no later than the change `asked`. It stops collecting at
/// one more than [`WRITES_MAX`], so that the caller can see that there are too many.
fn read_user_command(
    view: &View,
    cluster: &str,
    floor: Revision,
    asked: &Change,
) -> Result<Vec<CommandWrite>, ReadError> {
    let mut writes = Vec::<CommandWrite>::new();
    let collect = |write: CommandWrite| {
        let begins_next_command = writes.first().is_some_and(|first| first.command != write.command);
        if begins_next_command {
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
}
