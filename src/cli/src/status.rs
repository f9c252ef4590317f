//! `quiltd status`: the health of the control plane in one sentence, then a table of its replicas.
//!
//! The *feature level* is the version of the Raft commands and storage formats in use. It rises once all replicas
//! support a higher one.

use std::time::{Duration, Instant};

use quilt_api_types::Verbatim;
use quilt_api_types::nodes::NodeProblem;
use quilt_api_types::restart::{Roll, Stop};
use quilt_api_types::status::{self, FeatureLevels, Inactive, Member, Scanned};
use quilt_host::exit::{self, Failure, hinted};
use quilt_host::output;
use quilt_host::restart::plan;
use quilt_host::tls::reported::reported;
use quilt_host::tls::validity::{self, Validity};
use quilt_values::{condition, field};
use serde_json::Value;

use crate::client::{Connection, LEADER_STATUS, duration};
use crate::format::Output;
use crate::listing::cell;

/// Pause between two requests of `--wait` and `--watch`.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// `--wait` does not wait for a joining replica that has been silent for this long.
const JOINING_SILENT_MS: u64 = 5_000;
/// The nodes of the built-in cluster. The replica answers from its own state.
const NODES: &str = "/api/v1/nodes?resourceVersion=0";
const NODES_TIMEOUT: Duration = Duration::from_secs(2);
/// The most nodes that the line about their problems names.
const NAMED_NODES_MAX: usize = 3;

/// Show the health of the control plane, its leader, and the progress of each replica.
///
/// The status comes from the leader. Without a leader, the status comes from the replica that answers, which knows less
/// about the others, and the exit code is 4.
///
/// A last line names the nodes of the built-in cluster 'default' that are ready but have a problem, such as peers that
/// they cannot reach. quiltd node list shows all nodes of a cluster.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd status --ca ca.crt --token-file admin.key\n  quiltd status -o json --ca ca.crt --token-file admin.key\n  quiltd status -o jsonpath={.leader} --ca ca.crt --token-file admin.key\n  quiltd status --wait=5m --ca ca.crt --token-file admin.key"
)]
pub(crate) struct Status {
    /// Also count the objects that are stored but have no effect, and list what begins to act when an upgrade is finalized
    #[arg(long)]
    inactive: bool,
    /// Wait until there is a leader, all voters answer it, have caught up and have loaded their indexes, the feature
    /// level (the version of the data format) is not about to rise, and the replica that is asked is ready. Waits at
    /// most TIME, by default 60s. The exit code is 6 if the time is up
    #[arg(long, num_args = 0..=1, default_missing_value = "60s", value_parser = duration, value_name = "TIME")]
    wait: Option<Duration>,
    /// Keep running, and print the status again whenever its first line or the alarms change
    #[arg(short, long, conflicts_with = "wait")]
    watch: bool,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

impl Status {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        if self.watch {
            return self.watch();
        }

        let status = match self.wait {
            Some(limit) => self.wait_until_healthy(limit)?,
            None => self.fetch(&self.connection)?,
        };
        let shown = self.output.show(&status, |status| {
            table(status);
            if status.are_replicas_healthy() && self.wait.is_none() {
                self.print_node_problems();
            }
        });
        require_leader(&status)?;
        shown
    }

    fn print_node_problems(&self) {
        let connection = Connection { timeout: self.connection.timeout.min(NODES_TIMEOUT), ..self.connection.clone() };
        // Some keys may read the status, but no objects.
        if let Ok(nodes) = connection.get(NODES)
            && let Some(line) = describe_node_problems(&nodes)
        {
            output::line(&output::printable(&line));
        }
    }

    fn fetch(&self, connection: &Connection) -> anyhow::Result<Verbatim<status::Status>> {
        let inactive = if self.inactive { "&inactive=true" } else { "" };
        connection.get(&format!("{LEADER_STATUS}{inactive}"))
    }

