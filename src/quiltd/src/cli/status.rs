//! `quiltd status`: the health of the control plane in one sentence, then a table of its replicas.

use std::time::{Duration, Instant};

use reqwest::Method;
use serde_json::Value;

use crate::cli::client::{Connection, duration};
use crate::cli::format::Output;
use crate::exit::{self, Failure, hinted};
use crate::operator::certificates::reported;
use crate::operator::inactive;
use crate::output;
use crate::tls::validity::{self, Validity};

/// Pause between two requests of `--wait` and `--watch`.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Show the health of the control plane, its leader, and the progress of each replica.
///
/// The status comes from the leader. Without a leader it comes from the replica that answers, which knows less about
/// the others, and the exit code is 4.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd status --ca ca.crt --token-file admin.key\n  quiltd status -o json --ca ca.crt --token-file admin.key\n  quiltd status -o jsonpath={.leader} --ca ca.crt --token-file admin.key\n  quiltd status --wait=5m --ca ca.crt --token-file admin.key"
)]
pub(crate) struct Status {
    /// Also count objects of kinds that are stored but have no effect, such as network policies
    #[arg(long)]
    inactive: bool,
    /// Wait until there is a leader, all voters answer it and have caught up, and the replica that is asked is ready; at
    /// most 60s, or this long. The exit code is 6 if the time is up
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "60s", value_parser = duration, value_name = "TIME")]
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
        let shown = self.output.show(&status, table);
        require_leader(&status)?;
        shown
    }

    fn fetch(&self, connection: &Connection) -> anyhow::Result<Value> {
        let path = "/api/admin/status?from=leader";
        let path = if self.inactive { format!("{path}&inactive=true") } else { path.to_owned() };
        connection.request(&Method::GET, &path, None).map_err(name_the_release)
    }

    fn wait_until_healthy(&self, limit: Duration) -> anyhow::Result<Value> {
        let (started, mut committed) = (Instant::now(), None);
        loop {
            let timeout =
                limit.saturating_sub(started.elapsed()).max(Duration::from_secs(2)).min(self.connection.timeout);
            let mut connection = Connection { timeout, ..self.connection.clone() };
            // A replica that is still starting must not be passed over for another one.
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
            let now = status
                .as_ref()
                .map(|status| [status["summary"].clone(), status["alarms"].clone()])
                .map_err(String::clone);
            if shown.as_ref() != Some(&now) {
                match &status {
                    Ok(status) if self.output.detail().is_some() => {
                        table(status);
                        output::line("");
                    }
                    Ok(status) => self.output.show_next(status)?,
                    Err(error) => output::note(error),
                }
                shown = Some(now);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}

/// What `--wait` still waits for. Voters must have stored the log up to `committed`, which the first healthy status sets:
/// under load they never have all of it.
fn obstacle(status: &Value, committed: &mut Option<u64>) -> Option<String> {
    let summary = status["summary"].as_str().unwrap_or_default();
    if !summary.starts_with("healthy") {
        return Some(summary.to_owned());
    }
    let committed = *committed.get_or_insert_with(|| status["committed_index"].as_u64().unwrap_or(0));
    let mut voters = status["members"].as_array().into_iter().flatten().filter(|member| member["voter"] == true);
    if let Some(behind) = voters.find(|voter| voter["matched_index"].as_u64() < Some(committed)) {
        return Some(format!("replica {} has not caught up", behind["id"]));
    }
    let asked = &status["answered_by"];
    (asked["ready"] == false).then(|| format!("replica {} is not ready", asked["id"]))
}

/// Replicas of release 873ac71 refuse `--inactive`, with a message about the query of the request.
fn name_the_release(error: anyhow::Error) -> anyhow::Error {
    if !error.to_string().contains("unknown field `inactive`") {
        return error;
    }
    let error = anyhow::anyhow!("a replica of an earlier release does not count objects without effect");
    hinted(error, "use a replica of this release with --address URL")
}

/// Fails if there is no leader. Call it after printing what the replica that answered knows.
pub(crate) fn require_leader(status: &Value) -> anyhow::Result<()> {
    if !status["leader"].is_null() {
        return Ok(());
    }
    let id = &status["id"];
    if status["removed"] == Value::Bool(true) {
        let error = Failure::Unavailable(format!("replica {id} was removed from the control plane"));
        return Err(hinted(error, "use another replica with --address URL"));
    }
    let error = Failure::Unavailable(format!("no leader: this is the view of replica {id} alone"));
    Err(hinted(error, "check the other replicas with --address URL; an election needs a majority of the voters"))
}

fn table(status: &Value) {
    output::line(status["summary"].as_str().unwrap_or("status without a summary"));
    for alarm in status["alarms"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        output::line(&format!("alarm: {alarm}"));
    }
    peers(status);
    let lines = [feature_level(status), certificates(status), history(status)].into_iter().flatten();
    lines.chain(inactive::lines(&status["inactive"])).for_each(|line| output::line(&line));
    if let Some(line) = scanned(&status["scanned"]) {
        output::line(&line);
    }
}

/// The feature level in force, and the replicas that hold back the next one.
fn feature_level(status: &Value) -> Option<String> {
    let level = &status["feature_level"];
    let (in_force, highest) = (level["in_force"].as_u64()?, level["highest_supported"].as_u64()?);
    if in_force >= highest {
        return Some(format!("feature level: {in_force}"));
    }
    let held_back_by: Vec<String> = level["held_back_by"].as_array()?.iter().map(Value::to_string).collect();
    Some(match held_back_by.as_slice() {
        [] => format!("feature level: {in_force}, about to rise to {highest}"),
        [one] => format!("feature level: {in_force}; level {highest} waits for replica {one} to run and support it"),
        more => format!(
            "feature level: {in_force}; level {highest} waits for replicas {} to run and support it",
            more.join(", ")
        ),
    })
}

/// The certificate that expires first.
fn certificates(status: &Value) -> Option<String> {
    let (id, first) = reported(status).into_iter().min_by_key(|(_, certificate)| certificate.expires_at)?;
    let days = Validity { expires_at: first.expires_at }.days_left(validity::now());
    Some(format!("certificates: the first to expire is the {} certificate of replica {id}, in {days} days", first.name))
}

/// The revisions that can be read in every cluster.
fn history(status: &Value) -> Option<String> {
    let (floor, newest) = (status["history"]["floor"].as_u64()?, status["revision"].as_u64()?);
    Some(format!("readable history: revisions {floor} to {newest}"))
}

/// The last complete integrity scan of the replica that answers.
fn scanned(scanned: &Value) -> Option<String> {
    let (rows, index) = (scanned["rows"].as_u64()?, scanned["applied_index"].as_u64()?);
    let result = if scanned["fits"] == Value::Bool(true) { "no corruption" } else { "corruption found" };
    let seconds = scanned["took_ms"].as_u64()? / 1_000;
    Some(format!("last integrity scan: {rows} rows, {result}, at log entry {index}, took {seconds} s"))
}

pub(crate) fn peers(status: &Value) {
    let rows = status["members"].as_array().into_iter().flatten().map(|replica| row(status, replica));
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

fn row(status: &Value, replica: &Value) -> Vec<String> {
    let text = |value: &Value, unit: &str| match value {
        Value::String(text) => text.clone(),
        Value::Null => "-".to_owned(),
        other => format!("{other}{unit}"),
    };
    let role = match (replica["id"] == status["leader"], replica["voter"].as_bool()) {
        (true, _) => "leader",
        (false, Some(true)) => "voter",
        (false, _) => "learner",
    };
    vec![
        text(&replica["id"], ""),
        text(&replica["address"], ""),
        role.to_owned(),
        text(&replica["term"], ""),
        text(&replica["applied_index"], ""),
        replica["lag_entries"].as_u64().map_or_else(|| "-".to_owned(), |lag| output::counted(lag, "entry", "entries")),
        text(&replica["last_contact_ms"], " ms"),
        log_sync(replica),
        match replica["about"]["commit"].as_str() {
            Some(commit) => format!("{}+{commit}", text(&replica["about"]["version"], "")),
            None => text(&replica["about"]["version"], ""),
        },
        text(&replica["feature_level"], ""),
        text(&replica["about"]["disk_free_percent"], " %"),
    ]
}

/// How long the replica takes to sync its log, and whether it considers its disk slow.
fn log_sync(replica: &Value) -> String {
    let Some(us) = replica["log_sync_us"].as_u64() else { return "-".to_owned() };
    let slow = if replica["disk_is_slow"] == Value::Bool(true) { ", slow" } else { "" };
    format!("{}.{} ms{slow}", us / 1_000, us % 1_000 / 100)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{feature_level, history, name_the_release, obstacle, row};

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
        ] {
            assert_eq!(obstacle(&status, &mut committed).as_deref(), expected, "{status}");
        }
    }

    #[test]
    fn the_feature_level_names_the_replicas_that_hold_it_back() {
        let line = |in_force: u64, held_back_by: &[u64]| {
            let level = json!({"in_force": in_force, "highest_supported": 1, "held_back_by": held_back_by});
            feature_level(&json!({ "feature_level": level })).expect("it has one")
        };
        assert_eq!(line(1, &[]), "feature level: 1");
        assert_eq!(line(0, &[]), "feature level: 0, about to rise to 1");
        assert_eq!(line(0, &[3]), "feature level: 0; level 1 waits for replica 3 to run and support it");
        assert_eq!(line(0, &[2, 3]), "feature level: 0; level 1 waits for replicas 2, 3 to run and support it");
        assert_eq!(feature_level(&json!({"leader": 1})), None);
    }

    /// An earlier release reports no history.
    #[test]
    fn the_history_is_shown() {
        let status = json!({"revision": 40, "history": {"floor": 12, "floors": [], "floors_left_out": 0}});
        assert_eq!(history(&status).as_deref(), Some("readable history: revisions 12 to 40"));
        assert_eq!(history(&json!({"revision": 40})), None);
    }

    #[test]
    fn an_earlier_release_cannot_count_inactive_objects() {
        let old = "Failed to deserialize query string: inactive: unknown field `inactive`, expected `from`";
        let text = name_the_release(anyhow::anyhow!(old)).to_string();
        assert!(text.contains("earlier release") && text.contains("--address"), "{text}");
        assert_eq!(name_the_release(anyhow::anyhow!("no route to host")).to_string(), "no route to host");
    }

    #[test]
    fn unknown_values_are_shown_as_a_dash() {
        let status = json!({"leader": 2});
        let leader = json!({"id": 2, "address": "cp-2:7443", "voter": true, "term": 4, "applied_index": 9, "lag_entries": 0,
            "last_contact_ms": 0, "log_sync_us": 61_250, "disk_is_slow": true, "feature_level": 1, "about": {"version": "0.1.0", "disk_free_percent": 71}});
        assert_eq!(
            row(&status, &leader),
            ["2", "cp-2:7443", "leader", "4", "9", "0 entries", "0 ms", "61.2 ms, slow", "0.1.0", "1", "71 %"]
        );
        let newer = json!({"id": 1, "lag_entries": 1, "about": {"version": "0.3.0", "commit": "1234abc"}});
        assert_eq!([&row(&status, &newer)[5], &row(&status, &newer)[8]], ["1 entry", "0.3.0+1234abc"]);
        let learner = json!({"id": 3, "address": "cp-3:7443", "voter": false, "about": null});
        assert_eq!(row(&status, &learner), ["3", "cp-3:7443", "learner", "-", "-", "-", "-", "-", "-", "-", "-"]);
    }
}