    fn wait_until_healthy(&self, limit: Duration) -> anyhow::Result<Verbatim<status::Status>> {
        let started = Instant::now();
        let mut committed = None;
        loop {
            let timeout =
                limit.saturating_sub(started.elapsed()).max(Duration::from_secs(2)).min(self.connection.timeout);
            let mut connection = Connection { timeout, ..self.connection.clone() };
            // Ask only the replicas in `--address`, so that one that is still starting is not passed over for another
            // replica.
            connection.discovery.no_discovery = true;
            let obstacle = match self.fetch(&connection) {
                Ok(status) => match obstacle(&status, &mut committed) {
                    Some(obstacle) => obstacle,
                    None => return Ok(status),
                },
                Err(error) if exit::is_temporary(&error) => exit::first_line(&error),
                Err(error) => return Err(error),
            };

            if started.elapsed() >= limit {
                let failure =
                    Failure::TimedOut(format!("the control plane is not healthy after {limit:?}: {obstacle}"));
                return Err(hinted(failure, "see quiltd status, and the logs of the replicas"));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn watch(&self) -> anyhow::Result<()> {
        let mut shown = None;
        while !output::is_useless() {
            let status = match self.fetch(&self.connection) {
                Ok(status) => Ok(status),
                Err(error) if exit::is_temporary(&error) => Err(exit::first_line(&error)),
                Err(error) => return Err(error),
            };

            let now =
                status.as_ref().map(|status| (status.summary.clone(), status.alarms.clone())).map_err(String::clone);
            if shown.as_ref() != Some(&now) {
                match &status {
                    Ok(status) if self.output.detail().is_some() => {
                        table(status);
                        output::line("");
                    }
                    Ok(status) => self.output.show_next(status.json())?,
                    Err(error) => output::note(error),
                }
                shown = Some(now);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}

/// Returns what `--wait` still has to wait for, if anything.
///
/// Voters must have stored the Raft log up to the index `committed`, which is taken from the first healthy status. The
/// index is fixed, because under load voters never have the whole log.
fn obstacle(status: &status::Status, committed: &mut Option<u64>) -> Option<String> {
    // Only the health of the replicas counts: a tenant's PersistentVolumeClaim without a good backup must not keep the
    // operator waiting.
    if !status.are_replicas_healthy() {
        return Some(status.summary.clone());
    }

    let committed = *committed.get_or_insert(status.committed_index);
    if let Some(behind) = status.members.iter().find(|member| member.voter && member.matched_index < Some(committed)) {
        return Some(format!("replica {} has not caught up", behind.id));
    }

    if let Some(loading) = status.describe_loading() {
        return Some(loading);
    }

    let answers = |member: &Member| member.last_contact_ms.is_some_and(|ms| ms < JOINING_SILENT_MS);
    if let Some(new) = status.members.iter().find(|it| !it.voter && status.joining.contains(&it.id) && answers(it)) {
        return Some(format!("replica {} does not vote yet", new.id));
    }

    if plan::may_raise_level(&plan::collect_state(status), status) && backup_error(status).is_none() {
        return feature_level(status);
    }

    status.answered_by.as_ref().filter(|asked| !asked.ready).map(|asked| format!("replica {} is not ready", asked.id))
}

/// Fails if there is no leader. Call it after printing what the replica that answered knows.
pub(crate) fn require_leader(status: &status::Status) -> anyhow::Result<()> {
    if status.leader.is_some() {
        return Ok(());
    }

    let id = status.id;
    if status.removed {
        let error = Failure::Unavailable(format!("replica {id} was removed from the control plane"));
        return Err(hinted(error, "use another replica with --address URL"));
    }
    let error = Failure::Unavailable(format!("no leader: this is the view of replica {id} alone"));
    Err(hinted(error, "check the other replicas with --address URL; an election needs a majority of the voters"))
}

fn table(status: &status::Status) {
    output::line(&status.summary);
    for alarm in &status.alarms {
        output::line(&format!("alarm: {alarm}"));
    }
    peers(status);

    let lines = [
        describe_restart(status),
        feature_level(status),
        super::backup_status::line(status),
        describe_certificates(status),
        describe_history(status),
    ];
    for line in lines.into_iter().flatten().chain(status.inactive.iter().flat_map(Inactive::describe)) {
        output::line(&line);
    }
    if let Some(scan) = status.scanned.as_deref() {
        output::line(&describe_scan(scan));
    }
}

/// Returns the line about the nodes that `kubectl get nodes` shows as `Ready` although they have a problem.
fn describe_node_problems(nodes: &Value) -> Option<String> {
    let mut named = Vec::new();
    for node in field::items(nodes, &["items"]).iter().filter(|node| condition::is_true(node, "Ready")) {
        let conditions: Vec<String> = NodeProblem::list(node).into_iter().map(|problem| problem.condition).collect();
        if !conditions.is_empty() {
            named.push(format!("{} ({})", field::text_or_empty(node, &["metadata", "name"]), conditions.join(", ")));
        }
    }
    if named.is_empty() {
        return None;
    }

    let count = output::counted(named.len() as u64, "ready node has", "ready nodes have");
    if named.len() > NAMED_NODES_MAX {
        named.truncate(NAMED_NODES_MAX);
        named.push("…".to_owned());
    }
    Some(format!("cluster default: {count} problems: {}; quiltd node get says more", named.join(", ")))
}

/// Says how far a rolling restart has come, such as `2 of 3 replicas` or `3 replicas and 5 agents`.
pub(crate) fn count_restarted(roll: &Roll) -> String {
    let replicas = output::counted(roll.replicas.len() as u64, "replica", "replicas");
    let done = roll.replicas.iter().filter(|step| step.is_done).count();
    match &roll.agents {
        _ if done < roll.replicas.len() => format!("{done} of {replicas}"),
        Some(agents) => format!("{replicas} and {}", output::counted(agents.restarted, "agent", "agents")),
        None => replicas,
    }
}

/// Returns the line about a rolling restart that is running or has failed.
fn describe_restart(status: &status::Status) -> Option<String> {
    let roll = plan::collect_state(status).roll.filter(|roll| !plan::is_complete(roll))?;
    let next = match (&roll.stopped, plan::next_replica(&roll)) {
        (Some(Stop::Cancelled), _) => return None,
        (Some(Stop::Failed(reason)), _) => format!("stopped: {}", output::printable(reason)),
        (None, Some(step)) => format!("replica {} is next", step.id),
        (None, None) => "agents are next".to_owned(),
    };
    Some(format!("restart: {} done; {next}", count_restarted(&roll)))
}

/// Why the leader cannot take the backup that has to precede a higher feature level.
fn backup_error(status: &status::Status) -> Option<&str> {
    plan::report_of(plan::find_member(status, status.leader?)?)?.backup_error.as_deref()
}

/// Returns the line about the feature level in force, and about what holds back the next level.
pub(crate) fn feature_level(status: &status::Status) -> Option<String> {
    let FeatureLevels { in_force, highest_supported: highest, held_back_by } = status.feature_level.as_deref()?;
    if plan::collect_state(status).hold.is_held {
        return Some(format!("feature level: {in_force}, held until quiltd operator finalize"));
    }
    if in_force >= highest {
        return Some(format!("feature level: {in_force}"));
    }
    if held_back_by.is_empty()
        && let Some(error) = backup_error(status)
    {
        return Some(format!("feature level: {in_force}; level {highest} waits for a backup: {error}"));
    }

    let held_back_by: Vec<String> = held_back_by.iter().map(u64::to_string).collect();
    Some(match held_back_by.as_slice() {
        [] => format!("feature level: {in_force}, about to rise to {highest}"),
        [one] => format!("feature level: {in_force}; level {highest} waits for replica {one} to run and support it"),
        more => format!(
            "feature level: {in_force}; level {highest} waits for replicas {} to run and support it",
            more.join(", ")
        ),
    })
}

/// Returns the line about the certificate that expires first.
fn describe_certificates(status: &status::Status) -> Option<String> {
    let (id, first) = reported(status).into_iter().min_by_key(|(_, certificate)| certificate.expires_at)?;
    let days = Validity { expires_at: first.expires_at }.days_left(validity::now());
    Some(format!("certificates: the first to expire is the {} certificate of replica {id}, in {days} days", first.name))
}

/// Returns the line about the range of revisions that can be read in every cluster.
fn describe_history(status: &status::Status) -> Option<String> {
    Some(format!("readable history: revisions {} to {}", status.history.as_ref()?.floor, status.revision))
}

/// Returns the line about the last complete integrity scan of the replica that answers.
fn describe_scan(Scanned { took_ms, applied_index, rows, fits }: &Scanned) -> String {
    let result = if *fits { "no corruption" } else { "corruption found" };
    format!("last integrity scan: {rows} rows, {result}, at log entry {applied_index}, took {} s", took_ms / 1_000)
}

/// Prints the table of replicas.
pub(crate) fn peers(status: &status::Status) {
    let rows = status.members.iter().map(|replica| row(status, replica));
    output::table(
        &[
            "ID",
            "ADDRESS",
            "ROLE",
            "TERM",
            "APPLIED",
            "TRAILS LEADER BY",
            "LAST CONTACT",
            "LOG SYNC",
            "VERSION",
            "SUPPORTS LEVEL",
            "DISK FREE",
        ],
        &rows.collect::<Vec<_>>(),
    );
}

pub(crate) fn role(status: &status::Status, replica: &Member) -> &'static str {
    match (Some(replica.id) == status.leader, replica.voter) {
        (true, _) => "leader",
        (false, true) => "voter",
        (false, false) => "learner",
    }
}

pub(crate) fn version(replica: &Member) -> String {
    let about = replica.about.as_deref();
    let commit = about.and_then(|about| about.commit.as_ref()).map(|commit| format!("+{commit}")).unwrap_or_default();
    cell(about.map(|about| format!("{}{commit}", about.version)))
}

fn row(status: &status::Status, replica: &Member) -> Vec<String> {
    let about = replica.about.as_deref();
    vec![
        replica.id.to_string(),
        cell(Some(&replica.address)),
        role(status, replica).to_owned(),
        cell(replica.term),
        cell(replica.applied_index),
        cell(replica.lag_entries.map(|lag| output::counted(lag, "entry", "entries"))),
        cell(replica.last_contact_ms.map(|ms| format!("{ms} ms"))),
        log_sync(replica),
        version(replica),
        cell(replica.feature_level),
        cell(about.and_then(|about| about.disk_free_percent).map(|percent| format!("{percent} %"))),
    ]
}

/// How long the replica takes to sync its log, and whether it considers its disk slow.
fn log_sync(replica: &Member) -> String {
    let Some(us) = replica.log_sync_us else { return "-".to_owned() };
    let slow = if replica.disk_is_slow == Some(true) { ", slow" } else { "" };
    format!("{}.{} ms{slow}", us / 1_000, us % 1_000 / 100)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{describe_history, feature_level, obstacle, row};
    use crate::format::typed;

    #[test]
    fn waiting_ends_when_all_voters_have_caught_up() {
        let status = |summary: &str, committed: u64, matched: Option<u64>, ready: bool| {
            let members = json!([{"id": 2, "voter": true, "matched_index": matched}, {"id": 4, "voter": false}]);
            json!({"summary": summary, "committed_index": committed, "members": members, "answered_by": {"id": 4, "ready": ready}})
        };
        let mut committed = None;
        for (status, expected) in [
            (status("no leader: …", 5, Some(5), true), Some("no leader: …")),
            (status("degraded: …", 5, Some(5), true), Some("degraded: …")),
            (status("healthy: …", 10, None, true), Some("replica 2 has not caught up")),
            (status("healthy: …", 20, Some(9), true), Some("replica 2 has not caught up")),
            (status("healthy: …", 30, Some(10), false), Some("replica 4 is not ready")),
            (status("healthy: …", 40, Some(10), true), None),
            (status("at risk: …", 40, Some(9), true), Some("replica 2 has not caught up")),
            (status("at risk: …", 40, Some(10), true), None),
        ] {
            assert_eq!(obstacle(&typed(status.clone()), &mut committed).as_deref(), expected, "{status}");
        }
    }

    #[test]
    fn waiting_ends_when_no_voter_is_loading() {
        let find = |status| obstacle(&typed(status), &mut None);
        let loading = find(json!({"summary": "healthy: …", "loading_voters": [2]}));
        assert_eq!(loading.as_deref(), Some("replica 2 is still loading its indexes"));
        assert_eq!(find(json!({"summary": "healthy: …", "loading_voters": []})), None);
        assert_eq!(find(json!({"summary": "healthy: …"})), None, "the leader runs an earlier release");
    }

    #[test]
    fn waiting_ends_when_the_feature_level_rises_no_further() {
        for (in_force, held_back_by, report, expected) in [
            (0, json!([]), json!({}), Some("feature level: 0, about to rise to 2")),
            (2, json!([]), json!({}), None),
            (1, json!([3]), json!({}), None),
            (1, json!([]), json!({"state": {"hold": {"id": 1, "is_held": true}}}), None),
            (1, json!([]), json!({"backup_error": "no space"}), None),
        ] {
            let level = json!({"in_force": in_force, "highest_supported": 2, "held_back_by": held_back_by});
            let members = json!([{"id": 1, "about": {"restart": report}}]);
            let status =
                json!({"id": 1, "leader": 1, "summary": "healthy", "members": members, "feature_level": level});
            assert_eq!(obstacle(&typed(status.clone()), &mut None).as_deref(), expected, "{status}");
        }
    }

    #[test]
    fn the_feature_level_names_the_replicas_that_hold_it_back() {
        let line = |in_force: u64, held_back_by: &[u64]| {
            let level = json!({"in_force": in_force, "highest_supported": 1, "held_back_by": held_back_by});
            feature_level(&typed(json!({ "feature_level": level }))).expect("it has one")
        };
        assert_eq!(line(1, &[]), "feature level: 1");
        assert_eq!(line(0, &[]), "feature level: 0, about to rise to 1");
        assert_eq!(line(0, &[3]), "feature level: 0; level 1 waits for replica 3 to run and support it");
        assert_eq!(line(0, &[2, 3]), "feature level: 0; level 1 waits for replicas 2, 3 to run and support it");
        assert_eq!(feature_level(&typed(json!({"leader": 1}))), None);
    }

    /// The line about the readable revisions is shown, except for a replica of an earlier quiltd release, which does
    /// not report them.
    #[test]
    fn the_history_is_shown() {
        let status = json!({"revision": 40, "history": {"floor": 12, "floors": [], "floors_left_out": 0}});
        assert_eq!(describe_history(&typed(status)).as_deref(), Some("readable history: revisions 12 to 40"));
        assert_eq!(describe_history(&typed(json!({"revision": 40}))), None);
    }

    #[test]
    fn unknown_values_are_shown_as_a_dash() {
        let status = typed(json!({"leader": 2}));
        let leader = json!({"id": 2, "address": "cp-2:7443", "voter": true, "term": 4, "applied_index": 9, "lag_entries": 0,
            "last_contact_ms": 0, "log_sync_us": 61_250, "disk_is_slow": true, "feature_level": 1, "about": {"version": "0.1.0", "disk_free_percent": 71}});
        assert_eq!(
            row(&status, &typed(leader)),
            ["2", "cp-2:7443", "leader", "4", "9", "0 entries", "0 ms", "61.2 ms, slow", "0.1.0", "1", "71 %"]
        );

        let newer = typed(json!({"id": 1, "lag_entries": 1, "about": {"version": "0.3.0", "commit": "1234abc"}}));
        assert_eq!(row(&status, &newer)[5], "1 entry");
        assert_eq!(row(&status, &newer)[8], "0.3.0+1234abc");

        let learner = json!({"id": 3, "address": "cp-3:7443", "voter": false, "about": null});
        assert_eq!(
            row(&status, &typed(learner)),
            ["3", "cp-3:7443", "learner", "-", "-", "-", "-", "-", "-", "-", "-"]
        );
    }
}
